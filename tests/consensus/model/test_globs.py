"""The glob syntax: examples, a comparison with a simple matcher, and patterns that would make it backtrack."""

from __future__ import annotations

import re
import time

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.model import globs
from tests.support.seeds import examples

PATTERNS = st.lists(
    st.sampled_from(["a", "b", ".", "/", "?", "*", "**", "/**/", "[a-b]", "[!a]", "[.b]"]), max_size=6
).map("".join)
NAMES = st.lists(st.text("ab.", min_size=1, max_size=2), min_size=1, max_size=4).map("/".join)


def reference_match(pattern: str, name: str) -> bool:
    """Translate the pattern into a regular expression, one segment at a time."""
    *parents, last = pattern.split("/")

    def translate(segment: str) -> str:
        tokens = re.findall(r"\*+|\[.*?\]|.", segment.replace("[!", "[^/"))
        special = {"*": "[^/]*", "?": "[^/]", ".": r"\."}
        return "".join(".*" if "**" in token else special.get(token, token) for token in tokens)

    prefix = "".join("(.*/)?" if re.fullmatch(r"\*{2,}", each) else f"{translate(each)}/" for each in parents)
    return re.fullmatch(prefix + translate(last), name) is not None


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("team/app", "team/app", "team/app2 my-team/app team team/app/x"),
        ("*", "app a", "team/app"),
        ("**", "app team/app a/b/c", ""),
        ("team/*", "team/app", "team team/app/x teams/app"),
        ("team/**", "team/app team/app/x", "team teams/app"),
        ("team**", "team teams team/app", "my-team"),
        ("**/app", "app team/app a/b/app", "my-app team/my-app app/x"),
        ("a/**/b", "a/b a/x/b a/x/y/b", "ab a/xb ax/b"),
        ("a/**/**/b", "a/b a/x/b", "ab"),
        ("*/*", "a/b", "a a/b/c"),
        ("v?.*", "v1.2 v1.", "v10.2 v1x2 v/.2 V1.2"),
        ("v[0-9]*", "v1 v9.2", "v vendor v[0-9] v-"),
        ("[a-cx]", "a b c x", "d B ab -"),
        ("a[!0-9]b", "axb a-b a!b", "a1b a/b ab"),
        ("a[._-]b", "a.b a_b a-b", "a/b a0b"),
        ("a[.-z]b", "a0b", "a/b a~b"),
        ("a[[]bot]", "a[bot]", "ab"),
    ],
)
def test_examples(pattern: str, matching: str, others: str) -> None:
    names = [*matching.split(), *others.split()]
    assert [name for name in names if globs.matches((pattern,), name)] == matching.split()


def test_patterns_in_one_list_do_not_run_into_each_other() -> None:
    assert [name for name in ("a", "b", "a/b", "ab") if globs.matches(("a", "b"), name)] == ["a", "b"]
    assert not globs.matches((), "a")


@pytest.mark.e2e
@settings(max_examples=examples(2000))
@given(st.lists(PATTERNS, min_size=1, max_size=3), st.lists(NAMES, min_size=1, max_size=8))
def test_matching_agrees_with_a_regular_expression(patterns: list[str], names: list[str]) -> None:
    for name in names:
        matching = [pattern for pattern in patterns if reference_match(pattern, name)]
        assert globs.matches(tuple(patterns), name) == bool(matching), name
        assert all(name.startswith(globs.literal_prefix(pattern)) for pattern in matching)


@pytest.mark.timeout(20)  # Each case takes milliseconds. With backtracking it would take years.
@pytest.mark.parametrize(
    ("unit", "name"),
    [("*a", "a" * 255), ("**a", "a" * 255), ("**/a/", "a/" * 127), ("*?", "a" * 255), ("*[!b]", "a" * 255)],
)
def test_hostile_patterns_do_not_backtrack(unit: str, name: str) -> None:
    patterns = tuple(f"{unit * count}b" for count in range(18, 50))
    assert not globs.matches(patterns, name)
    assert globs.matches(patterns, f"{name}b")


def test_literal_prefix_ends_at_the_first_wildcard() -> None:
    assert [*map(globs.literal_prefix, ["team/app", "team/*/x", "v?*", "**"])] == ["team/app", "team/", "v", ""]


@pytest.mark.parametrize("pattern", ["team[0-9]/**", "team[!0-9a]", "team[-_]?", "team[!-]*"])
def test_class_is_a_wildcard(pattern: str) -> None:
    assert msgspec.convert(pattern, globs.RepositoryGlob)
    assert globs.literal_prefix(pattern) == "team"
    assert globs.first_segment(pattern) == globs.ANY_SEGMENT
    assert globs.is_costly(pattern)
    assert not globs.is_simple(pattern)
    assert globs.matches((pattern,), globs.sample_name(pattern))


@pytest.mark.parametrize("glob_type", [globs.RepositoryGlob, globs.Glob, globs.TagGlob, globs.TextGlob])
def test_malformed_class_is_refused(glob_type: object) -> None:
    assert msgspec.convert("v[0-9a-f][!x]*", glob_type)
    for pattern in ("v[0-9", "[]", "[!]", "[9-0]", "[0-z]", "[^a]", "a[/]b", "[*]", "[a-c-e]", "[" + "a-a" * 40):
        with pytest.raises(msgspec.ValidationError):
            msgspec.convert(pattern, glob_type)


def test_only_a_final_single_star_leaves_out_nested_repositories() -> None:
    assert [*filter(globs.ends_in_single_star, ["*", "**", "a/*", "a/**", "*/a"])] == ["*", "a/*"]


@pytest.mark.parametrize("pattern", ["", "Team/*", "/team", "team/", "a//b", "a b", "a\n", "a/..", "a" * 256])
def test_repository_glob_must_look_like_a_repository_name(pattern: str) -> None:
    assert msgspec.convert("my-team/**/app_?", globs.RepositoryGlob)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(pattern, globs.RepositoryGlob)


def test_thousands_of_long_patterns_compile_quickly() -> None:
    patterns = tuple(f"p{number}/".ljust(245, "x") for number in range(2000))
    started = time.thread_time()
    assert globs.matches(patterns, patterns[-1])
    assert time.thread_time() - started < 3  # One automaton for all of them takes about 8 s.
