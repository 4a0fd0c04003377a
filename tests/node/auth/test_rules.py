"""Decisions about globs are sound, and a deny rule wins."""

from __future__ import annotations

import itertools
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from consensus.model import globs
from node.access import Action
from node.auth.kinds import BUILT_IN_ROLES, Role, RoleBinding
from node.auth.rules import ANONYMOUS_ACTIONS, BINDINGS, PROJECTS, Permissions, Policy, Rule, decode_roles
from tests.support.seeds import examples

SEGMENTS = ("a", "b", "ab")
NAMES = ["/".join(parts) for depth in (1, 2, 3) for parts in itertools.product(SEGMENTS, repeat=depth)]
GLOBS = st.lists(
    st.sampled_from((*SEGMENTS, "*", "**", "***", "?", "a*", "a**", "**b", "a?", "[a-b]", "a[!a]")),
    min_size=1,
    max_size=3,
).map("/".join)


@settings(max_examples=examples(200))
@given(st.lists(GLOBS, min_size=1, max_size=2), GLOBS)
@example(["a/*"], "a/**")
@example(["a/**"], "a**")
@example(["a/**"], "a/**/b")
@example(["a/*"], "a/?")
@example(["a/b"], "[ab]/b")
@example(["[ab]/**"], "a/b")
@example(["a/?????"], "a/[a-b]")
@example(["**/b"], "a/**")
@example(["a/b"], "**/a/b")
def test_covers_and_overlaps_are_sound(repositories: list[str], target: str) -> None:
    rule = Rule("", frozenset({Action.PULL}), tuple(repositories))
    applies = [globs.matches(rule.repositories, name) for name in NAMES if globs.matches((target,), name)]
    covers, overlaps = rule.covers(Action.PULL, target), rule.overlaps(Action.PULL, target)
    assert all(applies) or not covers
    assert overlaps or not any(applies)
    if globs.literal_prefix(target) == target:
        assert covers == overlaps == globs.matches(rule.repositories, target)
    assert not rule.covers(Action.PUSH, target)
    assert not rule.overlaps(Action.PUSH, target)


@pytest.mark.parametrize(
    ("denied", "target", "overlaps"),
    [
        ("[xy]secret/**", "team/**", False),
        ("?secret/**", "team/**", False),
        ("*-secret/**", "team/**", False),
        ("t[xy]/**", "team/**", False),
        ("*", "team/**", False),
        ("team/[xy]secret/**", "team/app/**", False),
        ("[st]eam/**", "team/**", True),
        ("*/secret", "team/**", True),
        ("**/secret", "team/app/**", True),
        ("team/[xy]secret/**", "team/**", True),
        ("[xy]secret/**", "**", True),
    ],
)
def test_a_deny_rule_with_a_wildcard_overlaps_only_what_it_can_match(denied: str, target: str, overlaps: bool) -> None:
    assert Rule("", frozenset({Action.GRANT}), (denied,)).overlaps(Action.GRANT, target) == overlaps


def test_decisions() -> None:
    bindings = {
        "team": RoleBinding(("group:devs",), "admin", ("team/**",)),
        "everything": RoleBinding(("user:root",), "admin", ("**",)),
        "protected": RoleBinding(("authenticated",), "deleter", ("team/prod",), "deny"),
        "public": RoleBinding(("anonymous",), "admin", ("public/**",)),
        "not-public": RoleBinding(("anonymous",), "reader", ("public/draft", "team/**"), "deny"),
        "banned": RoleBinding(("user:eve",), "admin", ("**",), "deny"),
    }
    roles = decode_roles([("Role", "deleter", msgspec.json.encode(Role(("delete",))))])
    rows = [("RoleBinding", name, msgspec.json.encode(binding)) for name, binding in bindings.items()]
    policy = Policy(roles, BINDINGS.filled(rows))
    for subject, action, target, allowed in (
        ("group:devs", Action.DELETE, "team/a", True),
        ("group:devs", Action.PULL, "team/a/**", True),
        ("group:devs", Action.PULL, "team", False),
        ("group:devs", Action.PULL, "team**", False),
        ("group:devs", Action.DELETE, "team/prod", False),
        ("group:devs", Action.DELETE, "team/**", False),
        ("group:devs", Action.MANAGE, "team/**", False),
        ("group:devs", Action.PULL, "public/a", True),
        ("group:devs", Action.PULL, "public/draft", False),
        ("group:devs", Action.GRANT, "public/a", False),
        ("user:root", Action.MANAGE, "**", True),
        ("user:root", Action.DELETE, "team/prod", False),
        ("user:eve", Action.PULL, "public/a", False),
    ):
        assert policy.permissions({subject, "authenticated"}).allows(action, target) == allowed, (
            subject,
            action,
            target,
        )
    granted = {action for action in Action if policy.anonymous.allows(action, "public/a")}
    assert granted == {Action.LIST, Action.PULL, Action.PUSH, Action.DELETE}


SUBJECTS = ("user:alice", "group:devs", "anonymous")
BINDING_SPECS = st.builds(
    RoleBinding,
    subjects=st.lists(st.sampled_from(SUBJECTS), min_size=1, max_size=2).map(tuple),
    role=st.sampled_from(("reader", "admin", "missing")),
    repositories=st.lists(GLOBS, min_size=1, max_size=3).map(tuple),
    effect=st.sampled_from(("allow", "allow", "deny")),
)


@settings(max_examples=examples(200))
@given(st.lists(BINDING_SPECS, max_size=5), st.lists(GLOBS, max_size=4))
def test_indexed_decisions_equal_a_scan_of_all_rules(bindings: list[RoleBinding], glob_targets: list[str]) -> None:
    rows = [("RoleBinding", str(number), msgspec.json.encode(binding)) for number, binding in enumerate(bindings)]
    projects = PROJECTS.filled([("Project", "a", b"{}"), ("Project", "b", b'{"public":true}')])
    permissions = Policy(BUILT_IN_ROLES, BINDINGS.filled(rows), projects).permissions({"user:alice"})

    def scan(subject: str, action: Action, target: str) -> tuple[bool, bool]:
        """Return whether a rule of the subject grants the action, and whether one denies it."""
        rules: dict[str, list[Rule]] = {"allow": [], "deny": []}
        if subject == "anonymous":
            rules["allow"].append(Rule("", BUILT_IN_ROLES["reader"], ("b/**",)))
        for binding in bindings:
            actions = BUILT_IN_ROLES.get(binding.role, frozenset())
            if subject in binding.subjects:
                limited = actions & ANONYMOUS_ACTIONS if subject == "anonymous" else actions
                rules[binding.effect].append(Rule("", limited, binding.repositories))
        is_granted = any(rule.covers(action, target) for rule in rules["allow"])
        return is_granted, any(rule.overlaps(action, target) for rule in rules["deny"])

    targets = (*NAMES[:14], "**", "a/**", *glob_targets)
    for action, target in itertools.product((Action.PULL, Action.GRANT, Action.MANAGE), targets):
        is_granted, is_denied = scan("user:alice", action, target)
        is_public = scan("anonymous", action, target) == (True, False)
        assert permissions.allows(action, target) == (not is_denied and (is_granted or is_public)), (action, target)


def test_two_threads_can_share_the_cached_decisions() -> None:
    permissions = Permissions(SimpleNamespace(names_as_writer=lambda _, name: name.endswith("0")), frozenset(), None)
    permissions.decide = lambda _, name: SimpleNamespace(allowed=name.endswith("0"))

    def count_allowed(prefix: str) -> int:
        names = [f"{prefix}{number}" for number in range(10_000)]
        return sum(permissions.allows(Action.PULL, name) + permissions.is_writer_in(name) for name in names)

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(2) as threads:
            assert list(threads.map(count_allowed, "ab")) == [2000, 2000]
    finally:
        sys.setswitchinterval(interval)
