"""Rewrites the API's texts, which are written for YAML files and the CLI, in the words that the console uses."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from node.units import format_count, format_duration, format_size

MAX_REWORDED_CHARACTERS = 8192  # A text can repeat a field of a form, and is reworded on the event loop.

_CAMEL_CASE = re.compile(r"(?<![^ (])(?:[A-Z][a-z]+){2,}(?![\w/-])")
_TIME = re.compile(r"(\d{4}-\d\d-\d\d)T(\d\d:\d\d:\d\d)(?:\.\d+)?Z")
_FLAG_HINT = re.compile(r" \((?:(?:add|use|see) --[^()]*|`meridian [^`]*`)\)")
_STARTS_WITH_WORD = re.compile(r"[a-z]+(?:'[a-z]+)?[,:;]?(?: |$)")
_RESOURCE_PREFIX = re.compile(r"^[A-Z][A-Za-z]+ [^ ]+: ")
_BOUND = re.compile(r"expected (array|object|str|int|float)(?: of length)? ([<>]=?) (-?[0-9]{1,20}(?:\.[0-9]+)?)")
_SUBSCRIPT = re.compile(r"\[[^\[\]]*\]")  # The key of a map appears as `[...]`.
_COMPARISONS = {">=": "at least", "<=": "at most", ">": "more than", "<": "less than"}


def uncapitalize(text: str) -> str:
    """Make the first letter lowercase, unless the text starts with an abbreviation."""
    return text if text[:2].isupper() else text[:1].lower() + text[1:]


def join_words(words: Sequence[str], conjunction: str = "and") -> str:
    """Join words as in "a, b and c"."""
    if len(words) < 2:
        return "".join(words)
    return f"{', '.join(words[:-1])} {conjunction} {words[-1]}"


def duration(seconds: float | None) -> str:
    """Format a duration. Whole days, hours and minutes are written out, as in "30 days"."""
    for unit, length in (("day", 86_400), ("hour", 3600), ("minute", 60)):
        if seconds and seconds % length == 0:
            return format_count(int(seconds // length), unit)
    return format_duration(seconds)


def kind_title(titles: Mapping[str, str], kind: str) -> str:
    """Return the title of a kind. Without one in `titles`, it consists of the words in the kind's name."""
    return titles.get(kind) or re.sub("(?<=[a-z])(?=[A-Z])", " ", kind).capitalize()


def plain(titles: Mapping[str, str], text: str) -> str:
    """Replace the names of the kinds in `titles` and RFC 3339 times, and remove flags and commands in parentheses."""

    def replace_kind(match: re.Match[str]) -> str:
        return uncapitalize(kind_title(titles, match[0])) if match[0] in titles else match[0]

    if len(text) > MAX_REWORDED_CHARACTERS:
        return text

    pieces = _FLAG_HINT.sub("", text).split("`")
    for index in range(0, len(pieces), 2):  # The commands between backticks must stay as they are.
        with_titles = _CAMEL_CASE.sub(replace_kind, pieces[index])
        pieces[index] = _TIME.sub(r"\1 \2 UTC", with_titles)
    return "`".join(pieces)


def sentence(titles: Mapping[str, str], text: str) -> str:
    """Return the `plain` text with a full stop, and with a capital letter unless it starts with a name or a URL."""
    text = plain(titles, text)
    if _STARTS_WITH_WORD.match(text):
        text = text[0].upper() + text[1:]
    return text if text.endswith((".", "?")) else f"{text}."


def input_name(field: str) -> str:
    """Return the name of the input that a problem's field stands for, such as `tags` for `spec.tags[1]`."""
    return _SUBSCRIPT.sub("", field).rpartition(".")[2]


def field_error(message: str, field: str) -> str:
    """Turn a violated constraint, such as "expected int >= 60", into an instruction."""
    if "spec" in field.split("."):  # The form already shows which resource it is about.
        message = _RESOURCE_PREFIX.sub("", message)

    if re.match(r"expected int\b.*, got ", message):
        return "enter a whole number"
    match = _BOUND.fullmatch(message)
    if not match:
        return message

    type_name, comparison, limit = match.groups()
    number = float(limit)
    if type_name == "str":
        amount = format_count(int(number), "character")
    elif type_name in ("array", "object"):
        amount = format_count(int(number), "value")
    elif field.endswith("_seconds") and number >= 1:
        amount = duration(number)
    elif field.endswith(("_bytes", "bytes_per_second")):
        amount = format_size(int(number)) + ("/s" if field.endswith("second") else "")
    else:
        amount = limit.removesuffix(".0")
    return f"enter {_COMPARISONS[comparison]} {amount}"
