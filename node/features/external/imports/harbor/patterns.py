"""The translation of Harbor's patterns (github.com/bmatcuk/doublestar 1.3) into globs that match the same names."""

from __future__ import annotations

import re
from itertools import permutations, product
from math import prod

import msgspec

from consensus.model import globs

MAX_GLOBS = 64  # In one field of a resource.
MAX_PATTERN_LENGTH = 4096
MAX_GLOB_LENGTH = 128

_BRACES = re.compile(r"\{([^{}\[\]\\]*)\}")
_PIECE = re.compile(r"\{[^{}\[\]\\]*\}|\[(?:\w-\w|[\w.])+\]|[^{}\[\]\\]+", re.ASCII)
_BRACE_MARK = "\0"  # Stands for an opening brace. A segment that has one is never the wildcard for several segments.


class InexactPattern(Exception):
    """No list of globs is known to match the same names as a pattern. The message is a sentence."""

    def __init__(self, pattern: str) -> None:
        super().__init__(f"the pattern {pattern[:100]!r} has no equivalent globs")


def tag_globs(pattern: str) -> tuple[str, ...]:
    """Return the globs for a pattern of tags. There are none if it matches no valid tag. Raises InexactPattern."""
    if "/" in pattern:
        raise InexactPattern(pattern)
    translated = (glob.replace("**", "*") for glob in _translate(pattern))
    return tuple(glob for glob in translated if _is_valid(glob, globs.TagGlob))


def repository_globs(pattern: str) -> tuple[str, ...]:
    """Return the globs for a pattern of repositories within a project, as `tag_globs` does."""
    return tuple(glob for glob in _translate(pattern) if _is_valid(glob, globs.RepositoryGlob))


def _translate(pattern: str) -> list[str]:
    if not pattern:
        return ["**"]
    pieces = _PIECE.findall(pattern[:MAX_PATTERN_LENGTH])
    if "".join(pieces) != pattern or not pattern.isprintable():
        raise InexactPattern(pattern)

    choices = [_choices(piece) for piece in pieces]
    if not 0 < prod(map(len, choices)) <= MAX_GLOBS:
        raise InexactPattern(pattern)

    alternatives = ["".join(chosen) for chosen in product(*choices)]
    translated = list(dict.fromkeys(map(_glob_of, alternatives)))
    has_three_stars = any("***" in alternative.replace(_BRACE_MARK, "") for alternative in alternatives)
    if has_three_stars or _is_irregular(pattern, translated) or max(map(len, translated)) > MAX_GLOB_LENGTH:
        raise InexactPattern(pattern)
    return translated


def _choices(piece: str) -> list[str]:
    """Return the texts that can take the place of a list in braces, a character class or any other text."""
    if piece.startswith("{"):
        return [_BRACE_MARK + option for option in piece[1:-1].split(",")]
    if not piece.startswith("["):
        return [piece]

    characters = []
    for first, last in re.findall(r"(.)(?:-(.))?", piece[1:-1]):
        characters += [chr(code) for code in range(ord(first), ord(last or first) + 1)]
    return [character for character in characters if character.isalnum() or character in "._"]


def _glob_of(alternative: str) -> str:
    """Reduce the stars within a segment to one. Harbor's `**` crosses slashes only if it is a whole segment."""
    segments = [
        segment if segment == "**" else re.sub(r"\*+", "*", segment.replace(_BRACE_MARK, ""))
        for segment in alternative.split("/")
    ]
    return "/".join(segments)


def _is_irregular(pattern: str, translated: list[str]) -> bool:
    """Return whether the library may match less than all alternatives of the pattern together.

    For example, `{app,app/web}` does not match `app`, and `*{,-rc}` does not match `v1`.
    """
    lists = _BRACES.findall(pattern)
    has_optional_text = any(not option.strip("*") for options in lists for option in options.split(","))
    if has_optional_text:
        return True
    if not any("/" in options for options in lists):
        return False
    if not _BRACES.fullmatch(pattern):
        return True
    return any(_may_be_parent(shorter, longer) for shorter, longer in permutations(translated, 2))


def _may_be_parent(shorter: str, longer: str) -> bool:
    pairs = zip(shorter.split("/"), longer.split("/"), strict=False)
    may_agree = all(first == second or globs.has_wildcard(first + second) for first, second in pairs)
    return shorter.count("/") < longer.count("/") and may_agree


def _is_valid(glob: str, kind: object) -> bool:
    try:
        msgspec.convert(glob, kind)
    except msgspec.ValidationError:
        return False
    return True
