"""The choice and the order of the copies that warm a region."""

from __future__ import annotations

from chaos.harness.images import digest_of
from consensus.model.names import Digest
from consensus.model.policy import ReplicationPolicy, ResidencyRule
from node.features.operations.warming.plan import Image, ImageBlob, StoreRoom, plan_warming
from node.features.operations.warming.pulls import PullStatistics
from node.features.operations.warming.survey import summarize
from replication.placement.planner import ClusterMember, Layout

EU, SA, SA_2 = (ClusterMember(name, name[:2], name) for name in ("eu-1", "sa-1", "sa-2"))
AP = ClusterMember("ap-1", "ap", "ap-1", reachable=False)
LAYOUT = Layout((EU, AP, SA, SA_2))


def blob(name: str, size_bytes: int = 100, store: str = "eu-1", *, is_required: bool = False) -> ImageBlob:
    return ImageBlob(Digest.parse(digest_of(name.encode())), size_bytes, frozenset({store}), is_required)


def room(**limits: int) -> dict[ClusterMember, StoreRoom]:
    return {SA: StoreRoom("sa-1", "sa", **limits)}


def test_most_pulled_images_come_first_and_shared_blobs_count_once() -> None:
    images = [
        Image("rare", 1, (blob("base"), blob("rare"), blob("present"))),
        Image("stranded", 99, (blob("stranded", store="ap-1"),)),
        Image("popular", 9, (blob("base"), blob("popular"))),
    ]
    plan = plan_warming(LAYOUT, room(), images, {blob("present").digest: SA})
    expected = [blob("base"), blob("popular"), blob("rare"), blob("stranded", store="ap-1")]
    assert [copy.blob for copy in plan.copies] == expected
    assert (plan.images, plan.size_bytes, plan.missing_bytes) == (3, 500, 400)


def test_denied_image_is_left_out_but_not_a_layer_that_it_shares() -> None:
    policy = ReplicationPolicy(residency=(ResidencyRule(repositories=("secret",), allowed_regions=("eu",)),))
    images = [Image("secret", 9, (blob("base"), blob("secret"))), Image("open", 1, (blob("base"),))]
    plan = plan_warming(Layout(LAYOUT.members, policy=policy), room(), images, {})
    assert [(copy.repository, copy.blob) for copy in plan.copies] == [("open", blob("base"))]
    assert (plan.images, plan.denied_images) == (1, 1)


def test_cache_limit_counts_cached_blobs_that_are_present_but_no_required_or_recorded_ones() -> None:
    present, recorded = blob("present", 500), blob("recorded", 5000, "sa-1")
    images = [
        Image("a", 4, (present, recorded, blob("required", 5000, is_required=True))),
        Image("b", 3, (blob("too large", 401),)),
        Image("c", 2, (blob("fits", 400),)),
    ]
    plan = plan_warming(LAYOUT, room(cache_max_bytes=1000), images, {present.digest: SA, recorded.digest: SA})
    assert [copy.repository for copy in plan.copies] == ["a", "c"]
    summary = summarize("sa", PullStatistics(), plan)
    assert not summary.problems
    assert "storage.cache_max_bytes leaves no room for 1 image" in summary.warnings


def test_full_disk_and_a_cache_that_takes_nothing_are_problems() -> None:
    images = [Image("a", 2, (blob("a"),)), Image("b", 1, (blob("b"),))]
    for limits, problem in (
        ({"free_bytes": 150}, "region sa has too little disk space for 1 image"),
        ({"cache_max_bytes": 50}, "storage.cache_max_bytes leaves no room for 2 images"),
    ):
        plan = plan_warming(LAYOUT, room(**limits), images, {})
        assert summarize("sa", PullStatistics(), plan).problems == (problem,)


def test_stores_of_one_region_share_the_images() -> None:
    rooms = {member: StoreRoom(member.name, "sa", cache_max_bytes=150) for member in (SA, SA_2)}
    plan = plan_warming(LAYOUT, rooms, [Image("app", 1, (blob(name),)) for name in "abc"], {})
    assert sorted(copy.member for copy in plan.copies) == [SA, SA_2]
    assert plan.beyond_cache == 1
