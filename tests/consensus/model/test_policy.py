"""Tests for combining resources into a replication policy, and for validating them."""

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chaos.harness.policy import split_policy
from consensus.errors import InvalidPolicy
from consensus.model.names import _REPOSITORY
from consensus.model.policy import MAX_RULES, POLICY_KINDS, ReplicationPolicy, build_policy
from tests.support.consensus.policies import policies
from tests.support.seeds import examples

RULE = {"name": "all", "repositories": ["*"], "regions": ["eu", "us"]}


def parsed(**fields: Any) -> ReplicationPolicy:
    """Split a policy into its resources, and combine them again."""
    documents = split_policy(fields)
    return build_policy((each["kind"], each["name"], msgspec.json.encode(each["spec"])) for each in documents)


@pytest.mark.e2e
@given(policies())
def test_policy_round_trips_as_resources_and_json(policy: ReplicationPolicy) -> None:
    assert parsed(**msgspec.to_builtins(policy)) == policy
    assert msgspec.json.decode(msgspec.json.encode(policy), type=ReplicationPolicy) == policy


def test_encoding_omits_default_values() -> None:
    assert msgspec.json.decode(msgspec.json.encode(parsed(rules=[RULE]))) == {"rules": [RULE]}
    assert msgspec.json.encode(ReplicationPolicy()) == b"{}"


def test_rules_are_ordered_by_name() -> None:
    policy = parsed(rules=[RULE | {"name": name} for name in "bca"])
    assert [rule.name for rule in policy.rules] == ["a", "b", "c"]


@pytest.mark.parametrize("kind", POLICY_KINDS)
@pytest.mark.parametrize("spec", [b"", b"[]", b"{}", b'{"\xff": 1}'])
def test_malformed_spec_is_rejected(kind: str, spec: bytes) -> None:
    with pytest.raises(InvalidPolicy):
        build_policy([(kind, "a", spec)])


@pytest.mark.parametrize(
    ("rules", "reason"),
    [
        ([RULE | {"name": "all\n"}], "matching regex"),
        ([RULE | {"name": "all images"}], "matching regex"),
        ([RULE | {"name": str(number)} for number in range(MAX_RULES + 1)], f"length <= {MAX_RULES}"),
    ],
)
def test_whole_policy_from_a_peer_has_valid_names_and_a_limited_size(rules: list[object], reason: str) -> None:
    with pytest.raises(msgspec.ValidationError, match=reason):
        msgspec.convert({"rules": rules}, ReplicationPolicy)


@pytest.mark.parametrize(
    "pattern", ["hr/", "/hr/*", "hr//x", "-hr/*", "hr/-x", "hr-/*", "*/", "a..b", "*-.b", "a___b", "*/.x/*"]
)
def test_pattern_that_matches_no_valid_name_is_rejected(pattern: str) -> None:
    with pytest.raises(InvalidPolicy, match="matching regex"):
        parsed(residency=[{"repositories": [pattern], "denied_regions": ["ap"]}])


@settings(max_examples=examples(100))
@given(st.from_regex(_REPOSITORY, fullmatch=True), st.data())
def test_pattern_that_matches_a_valid_name_is_accepted(name: str, data: st.DataObject) -> None:
    for _ in range(data.draw(st.integers(0, 3))):
        start, stop = sorted(data.draw(st.tuples(*[st.integers(0, len(name))] * 2)))
        name = f"{name[:start]}*{name[stop:]}"
    if len(name) <= 255:
        parsed(residency=[{"repositories": [name], "denied_regions": ["ap"]}])


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"rules": [RULE | {"regions": ["eu", "eu"]}]}, "regions lists eu twice"),
        ({"rules": [RULE | {"regions": []}]}, "at least one region"),
        ({"rules": [RULE | {"regions": ["EU"]}]}, "matching regex"),
        ({"rules": [RULE | {"regions": ["eu\n"]}]}, "matching regex"),
        ({"rules": [RULE | {"repositories": []}]}, "length >= 1"),
        ({"rules": [RULE | {"repositories": ["a b"]}]}, "matching regex"),
        ({"rules": [RULE | {"repositories": ["["]}]}, "matching regex"),
        ({"residency": [{"repositories": ["hr/*\n"], "denied_regions": ["ap"]}]}, "matching regex"),
        ({"residency": [{"repositories": ["HR/*"], "denied_regions": ["ap"]}]}, "matching regex"),
        ({"rules": [RULE | {"min_regions": 3}]}, "min_regions is 3, but regions lists only 2"),
        ({"rules": [RULE | {"min_regions": 0}]}, ">= 1"),
        ({"rules": [RULE | {"slo": 0.99}]}, "slo requires deadline"),
        ({"rules": [RULE | {"slo": 1.0, "deadline_seconds": 60}]}, "< 1"),
        ({"prefetch": [{"mode": "prefetch", "repositories": ["a b"]}]}, "matching regex"),
        ({"rules": [RULE | {"region": "eu"}]}, "unknown field `region`"),
        ({"residency": [{"repositories": ["hr/*"], "denied_regions": []}]}, "at least one region"),
        ({"residency": [{"repositories": ["hr/*"], "allowed_regions": []}]}, "at least one region"),
        (
            {"residency": [{"repositories": ["a"], "allowed_regions": ["eu"], "denied_regions": ["us"]}]},
            "cannot be combined",
        ),
        ({"residency": [{"repositories": ["hr/*"], "denied_regions": ["ap"], "tags": ["v1"]}]}, "unknown field `tags`"),
        ({"limits": [{"bytes_per_second": 1000}]}, ">= 262144"),
        ({"limits": [{"bytes_per_second": 1 << 20, "sources": ["EU"]}]}, "matching regex"),
        ({"limits": [{"bytes_per_second": 1 << 20, "hours": [8, 25]}]}, "<= 24"),
        ({"limits": [{"bytes_per_second": 1 << 20, "classes": ["pulls"]}]}, "Invalid enum value 'pulls'"),
        ({"durability": [{"repositories": ["*"]}]}, "missing required field `copies`"),
        ({"durability": [{"repositories": ["*"], "copies": 1, "wait_on_push": True}]}, "at least 2"),
        (
            {"durability": [{"repositories": ["*"], "copies": 2, "wait_on_push": True, "deadline_seconds": 601}]},
            "<= 600",
        ),
    ],
)
def test_invalid_policy_is_rejected_with_reason(fields: dict[str, Any], reason: str) -> None:
    with pytest.raises(InvalidPolicy, match=reason.replace("(", r"\(")):
        parsed(**fields)
