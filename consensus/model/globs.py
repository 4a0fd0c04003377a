"""The glob syntax that all rules and filters use.

`*` matches any characters within one path segment, and `?` matches one of them. `**` also matches across segments. A
segment that is only `**` and is followed by another may match nothing, so `**/app` matches `app` as well as `team/app`.

Matching takes time linear in the length of the name, whatever the pattern. A regular expression would backtrack.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from functools import lru_cache
from typing import Annotated

from msgspec import Meta

END = r"$(?!\n)"  # Python's `$` allows a trailing newline, and JSON Schema patterns have no `\Z`.

# A pattern must have the form of a repository name. Otherwise a rule could match nothing and silently have no effect.
_COMPONENT = r"[a-z0-9*?]+((\.|__?|-+)[a-z0-9*?]+)*"
RepositoryGlob = Annotated[
    str,
    Meta(min_length=1, max_length=255, pattern=f"^{_COMPONENT}(/{_COMPONENT})*{END}", examples=["team/app", "team/**"]),
]
Glob = Annotated[str, Meta(min_length=1, max_length=255, pattern=f"^[A-Za-z0-9*?/._+-]+{END}", examples=["v1.*"])]

_PATTERNS_PER_AUTOMATON = 32  # The time to build an automaton is quadratic in the total length of its patterns.
_TOKEN = re.compile(r"(?:/\*{2,})+/|\*+|.", re.DOTALL)
ANY_SEGMENT = "*"  # The result of `first_segment` for a pattern that is not confined to one.


def matches(patterns: tuple[str, ...], name: str) -> bool:
    """Return whether any of the patterns matches the whole name."""
    return bool(_compile(patterns).matching(name))


def first_segment(pattern: str) -> str:
    """Return the first segment of every name that matches the pattern, or ANY_SEGMENT if it has a wildcard."""
    segment = pattern.partition("/")[0]
    return ANY_SEGMENT if has_wildcard(segment) else segment


def has_wildcard(text: str) -> bool:
    """Return whether the text is a pattern and not just a name."""
    return "*" in text or "?" in text


def is_costly(pattern: str) -> bool:
    """Return whether matching needs an automaton, because the pattern has a wildcard other than stars at its end."""
    return has_wildcard(pattern.rstrip("*"))


def literal_prefix(pattern: str) -> str:
    """Return the text with which every name that matches the pattern starts."""
    return re.split(r"[*?]", pattern, maxsplit=1)[0]


def is_simple(pattern: str) -> bool:
    """Return whether the pattern is a name, or a prefix followed by `**`. Comparing strings is enough to match it."""
    return literal_prefix(pattern) == pattern.removesuffix("**")


def ends_in_single_star(pattern: str) -> bool:
    """Return whether the pattern ends in `*`, and so does not cover the repositories nested below its matches."""
    return pattern.endswith("*") and not pattern.endswith("**")


class GlobSet:
    """Many patterns that are matched together. Only the costly ones add to the time that a name takes."""

    def __init__(self, patterns: Iterable[str]) -> None:
        self._names = set[str]()
        self._by_prefix: dict[str, list[str]] = {}
        costly = []
        for pattern in sorted(set(patterns)):
            if is_costly(pattern):
                costly.append(pattern)
            elif pattern.endswith("*"):
                self._by_prefix.setdefault(pattern.rstrip("*"), []).append(pattern)
            else:
                self._names.add(pattern)

        self._prefix_lengths = sorted(set(map(len, self._by_prefix)))
        starts = range(0, len(costly), _PATTERNS_PER_AUTOMATON)
        self._automata = [_Automaton(costly[start : start + _PATTERNS_PER_AUTOMATON]) for start in starts]

    def matching(self, name: str) -> list[str]:
        """Return the patterns that match the whole name."""
        found = [name] if name in self._names else []
        for length in self._prefix_lengths:
            if length > len(name):
                break
            if patterns := self._by_prefix.get(name[:length]):
                is_nested = "/" in name[length:]
                found += [pattern for pattern in patterns if pattern.endswith("**") or not is_nested]
        for automaton in self._automata:
            found += automaton.matching(name)
        return found


class _Automaton:
    """A nondeterministic automaton whose set of states is the bits of one integer (the Shift-And algorithm).

    Each character of a pattern has a state, which is entered from the one before it. A star makes a state loop.
    """

    def __init__(self, patterns: list[str]) -> None:
        self._accepting: dict[str, int] = {}
        self._entered_by: defaultdict[str, int] = defaultdict(int)
        self._start = self._accept = self._loops = self._loops_on_slash = self._skips = 0
        state = 1
        for pattern in patterns:
            self._start |= state
            for token in _TOKEN.findall(f"/{pattern}"):
                state = self._add(token, state)
            self._accept |= state
            self._accepting[pattern] = state
            state <<= 1

    def matching(self, name: str) -> list[str]:
        states = self._start
        slash = self._entered_by["/"]
        any_character = self._entered_by["?"]
        for character in f"/{name}":
            if character == "/":
                advanced = (states << 1) | ((states & self._skips) << 2)
                states = (advanced & slash) | (states & self._loops_on_slash)
            else:
                entered = self._entered_by.get(character, 0) | any_character
                states = ((states << 1) & entered) | (states & self._loops)
            if not states:
                break
        if not states & self._accept:
            return []
        return [pattern for pattern, state in self._accepting.items() if states & state]

    def _add(self, token: str, state: int) -> int:
        """Add a token after `state`, and return the state in which the token has been matched."""
        if token.startswith("*"):
            self._loops |= state
            self._loops_on_slash |= state if len(token) > 1 else 0
            return state
        if len(token) > 1:  # "/**/", in which the first slash and the stars can be skipped.
            self._skips |= state
            return self._add("/", self._add("**", self._add("/", state)))
        self._entered_by[token] |= state << 1
        return state << 1


_compile = lru_cache(maxsize=2048)(GlobSet)
