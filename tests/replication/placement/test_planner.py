"""The choice of the members that store further copies, and the reasons to refuse a removal."""

from __future__ import annotations

from dataclasses import replace

import pytest

from consensus.model.members import Member, Membership
from consensus.model.names import Digest
from consensus.model.policy import DurabilityRule, ReplicationPolicy, ReplicationRule, ResidencyRule
from node.features.operations.members.removal_checks import removal_refusal
from replication.placement.planner import Blob, ClusterMember, Exclusion, Layout, plan_copies

EU, US, AP = (ClusterMember(f"{region}-1", region, region) for region in ("eu", "us", "ap"))
THREE = Layout((EU, US, AP), former={"old": "sa-1"})
VOTERS = Membership("c", 1, tuple(Member(name, name, voter=True) for name in ("eu-1", "us-1", "ap-1")))
ALL = ("**",)


def blob(*stores: str, repositories: tuple[str, ...] = ("team/app",)) -> Blob:
    return Blob(1, Digest.parse(f"sha256:{'a' * 64}"), 1, frozenset(stores), repositories)


def targets(layout: Layout, item: Blob) -> list[str]:
    names = [member.name for member in plan_copies(layout, item.stores, item.repositories).targets]
    assert not names or layout.may_need_copy(item.stores)
    return names


def denying(*regions: str) -> Layout:
    rule = ResidencyRule(repositories=("team/**",), denied_regions=regions)
    return replace(THREE, policy=ReplicationPolicy(residency=(rule,)))


def test_blob_needs_copies_in_two_regions_with_members() -> None:
    assert {*targets(THREE, blob("eu"))} == {*targets(THREE, blob("eu", "old"))} == {"us-1", "ap-1"}
    assert not THREE.may_need_copy({"eu", "us"})
    assert targets(Layout((EU, ClusterMember("eu-2", "eu", "eu2"))), blob("eu")) == ["eu-2"]
    assert targets(Layout((EU, ClusterMember("eu-2", "eu", "eu2"), US)), blob("eu", "eu2")) == ["us-1"]


@pytest.mark.parametrize("region", ["branch", "us"])
def test_edge_or_witness_gets_no_copy_and_counts_as_none(region: str) -> None:
    layout = Layout((EU, US, ClusterMember("edge-1", region, "edge", is_full_region=False)))
    assert targets(layout, blob("eu")) == targets(layout, blob("eu", "edge")) == ["us-1"]
    assert {*targets(replace(layout, default_copies=1), blob("edge"))} == {"eu-1", "us-1"}
    assert targets(replace(layout, default_copies=3), blob("eu", "us")) == []
    assert layout.depends_on("eu-1", {"eu", "edge"})
    assert layout.counted_stores(frozenset({"eu", "edge"})) == {"eu"}
    assert layout.counted_stores(frozenset({"edge"})) == {"edge"}


def test_members_that_share_a_store_are_one_copy() -> None:
    layout = Layout((EU, ClusterMember("eu-2", "eu", "eu"), ClusterMember("eu-3", "eu", "eu3")))
    assert targets(layout, blob("eu")) == ["eu-3"]
    assert targets(layout, blob("eu", "eu3")) == []


def test_repository_that_is_confined_to_one_region_gets_two_stores_there() -> None:
    layout = replace(denying("us", "ap"), members=(EU, ClusterMember("eu-2", "eu", "eu2"), US, AP))
    assert targets(layout, blob("eu")) == ["eu-2"]
    plan = plan_copies(layout, {"eu", "us"}, ["team/app"])
    assert ([member.name for member in plan.targets], plan.excluded) == (["eu-2"], {"us": Exclusion.DENIED})


@pytest.mark.parametrize(("near", "far"), [("us-1", "ap-1"), ("ap-1", "us-1")])
def test_nearest_region_comes_first(near: str, far: str) -> None:
    assert targets(replace(THREE, round_trips={"eu-1": {near: 0.08, far: 0.2}}), blob("eu")) == [near, far]


def test_copy_on_unreachable_member_counts_but_none_is_sent_there() -> None:
    layout = Layout((EU, US._replace(reachable=False), AP))
    assert targets(layout, blob("eu", "us")) == []
    assert targets(layout, blob("eu")) == ["ap-1"]


@pytest.mark.parametrize("region", ["us", "ap"])
def test_policy_excludes_and_prefers_regions(region: str) -> None:
    assert f"{region}-1" not in targets(denying(region), blob("eu"))
    policy = ReplicationPolicy(rules=(ReplicationRule(name="rule", repositories=ALL, regions=(region,)),))
    assert targets(replace(THREE, policy=policy), blob("eu"))[0] == f"{region}-1"


@pytest.mark.parametrize("region", ["us", "ap"])
def test_region_that_wants_some_platforms_takes_a_second_copy_if_no_other_can(region: str) -> None:
    rule = ReplicationRule(name="rule", repositories=ALL, regions=(region,), platforms=("linux/amd64",))
    layout = replace(THREE, policy=ReplicationPolicy(rules=(rule,)))
    assert targets(layout, blob("eu"))[1:] == [f"{region}-1"]

    unfiltered = ReplicationRule(name="all", repositories=ALL, regions=(region,))
    layout = replace(THREE, policy=ReplicationPolicy(rules=(rule, unfiltered)))
    assert targets(layout, blob("eu"))[0] == f"{region}-1"


def test_shared_blob_is_copied_for_the_repository_that_allows_it() -> None:
    shared = blob("eu", repositories=("team/app", "public/app"))
    assert {*targets(denying("us", "ap"), shared)} == {"us-1", "ap-1"}


def test_blob_that_only_drained_regions_have_is_copied_out_once() -> None:
    layout = Layout((EU, ClusterMember("eu-2", "eu", "eu2"), US, AP), default_copies=1, drained=frozenset({"eu", "us"}))
    for stores in (["eu"], ["eu", "eu2"], ["eu", "us"]):
        assert targets(layout, blob(*stores)) == ["ap-1"]
    assert targets(layout, blob("eu", "ap")) == targets(layout, blob("ap")) == []
    unreachable = Layout((EU, US._replace(reachable=False), AP), drained=frozenset({"eu"}))
    assert targets(unreachable, blob("eu", "us")) == ["ap-1"]


@pytest.mark.parametrize("region", ["us", "ap"])
def test_drained_region_is_the_last_choice_for_a_copy(region: str) -> None:
    assert targets(replace(THREE, drained=frozenset({region})), blob("eu"))[1:] == [f"{region}-1"]


def test_matching_rule_with_most_copies_applies() -> None:
    rules = (DurabilityRule(repositories=ALL, copies=1), DurabilityRule(repositories=("prod/*",), copies=3))
    layout = replace(THREE, policy=ReplicationPolicy(durability=rules))
    assert targets(layout, blob("eu")) == []
    assert targets(layout, blob("eu", "us", repositories=("prod/app",))) == ["ap-1"]


def test_rule_that_delays_pushes_also_covers_old_blobs_and_lost_copies() -> None:
    layout = replace(
        THREE, policy=ReplicationPolicy(durability=(DurabilityRule(repositories=ALL, copies=3, wait_on_push=True),))
    )
    assert targets(layout, blob("eu", "us")) == ["ap-1"]
    assert targets(layout, blob("eu", "us", "old")) == ["ap-1"]


def test_leaving_member_hands_over_what_no_reachable_member_has() -> None:
    layout = Layout((EU, ClusterMember("eu-2", "eu", "eu2"), US._replace(reachable=False)), default_copies=1)
    leaving = layout.with_leaving("eu-1")
    assert targets(leaving, blob("eu")) == targets(leaving, blob("eu", "us")) == ["eu-2"]
    assert targets(leaving, blob("eu", "eu2")) == []
    assert not Layout((EU, EU._replace(name="eu-2"))).with_leaving("eu-1").depends_on("eu-1", {"eu"})


def test_store_is_lost_only_if_no_member_can_have_it() -> None:
    assert THREE.is_lost({"old", "other"})
    assert not Layout((EU._replace(reachable=False),)).is_lost({"eu"})
    with_unknown = replace(THREE, members=(EU, ClusterMember("us-1", "us", "", reachable=False)))
    assert with_unknown.is_lost({"old"})
    assert not with_unknown.is_lost({"other"})


@pytest.mark.parametrize(
    ("layout", "blobs", "reason"),
    [
        (THREE, [blob("eu")], ""),
        (Layout((EU._replace(reachable=False), US, AP)), [], ""),
        (Layout((EU,)), [], "only voter"),
        (Layout((EU, US, AP._replace(reachable=False))), [], "no quorum without ap-1"),
        (Layout((EU._replace(reachable=False), US, AP)), [blob("eu")], "recover-a-cluster.md"),
        (Layout((EU._replace(reachable=False, store=""), US, AP)), [], "its blobs are unknown"),
        (denying("us", "ap"), [blob("eu")], "residency"),
    ],
)
def test_removal_is_refused_with_the_reason(layout: Layout, blobs: list[Blob], reason: str) -> None:
    refusal = removal_refusal(layout.with_leaving("eu-1"), "eu-1", VOTERS, blobs)
    assert reason in refusal
    assert bool(refusal) == bool(reason)


def test_former_member_is_named_only_if_no_current_store_has_the_blob() -> None:
    layout = Layout((EU, US), former={"old": "eu-1"})
    assert (layout.names_of({"old", "us"}), layout.names_of({"old"})) == ({"us-1"}, {"eu-1"})
