"""The number of rules does not multiply the work for each repository."""

from __future__ import annotations

import pytest

from consensus.model import globs
from consensus.model.policy import DurabilityRule, ReplicationPolicy, ReplicationRule, ResidencyRule
from node.features.placement.replication.policy_checks import policy_warnings
from replication.placement import rules
from tests.support.work.steps import record_calls

GLOBS = [(f"**/svc{number}-*",) for number in range(100)]
POLICY = ReplicationPolicy(
    rules=tuple(ReplicationRule(name=f"r{n}", repositories=glob, regions=("us",)) for n, glob in enumerate(GLOBS)),
    residency=tuple(ResidencyRule(repositories=glob, denied_regions=("us",)) for glob in GLOBS),
    durability=tuple(DurabilityRule(repositories=glob, copies=3) for glob in GLOBS),
)


def test_a_repository_is_matched_once_for_each_kind_of_rule(monkeypatch: pytest.MonkeyPatch) -> None:
    matches = record_calls(monkeypatch, globs._Automaton, "matching")
    for _ in range(2):
        assert "us" in rules.denied_regions(POLICY, "team/svc7-api")
    assert len(matches) == 1

    assert [rule.name for rule in rules.rules_of(POLICY, "team/svc7-api")] == ["r7"]
    assert rules.copies_of(POLICY, "team/svc7-api", default_copies=2) == 3
    assert len(matches) == 3


def test_the_warnings_need_a_few_matches_for_each_rule(monkeypatch: pytest.MonkeyPatch) -> None:
    matches = record_calls(monkeypatch, globs._Automaton, "matching")
    warnings = policy_warnings(POLICY, frozenset({"eu", "us"}), frozenset())
    assert len(warnings.unsatisfiable_rules) == len(GLOBS)
    assert len(matches) <= 3 * len(GLOBS)


def test_an_index_returns_each_matching_value_once_and_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(globs, "_CHARACTERS_PER_AUTOMATON", 12)
    patterns = [("team/?pp", "**/app"), ("other",), ("team/**",), ("*/a*", "team/app"), ("**/app",), ("**/b",)]
    index = globs.GlobIndex((group, number) for number, group in enumerate(patterns))
    assert index.matching("team/app") == [0, 2, 3, 4]
