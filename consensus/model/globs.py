"""The glob syntax that all rules and filters use.

`*` matches any characters within one path segment, and `?` matches one of them. `**` also matches across segments. A
segment that is only `**` and is followed by another may match nothing, so `**/app` matches `app` as well as `team/app`.

A character class, such as `[abc]` or `[0-9]`, matches one of its characters, and `[!0-9]` matches one other character.
No class matches `/`. A class cannot contain `/` or a wildcard either, so a pattern can be split at its slashes.

Matching takes time linear in the length of the name, whatever the pattern. A regular expression would backtrack.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import lru_cache
from string import ascii_lowercase, ascii_uppercase, digits
from typing import Annotated

from msgspec import Meta

END = r"$(?!\n)"  # Python's `$` allows a trailing newline, and JSON Schema patterns have no `\Z`.


def _class_items(*alphabets: str) -> str:
    """Return the regular expression for one character, or one ascending range, of any of the alphabets."""
    characters = "".join(f"{alphabet[0]}-{alphabet[-1]}" for alphabet in alphabets)
    ranges = [f"{first}-[{first}-{alphabet[-1]}]" for alphabet in alphabets for first in alphabet]
    return "|".join([f"[{characters}]", *ranges])


def _name_class(items: str) -> str:
    """Return the regular expression for a class of these items and of separators. A hyphen must be first or last."""
    return rf"\[!?(?:-?(?:{items}|[._])+-?|-)\]"


def _syntax(expression: str) -> Meta:
    return Meta(pattern=f"^{expression}{END}", extra_json_schema={"format": "glob"})


_ITEMS = _class_items(digits, ascii_lowercase, ascii_uppercase)
_NAME_CLASS = _name_class(_ITEMS)
_REPOSITORY_CLASS = _name_class(_class_items(digits, ascii_lowercase))
# This class has no separators, because the normalization of package names would turn `[a.z]` into a range.
TEXT_CLASS = rf"\[!?(?:{_ITEMS})+\]"
CLASS_ADVICE = "a character class lists letters, digits or ascending ranges, as in [abc], [0-9] or [!0-9]"

# A pattern must have the form of a repository name. Otherwise a rule could match nothing and silently have no effect.
_WORD = f"(?:[a-z0-9*?]|{_REPOSITORY_CLASS})+"
RepositoryGlob = Annotated[
    str,
    Meta(min_length=1, max_length=255, examples=["team/app", "team/**"]),
    _syntax(rf"{_WORD}(?:(?:[./]|__?|-+){_WORD})*"),
]
Glob = Annotated[
    str, Meta(min_length=1, max_length=255, examples=["v1.*"]), _syntax(f"(?:[A-Za-z0-9*?/._+-]|{_NAME_CLASS})+")
]
TagGlob = Annotated[str, Meta(max_length=128, examples=["v*"]), _syntax(f"(?:[A-Za-z0-9*?._-]|{_NAME_CLASS})+")]
TextGlob = Annotated[str, _syntax(rf"(?:[^\[\x00-\x1f]|{TEXT_CLASS}|\[\[\])*")]
"""A glob for any text, such as a claim or a package. `[[]` matches a bracket. Each use must limit the length."""

_CHARACTERS_PER_AUTOMATON = 8192  # The time to build an automaton is quadratic in the total length of its patterns.
_CLASS = re.compile(r"\[(?:!?[A-Za-z0-9._-]+|\[)\]")
_TOKEN = re.compile(rf"(?:/\*\*+)+/|\*+|{_CLASS.pattern}|.", re.DOTALL)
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
    return "*" in text or "?" in text or "[" in text


def is_costly(pattern: str) -> bool:
    """Return whether matching needs an automaton, because the pattern has a wildcard other than stars at its end."""
    return has_wildcard(pattern.rstrip("*"))


def literal_prefix(pattern: str) -> str:
    """Return the text with which every name that matches the pattern starts."""
    return re.split(r"[*?\[]", pattern, maxsplit=1)[0]


def is_simple(pattern: str) -> bool:
    """Return whether the pattern is a name, or a prefix followed by `**`. Comparing strings is enough to match it."""
    return literal_prefix(pattern) == pattern.removesuffix("**")


def ends_in_single_star(pattern: str) -> bool:
    """Return whether the pattern ends in `*`, and so does not cover the repositories nested below its matches."""
    return pattern.endswith("*") and not pattern.endswith("**")


def without_classes(pattern: str) -> str:
    """Return the pattern with `?` in place of each character class. It matches at least the same names."""
    return _CLASS.sub("?", pattern)


def sample_name(pattern: str) -> str:
    """Return a text that the pattern matches. It keeps `*` and `?`, which only another wildcard can match."""

    def sample(found: re.Match[str]) -> str:
        members = _class_members(found[0])
        if found[0].startswith("[!"):
            members = set(digits + ascii_lowercase) - members
        return min(members, default="?")

    return _CLASS.sub(sample, pattern)


def _class_members(token: str) -> set[str]:
    """Return the characters that a class lists, whether or not it is negated."""
    members = set[str]()
    for first, last in re.findall(r"(.)(?:-(.))?", token[1:-1].removeprefix("!")):
        members.update(map(chr, range(ord(first), ord(last or first) + 1)))
    return members - {"/", "?"}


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
        self._automata = list(map(_Automaton, _batches(costly)))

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


class GlobIndex[T]:
    """Values, such as rules, that each have some patterns. All patterns are matched together."""

    def __init__(self, entries: Iterable[tuple[Iterable[str], T]]) -> None:
        self._values: list[T] = []
        self._positions = defaultdict[str, list[int]](list)
        for position, (patterns, value) in enumerate(entries):
            self._values.append(value)
            for pattern in patterns:
                self._positions[pattern].append(position)
        self._globs = GlobSet(self._positions)

    def matching(self, name: str) -> list[T]:
        """Return the values that have a pattern which matches the whole name, in their original order."""
        positions = {position for pattern in self._globs.matching(name) for position in self._positions[pattern]}
        return [self._values[position] for position in sorted(positions)]


def _batches(patterns: list[str]) -> Iterator[list[str]]:
    """Divide patterns among as few automata as their lengths allow."""
    batch: list[str] = []
    characters = 0
    for pattern in patterns:
        if batch and characters + len(pattern) > _CHARACTERS_PER_AUTOMATON:
            yield batch
            batch = []
            characters = 0
        batch.append(pattern)
        characters += len(pattern)
    if batch:
        yield batch


class _Automaton:
    """A nondeterministic automaton whose set of states is the bits of one integer (the Shift-And algorithm).

    Each character or class of a pattern has a state, which is entered from the previous one. A star makes a state loop.
    """

    def __init__(self, patterns: list[str]) -> None:
        self._accepted: dict[int, str] = {}  # Each pattern, by the bit length of its last state.
        self._entered_by: defaultdict[str, int] = defaultdict(int)
        self._excluded_by: defaultdict[str, int] = defaultdict(int)
        self._start = self._accept = self._loops = self._loops_on_slash = self._skips = 0
        state = 1
        for pattern in patterns:
            self._start |= state
            for token in _TOKEN.findall(f"/{pattern}"):
                state = self._add(token, state)
            self._accept |= state
            self._accepted[state.bit_length()] = pattern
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
                entered &= ~self._excluded_by.get(character, 0)
                states = ((states << 1) & entered) | (states & self._loops)
            if not states:
                break

        found = []
        states &= self._accept
        while states:
            lowest = states & -states
            found.append(self._accepted[lowest.bit_length()])
            states ^= lowest
        return found

    def _add(self, token: str, state: int) -> int:
        """Add a token after `state`, and return the state in which the token has been matched."""
        if token.startswith("*"):
            self._loops |= state
            self._loops_on_slash |= state if len(token) > 1 else 0
            return state
        if token.startswith("/*"):  # "/**/", in which the first slash and the stars can be skipped.
            self._skips |= state
            return self._add("/", self._add("**", self._add("/", state)))
        if token.startswith("[!"):
            for character in _class_members(token):
                self._excluded_by[character] |= state << 1
            return self._add("?", state)

        characters = _class_members(token) if len(token) > 1 else {token}
        for character in characters:
            self._entered_by[character] |= state << 1
        return state << 1


_compile = lru_cache(maxsize=2048)(GlobSet)
