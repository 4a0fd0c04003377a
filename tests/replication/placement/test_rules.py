"""Tests that policy placement is deterministic, respects residency rules, and moves as few copies as possible."""

from dataclasses import replace
from itertools import permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.model.manifest import OCI_INDEX, OCI_MANIFEST
from consensus.model.policy import DurabilityRule, ManifestSelectors, ReplicationPolicy, ReplicationRule, ResidencyRule
from replication.placement.rules import (
    denied_regions,
    durability_of,
    filters_by_manifest,
    likely_regions,
    place,
    rules_of,
)
from tests.support.consensus.policies import REGIONS, REPOSITORIES, policies
from tests.support.seeds import examples

CHART = (OCI_MANIFEST, "application/vnd.cncf.helm.config.v1+json")
SELECTORS = st.builds(
    ManifestSelectors,
    types=st.sampled_from([(OCI_MANIFEST,), (OCI_INDEX,), CHART]),
    tags=st.lists(st.sampled_from(["v1", "latest", "main"]), max_size=2, unique=True).map(tuple),
)
SELECTOR_LISTS = st.lists(SELECTORS, min_size=1, max_size=3)
NAMES = st.sampled_from(REPOSITORIES)


def rule(*regions: str, **more: object) -> ReplicationRule:
    return ReplicationRule(name="one", repositories=("**",), regions=regions, **more)  # type: ignore[arg-type]


@pytest.mark.e2e
@settings(max_examples=examples(300))
@given(policies(), NAMES, SELECTOR_LISTS)
def test_placement_respects_residency_and_matches_rules(
    policy: ReplicationPolicy, repository: str, related: list[ManifestSelectors]
) -> None:
    placement = place(policy, repository, related)
    assert placement.denied == denied_regions(policy, repository)
    assert not placement.denied.among(placement.requirements)
    for region, requirement in placement.requirements.items():
        matching_rules = [each for each in policy.rules if each.name in requirement.rules]
        assert matching_rules
        assert all(region in each.regions for each in matching_rules)
        assert requirement.priority == max(each.priority for each in matching_rules)
        deadlines = [each.deadline_seconds for each in matching_rules if each.deadline_seconds]
        assert requirement.deadline_seconds == min(deadlines, default=None)


@pytest.mark.e2e
@settings(max_examples=examples(300))
@given(policies(), NAMES, SELECTOR_LISTS)
def test_each_rule_gets_its_copies_or_is_unsatisfiable(
    policy: ReplicationPolicy, repository: str, related: list[ManifestSelectors]
) -> None:
    placement = place(policy, repository, related)
    for each in policy.rules:
        regions = [region for region, requirement in placement.requirements.items() if each.name in requirement.rules]
        allowed = {*each.regions} - placement.denied.among(each.regions)
        if regions:
            assert len(regions) == min(each.min_regions or len(each.regions), len(allowed))
            assert (each.name in placement.unsatisfiable_rules) == (len(regions) < (each.min_regions or 1))
        else:  # The rule does not match, or all of its regions are denied.
            assert each.name not in placement.unsatisfiable_rules or not allowed


@settings(max_examples=examples(100))
@given(policies(), NAMES, SELECTOR_LISTS, SELECTORS)
def test_related_manifests_never_remove_requirement(
    policy: ReplicationPolicy, repository: str, related: list[ManifestSelectors], more: ManifestSelectors
) -> None:
    """An index's children and an image's referrers are therefore placed wherever the index or the image is."""
    before, after = (
        place(policy, repository, related).requirements,
        place(policy, repository, [*related, more]).requirements,
    )
    assert {*before} <= {*after}
    assert all({*requirement.rules} <= {*after[region].rules} for region, requirement in before.items())
    if not filters_by_manifest(rules_of(policy, repository)):
        assert before == after == place(policy, repository, []).requirements


@given(st.text("abc", min_size=1), st.integers(1, 4))
def test_placement_ignores_region_order_and_moves_few_copies(repository: str, copies: int) -> None:
    chosen = {
        frozenset(place(ReplicationPolicy(rules=(rule(*each, min_regions=copies),)), repository, []).requirements)
        for each in ORDERS
    }
    (before,) = chosen
    assert len(before) == copies
    for denied_region in REGIONS:
        residency_rule = ResidencyRule(repositories=("**",), denied_regions=(denied_region,))
        after = {
            *place(
                ReplicationPolicy(rules=(rule(*REGIONS, min_regions=copies),), residency=(residency_rule,)),
                repository,
                [],
            ).requirements
        }
        assert before - {denied_region} <= after
        assert len(after) == min(copies, 3)


ORDERS = [*permutations(REGIONS)]


def test_repositories_are_spread_across_regions() -> None:
    policy = ReplicationPolicy(rules=(rule(*REGIONS, min_regions=1),))
    counts = dict.fromkeys(REGIONS, 0)
    for number in range(400):
        (region,) = place(policy, f"team/{number}", []).requirements
        counts[region] += 1
    assert min(counts.values()) > 60


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("team/*", ["team/app"], ["team/app/web", "team", "teams/app", "a/team/app"]),
        ("team/**", ["team/app", "team/app/web"], ["team", "teams/app", "a/team/app"]),
        ("*/app", ["team/app"], ["a/b/app", "app", "team/apps"]),
        ("**/app", ["app", "team/app", "a/b/app"], ["team/apps"]),
        ("a?c", ["abc"], ["a/c", "ac", "abbc"]),
        ("*", ["tools"], ["team/app"]),
        ("**", ["tools", "team/app"], []),
        ("a.c", ["a.c"], ["abc"]),
    ],
)
def test_repository_patterns_match_as_globs(pattern: str, matching: list[str], others: list[str]) -> None:
    policy = ReplicationPolicy(residency=(ResidencyRule(repositories=("none", pattern), denied_regions=("ap",)),))
    assert [name for name in (*matching, *others) if denied_regions(policy, name)] == matching


@settings(max_examples=examples(300))
@given(policies(), NAMES, SELECTOR_LISTS)
def test_likely_regions_include_all_required_regions(
    policy: ReplicationPolicy, repository: str, related: list[ManifestSelectors]
) -> None:
    assert {*place(policy, repository, related).requirements} <= likely_regions(policy, repository)


def test_strictest_durability_rule_wins() -> None:
    rules = [
        DurabilityRule(repositories=("team/*",), copies=copies, wait_on_push=True, deadline_seconds=9)
        for copies in (2, 3, 2)
    ]
    strictest = DurabilityRule(repositories=("*/app",), copies=3, wait_on_push=True, deadline_seconds=90)
    policy = ReplicationPolicy(durability=(*rules, strictest))
    assert durability_of(policy, "team/app") == strictest
    assert durability_of(policy, "team/web") == rules[1]
    assert durability_of(policy, "tools") is None


def test_type_and_tag_may_match_different_related_manifests() -> None:
    policy = ReplicationPolicy(rules=(rule("eu", types=("application/vnd.cncf.helm.*",), tags=("v*",)),))
    chart, index = (
        ManifestSelectors(CHART, ()),
        ManifestSelectors((OCI_INDEX,), ("v1",)),
    )
    assert not place(policy, "team/app", [chart]).requirements
    assert not place(policy, "team/app", [index]).requirements
    assert {*place(policy, "team/app", [chart, index]).requirements} == {"eu"}
    assert not place(policy, "team/app", [chart, replace(index, tags=("latest",))]).requirements
