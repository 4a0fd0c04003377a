"""The names that repositories have in the target of a mirror. A pattern can take the place of a name."""

from __future__ import annotations

import math
import re
from typing import NamedTuple

from consensus.model import globs
from consensus.model.names import MAX_REPOSITORY_CHARACTERS


class _NameRule(NamedTuple):
    """The number of path segments that a hosted registry requires."""

    host_pattern: str
    min_segments: int
    max_segments: float
    form: str


# Docker Hub refuses other names as it does a wrong password, so the target's response cannot explain the failure.
_NAME_RULES = (
    _NameRule(r"docker\.io", 2, 2, "NAMESPACE/NAME"),
    _NameRule(r"ghcr\.io", 2, math.inf, "OWNER/NAME"),
    _NameRule(r"public\.ecr\.aws", 2, math.inf, "ALIAS/NAME"),
    _NameRule(r".+-docker\.pkg\.dev", 3, math.inf, "PROJECT/REPOSITORY/NAME"),
)


def replace_prefix(name: str, old: str, new: str) -> str:
    """Return a name with `new` in place of its first segments `old`. Either may be empty."""
    rest = name.removeprefix(old).removeprefix("/")
    return f"{new}/{rest}".strip("/")


def name_problem(host: str, name: str) -> str | None:
    """Return the reason why a registry cannot take a name, or any name that matches a pattern, if one is known."""
    advice = "Change the mirror's prefix or strip_prefix"
    if len(globs.literal_prefix(name)) > MAX_REPOSITORY_CHARACTERS:
        return f"its name in the target would have more than {MAX_REPOSITORY_CHARACTERS} characters. {advice}"

    segments = name.split("/")
    min_segments = len(segments) - segments[:-1].count("**")
    max_segments = math.inf if "**" in name else len(segments)
    for rule in _NAME_RULES:
        fits = min_segments <= rule.max_segments and max_segments >= rule.min_segments
        if not fits and re.fullmatch(rule.host_pattern, host):
            return f"its name in the target would be {name}, and {host} requires the form {rule.form}. {advice}"
    return None


def may_overlap(first: str, second: str) -> bool:
    """Return whether a name may match both patterns. Two with wildcards are compared only up to those."""
    if not globs.has_wildcard(first):
        return globs.matches((second,), first)
    if not globs.has_wildcard(second):
        return globs.matches((first,), second)

    shorter, longer = sorted((first, second), key=lambda pattern: len(globs.literal_prefix(pattern)))
    is_too_shallow = "**" not in shorter and shorter.count("/") < globs.literal_prefix(longer).count("/")
    return globs.literal_prefix(longer).startswith(globs.literal_prefix(shorter)) and not is_too_shallow
