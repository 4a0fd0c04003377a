"""Converts between a spec and the values of its form. The API validates the result.

The name of an input is the path of its field, as in the API's errors: `spec.signers.keyless[0].issuer`. An optional
object has a checkbox under its own path. Further inputs add a suffix to the path:

- `:unit` is the unit of a quantity, and `:clear` removes a secret.
- `:row` marks a row of a list or map. The numbers of the rows can have gaps.
- `:has:VALUE` is a checkbox of a list, `:add` is the text in its picker, and `:empty` chooses an empty list over null.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import msgspec

from consensus.errors import DECODE_ERRORS
from node.console.client import Refusal
from node.console.fields import FormField
from node.schemas.api import ErrorDetail

Form = Mapping[str, str]


def form_from(fields: Sequence[FormField], spec: Mapping[str, Any], key: str = "spec") -> dict[str, str]:
    """Return the values of the inputs for a spec. The fields that it leaves out show their defaults."""
    form: dict[str, str] = {}
    for field in fields:
        form |= inputs_of(field, f"{key}.{field.name}", spec.get(field.name, field.default))
    return form


def spec_from(fields: Sequence[FormField], form: Form, current: Mapping[str, Any], key: str = "spec") -> dict[str, Any]:
    """Return the spec that a form describes. A field that was not edited keeps its value, and an empty one its default.

    Raises:
        Refusal: a number or time is malformed, a row is empty, or a map has a name twice.
    """
    spec = dict(current)
    problems = []
    for field in fields:
        try:
            value = _read(field, f"{key}.{field.name}", form, current.get(field.name))
        except Refusal as refusal:
            problems += refusal.problems
            continue

        is_default = field.name not in current and _is_default(field, value)
        was_null = field.name in current and current[field.name] is None
        if (value is None and not was_null) or is_default:
            spec.pop(field.name, None)
        else:
            spec[field.name] = value

    if problems:
        raise Refusal(400, *problems)
    return spec


def checksums(fields: Sequence[FormField], form: Form) -> str:
    """Return a short text by which `merge` can later tell which of these values the user has edited."""
    return " ".join(_checksum(field, form) for field in fields)


def merge(fields: Sequence[FormField], form: Form, unedited: str, spec: Mapping[str, Any]) -> dict[str, str]:
    """Return a form in which the fields that the user has not edited have their values from a newer spec.

    `unedited` has the `checksums` of the form as it was first shown.
    """
    merged = dict(form)
    for field in fields:
        if _checksum(field, form) in unedited.split():
            own_input = re.compile(rf"spec\.{field.name}(\Z|[.:\[])")
            merged = {name: text for name, text in merged.items() if not own_input.match(name)}
            merged |= form_from([field], spec)
    return merged


def _checksum(field: FormField, form: Form) -> str:
    value = None
    with suppress(Refusal):
        value = _read(field, f"spec.{field.name}", form, None)
    return f"{zlib.crc32(msgspec.json.encode([field.name, value])):x}"


def inputs_of(field: FormField, key: str, value: Any) -> dict[str, str]:
    """Return the values of the inputs that show one field's value, which is None if it has none."""
    form = {}
    match field.control:
        case "object":
            form = form_from(field.children, value or {}, key)
            form[key] = "" if value is None else "on"
        case _ if value is None:
            pass
        case "tuple":
            for index, child in enumerate(field.children):
                form |= inputs_of(child, f"{key}[{index}]", value[index])
        case "list" | "map":
            for index, row in enumerate(_as_rows(value)):
                form[f"{key}[{index}]:row"] = "on"
                form |= inputs_of(field.children[0], f"{key}[{index}]", row)
        case "lines" | "checkboxes":
            form = {key: _as_submitted("\n".join(value)), f"{key}:empty": "" if value else "on"}
        case "quantity":
            number, unit = _split_quantity(field, value)
            form = {key: number, f"{key}:unit": unit}
        case _:
            form = {key: _format(field, value)}
    return form


def row_numbers(form: Form, key: str) -> list[int]:
    """Return the numbers of the rows of a list or map, in ascending order."""
    pattern = re.compile(re.escape(key) + r"\[([0-9]{1,4})\]:row")
    return sorted({int(match[1]) for match in map(pattern.fullmatch, form) if match})


def checked_values(form: Form, key: str) -> list[str]:
    """Return the values whose checkboxes are checked, followed by those that were typed, without duplicates."""
    prefix = f"{key}:has:"
    checked = [name.removeprefix(prefix) for name in form if name.startswith(prefix) and form[name]]
    typed = form.get(key, "").replace(",", " ").split()
    return list(dict.fromkeys(checked + typed))


def describe(field: FormField, value: Any) -> str:
    """Return a value as a short text for people, such as "14 days". It is "" for None."""
    match field.control:
        case _ if value is None:
            text = ""
        case "quantity":
            number, unit = _split_quantity(field, value)
            name = field.unit_names[unit]
            text = f"{number} {name.removesuffix('s') if number == '1' and name.isalpha() else name}"
        case "switch":
            text = "yes" if value else "no"
        case "object":
            text = "; ".join(summarize(field.children, value)) or "yes"
        case "list":
            text = str(len(value))
        case "lines" | "checkboxes" | "map" | "tuple":
            text = ", ".join(map(str, value)) or "none"
        case _:
            text = str(value)
    return text


def summarize(fields: Sequence[FormField], spec: Mapping[str, Any]) -> list[str]:
    """Return a text such as "Keep last: 10" for each field that a spec sets."""
    return [_summary(field, spec[field.name]) for field in fields if field.name in spec]


def _summary(field: FormField, value: Any) -> str:
    if value == "0s" and "x-summary-of-zero" in field.schema:
        return str(field.schema["x-summary-of-zero"])
    if field.control == "object" and value:
        return f"{field.label} ({describe(field, value)})"
    return f"{field.label}: {describe(field, value) or 'none'}"


def _is_default(field: FormField, value: Any) -> bool:
    if field.default is None or field.control == "secret":
        return False
    unedited = _read(field, field.name, inputs_of(field, field.name, field.default), None)
    return bool(value == unedited)


def _as_rows(value: Any) -> list[Any]:
    if isinstance(value, dict):
        return [{"name": name, "value": entry} for name, entry in value.items()]
    return list(value or ())


def _as_submitted(text: str) -> str:
    """Return a text as a browser sends it back if nobody edits it."""
    return text.replace("\r\n", "\n").replace("\r", "\n").replace("\0", "\N{REPLACEMENT CHARACTER}")


def _split_quantity(field: FormField, text: str) -> tuple[str, str]:
    """Split a quantity that the API returned, such as "30d", into its number and its unit."""
    unit = text.lstrip("0123456789.")
    number = text.removesuffix(unit)
    return number, field.usual_unit if number == "0" else unit


def _format(field: FormField, value: Any) -> str:
    if field.control == "json":
        return msgspec.json.format(msgspec.json.encode(value)).decode()
    if field.control == "switch":
        return "on" if value else ""
    if isinstance(value, bool):
        return "true" if value else "false"
    if field.control == "time":
        time = msgspec.convert(value, datetime)
        with suppress(OverflowError):  # The time is within a day of the year 0 or 10000.
            time = time.astimezone(UTC)
        return time.replace(tzinfo=None).isoformat(timespec="seconds")
    return _as_submitted(str(value))


def _read(field: FormField, key: str, form: Form, stored: Any) -> Any:
    """Return the value of a field, or None to leave it out. `stored` is its value before the edit, or None."""
    if field.control == "object":
        is_switched_off = field.is_nullable and not form.get(key)
        return None if is_switched_off else spec_from(field.children, form, stored or {}, key)
    if field.control in ("list", "map"):
        return _read_rows(field, key, form, stored)

    # An input cannot show every value exactly, such as a time with microseconds or a text with a carriage return.
    value = _parse(field, key, form)
    if stored is not None and value == _parse(field, key, inputs_of(field, key, stored)):
        return stored
    if field.control == "lines" and value and stored:
        lines = set(form.get(key, "").split("\n"))
        unedited = {entry.strip(): entry for entry in stored if entry in lines and entry.strip() not in lines}
        return [unedited.get(entry, entry) for entry in value]
    return value


def _read_rows(field: FormField, key: str, form: Form, stored: Any) -> Any:
    stored_rows = dict(enumerate(_as_rows(stored)))
    numbers = row_numbers(form, key)
    rows = [_read(field.children[0], f"{key}[{number}]", form, stored_rows.get(number)) for number in numbers]
    if None in rows:
        raise _invalid(key, "fill in the empty entry, or remove it")
    if field.control == "list":
        return rows

    mapping = {row["name"]: row.get("value") for row in rows if "name" in row}
    if len(mapping) < len(rows):
        raise _invalid(key, "each entry needs a name that no other entry has")
    return mapping or None


def _parse(field: FormField, key: str, form: Form) -> Any:
    text = form.get(key, "")
    value: Any
    match field.control:
        case "switch":
            value = bool(text)
        case "secret":
            value = text if text or form.get(f"{key}:clear") else None
        case "lines" | "checkboxes":
            value = _parse_list(field, key, form)
        case "tuple":
            parts = [_parse(child, f"{key}[{index}]", form) for index, child in enumerate(field.children)]
            value = None if all(part is None for part in parts) else parts
        case _ if not text.strip():
            allows_empty = re.search(field.schema.get("pattern", "."), "") and not field.schema.get("minLength")
            value = "" if field.is_required and allows_empty else None
        case "quantity":  # The API parses it. A unit that was typed takes precedence.
            value = text.strip()
            if value[-1].isdigit():
                value += form.get(f"{key}:unit", "")
        case "time":
            value = _parse_time(key, text.strip())
        case "choice" if field.schema.get("type") == "boolean":
            value = _parse_json(field, key, text)
        case "number" | "json":
            value = _parse_json(field, key, text)
        case _:
            value = text if field.control == "long_text" or "\n" in text else text.strip()
    return value


def _parse_list(field: FormField, key: str, form: Form) -> list[str] | None:
    if field.control == "checkboxes":
        entries = checked_values(form, key)
    else:
        lines = [*form.get(key, "").split("\n"), form.get(f"{key}:add", "")]
        entries = [line.strip() for line in lines if line.strip()]

    stores_empty_list = form.get(f"{key}:empty") if field.is_nullable else field.is_required or field.default
    return entries if entries or stores_empty_list else None


def _parse_time(key: str, text: str) -> str:
    try:
        time = datetime.fromisoformat(text)
    except ValueError as error:
        raise _invalid(key, "expected a date and time, such as 2030-01-31 12:00") from error
    return time.replace(tzinfo=time.tzinfo or UTC).isoformat()


def _parse_json(field: FormField, key: str, text: str) -> Any:
    is_number = field.control == "number"
    expected: Any = int | float if is_number else Any
    try:
        return msgspec.json.decode(text, type=expected)
    except DECODE_ERRORS as error:
        raise _invalid(key, "expected a number" if is_number else f"expected JSON: {error}") from error


def _invalid(key: str, message: str) -> Refusal:
    return Refusal(400, ErrorDetail("INVALID", message, key))
