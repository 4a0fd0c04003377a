"""Tests for the checks that find the unsatisfiable parts of a replication policy."""

import pytest

from consensus.model.policy import DurabilityRule, ReplicationPolicy, ResidencyRule
from node.features.placement.replication.policy_checks import unsatisfiable_durability


@pytest.mark.parametrize(
    ("patterns", "copies", "failing"),
    [
        ("prod/*", 2, ""),
        ("*", 2, ""),
        ("**", 2, "hr/*"),
        ("prod/* hr/*", 2, "hr/*"),
        ("hr/pay*", 2, "hr/pay*"),
        ("**", 4, "** hr/*"),
    ],
)
def test_unsatisfiable_durability_lists_only_the_affected_patterns(patterns: str, copies: int, failing: str) -> None:
    policy = ReplicationPolicy(
        residency=(ResidencyRule(repositories=("hr/*",), denied_regions=("us", "ap")),),
        durability=(DurabilityRule(repositories=tuple(patterns.split()), copies=copies, wait_on_push=True),),
    )
    found = unsatisfiable_durability(policy, {"ap", "eu", "us"})
    assert [pattern for rule in found for pattern in rule.repositories] == failing.split()
