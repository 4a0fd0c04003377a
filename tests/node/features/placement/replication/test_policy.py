"""Tests for the review of a change to the replication policy: its warnings, its estimates and what it rejects."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from typing import Any

import httpx
import pytest

from consensus.errors import InvalidPolicy
from consensus.model import globs
from consensus.model.policy import (
    MAX_PATTERNS,
    MAX_REGIONS,
    MAX_RULES,
    BandwidthLimit,
    DurabilityRule,
    ReplicationPolicy,
    ReplicationRule,
    ResidencyRule,
)
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn
from node.features.placement.replication import policy_checks
from node.features.placement.replication.policy import review_policy
from node.resources.kinds import Review
from tests.support.consensus.policies import write_policy
from tests.support.gateway.cluster import ClusterNode, InProcessCluster, first_region, two_regions
from tests.support.gateway.node import image
from tests.support.gateway.replication import EMPTY, form_cluster, management_client, push_manifest
from tests.support.http_server import on_uvloop

pytestmark = pytest.mark.e2e

Json = dict[str, Any]


def document(kind: str, name: str = "rule", **spec: Any) -> Json:
    return {"kind": kind, "name": name, "spec": spec}


def residency(pattern: str, *regions: str, name: str = "rule") -> Json:
    return document("ResidencyRule", name, repositories=[pattern], denied_regions=regions)


def allow(pattern: str, *regions: str, name: str = "rule") -> Json:
    return document("ResidencyRule", name, repositories=[pattern], allowed_regions=regions)


def no_region_for(pattern: str) -> str:
    return (
        f"residency rules leave no region for {pattern}, so all pushes and pulls will be refused; "
        "the cluster's regions are eu, us"
    )


REPLICATE_TO_US = document("ReplicationRule", "all", repositories=["**"], regions=["us"])


async def try_apply(node: ClusterNode, *documents: Json, **options: Any) -> httpx.Response:
    async with management_client(node) as client:
        return await client.post("/api/v1/apply", json={"resources": documents, **options})


async def apply(node: ClusterNode, *documents: Json, **options: Any) -> Json:
    response = await try_apply(node, *documents, **options)
    assert response.status_code == 200, response.text
    return dict(response.json())


async def dry_run_warnings(node: ClusterNode, *documents: Json) -> list[str]:
    return list((await apply(node, *documents, dry_run=True))["warnings"])


def policy_of(node: ClusterNode) -> ReplicationPolicy:
    return node.state_reader.read_blocking(ReadTxn.policy).policy


async def push_tags(node: ClusterNode, repository: str, *tags: str) -> None:
    await node.push(EMPTY, repository)
    for tag in tags:
        headers = {"content-type": "application/vnd.oci.image.manifest.v1+json"}
        (
            await node.client.put(f"/v2/{repository}/manifests/{tag}", content=image(), headers=headers)
        ).raise_for_status()


@on_uvloop
async def test_residency_rule_warns_about_images_that_become_unpullable(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        await form_cluster(eu, us, default_copies=2)
        await push_tags(eu, "tools", "v1")
        for name in "abcde":
            await push_tags(eu, f"hr/{name}", "v1", "v2")
        await push_tags(eu, "hr/deleted", "v1")
        digest = (await eu.client.head("/v2/hr/deleted/manifests/v1")).headers["docker-content-digest"]
        (await eu.client.delete(f"/v2/hr/deleted/manifests/{digest}")).raise_for_status()
        in_us = "images become unpullable in us: 10 tags in hr/a, hr/b, hr/c and 2 more"
        everywhere = "images become unpullable in every region: 1 tag in tools"
        assert await dry_run_warnings(eu, residency("unused/**", "us")) == []
        both = residency("hr/**", "us"), residency("tools", "eu", "us", name="tools")
        assert await dry_run_warnings(eu, *both) == [no_region_for("tools"), in_us, everywhere]
        assert policy_of(eu) == ReplicationPolicy()
        assert (await apply(eu, residency("hr/**", "us"), owner="git"))["warnings"] == [in_us]
        # Only a region that is newly denied causes a warning, but the earlier rule counts towards "every region".
        assert await dry_run_warnings(eu, residency("hr/a", "us", name="again")) == []
        assert await dry_run_warnings(eu, residency("hr/a", "eu", name="last")) == [
            no_region_for("hr/a"),
            "images become unpullable in every region: 2 tags in hr/a",
        ]
        assert (await apply(eu, owner="git", prune=True))["warnings"] == []
        assert policy_of(eu) == ReplicationPolicy()


@on_uvloop
async def test_new_residency_pattern_that_ends_in_single_star_causes_warning(cluster: InProcessCluster) -> None:
    async with first_region(cluster) as eu:
        assert await dry_run_warnings(eu, allow("hr/**", "eu"), allow("*/app", "eu", name="apps")) == []
        assert await dry_run_warnings(eu, document("ReplicationRule", mode="prefetch", repositories=["hr/*"])) == []
        assert (await apply(eu, allow("hr/*", "eu"), allow("hr/*", "eu", name="same")))["warnings"] == [
            "residency pattern hr/* does not match nested repositories; use hr/** to include them"
        ]
        assert await dry_run_warnings(eu, allow("other", "eu", name="other")) == []


@on_uvloop
async def test_residency_rules_that_are_probably_mistakes_cause_warnings(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        await form_cluster(eu, us, default_copies=2)
        misspelled = await dry_run_warnings(eu, allow("hr/**", "eu", "uss"))
        assert "ResidencyRule rule denies us; did you mean us instead of uss?" in misspelled
        assert no_region_for("hr/**") in await dry_run_warnings(eu, allow("hr/**", "europe"))

        assert (await apply(eu, allow("hr/**", "eu")))["warnings"] == []
        assert await dry_run_warnings(eu, allow("hr/app", "us", name="other")) == [no_region_for("hr/app")]


@on_uvloop
async def test_only_newly_unsatisfiable_rules_cause_warnings(cluster: InProcessCluster) -> None:
    async with two_regions(cluster) as (eu, us):
        await form_cluster(eu, us, default_copies=2)
        durable = document("DurabilityRule", repositories=["**"], copies=2, wait_on_push=True)
        assert (await apply(eu, REPLICATE_TO_US, durable))["warnings"] == []
        assert (await apply(eu, residency("hr/**", "us")))["warnings"] == [
            "ReplicationRule all has too few regions for some repositories because of residency rules",
            "pushes to hr/** will be rejected: they need copies in 2 regions, but fewer are eligible",
        ]
        (too_many,) = await dry_run_warnings(eu, document("DurabilityRule", repositories=["tools"], copies=3))
        assert "needs 3 stores for its copies, but the cluster has only 2" in too_many
        assert await dry_run_warnings(eu, document("ReplicationRule", repositories=["tools"], regions=["uss"])) == [
            "region uss has no known member, so naming it in a rule has no effect; check its spelling"
        ]


@on_uvloop
async def test_dry_run_estimates_what_each_member_would_fetch(cluster: InProcessCluster) -> None:
    cluster.add("ap").listener.close()
    layer = b"estimated" * 200
    async with two_regions(cluster) as (eu, us):
        await eu.push(layer)
        await us.record_blob(layer, eu.store_id)
        for node in (eu, us):
            await node.push(EMPTY)
            await push_manifest(node, image(layer))
        at_eu, at_ap, at_us = (await apply(eu, REPLICATE_TO_US, dry_run=True))["notes"]
        assert at_eu == "member eu in eu would fetch 0 blobs (0 bytes)"
        assert at_ap.startswith("member ap gave no estimate: ")
        assert at_us == "member us in us would fetch 1 blob (1,800 bytes)"
        assert policy_of(eu) == ReplicationPolicy()
        assert (await apply(eu, REPLICATE_TO_US))["notes"] == []
        assert (await apply(eu, document("ReplicationRule", mode="prefetch", repositories=["**"]), dry_run=True))[
            "notes"
        ] == []


@on_uvloop
async def test_estimate_that_runs_out_of_time_is_a_lower_bound(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.cluster.this_member.PLAN_SECONDS", 0.0)
    async with first_region(cluster) as eu:
        await push_tags(eu, "tools", "v1")
        notes = (await apply(eu, REPLICATE_TO_US, dry_run=True))["notes"]
        assert notes == ["member eu in eu would fetch at least 0 blobs (0 bytes)"]


def largest_policy() -> ReplicationPolicy:
    """Return a policy with the most rules, the longest repository patterns and the most distinct regions.

    The patterns are padded with leading stars, which compile quickly but make every match read the whole name.
    """

    def patterns(prefix: str) -> tuple[str, ...]:
        return tuple(f"{prefix}x{number}*".rjust(255, "*") for number in range(MAX_PATTERNS))

    def regions(prefix: str) -> tuple[str, ...]:
        return tuple(f"{prefix}x{number}".ljust(32, "x") for number in range(MAX_REGIONS))

    names = [f"{number:03}" for number in range(MAX_RULES)]
    return ReplicationPolicy(
        rules=tuple(ReplicationRule(name=n, repositories=patterns(f"a{n}"), regions=regions(f"a{n}")) for n in names),
        residency=tuple(ResidencyRule(repositories=patterns(f"a{n}"), denied_regions=regions(f"b{n}")) for n in names),
        durability=tuple(DurabilityRule(repositories=patterns(f"c{n}"), copies=2, wait_on_push=True) for n in names),
        limits=tuple(
            BandwidthLimit(bytes_per_second=1 << 30, sources=regions(f"d{n}"), targets=regions(f"e{n}")) for n in names
        ),
    )


@pytest.mark.slow
@on_uvloop
async def test_review_of_largest_policy_is_bounded_and_leaves_event_loop_free(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test counts matching steps and the CPU time of the loop's thread, which other processes do not affect."""
    monkeypatch.setattr(policy_checks, "MAX_MATCH_STEPS", 500_000)
    rows: ResourceRows = [(each.kind, each.name, each.spec or b"") for each in write_policy(largest_policy()).writes]
    before = [row for row in rows if row[:2] != ("BandwidthLimit", "rule-000")]
    steps, matches = Counter[bool](), globs._Automaton.matching

    def counting_matches(automaton: globs._Automaton, name: str) -> list[str]:
        steps[asyncio._get_running_loop() is not None] += len(name)
        assert steps.total() <= 4 * policy_checks.MAX_MATCH_STEPS  # Two checks of each of the two policies.
        return matches(automaton, name)

    monkeypatch.setattr(globs._Automaton, "matching", counting_matches)
    async with first_region(cluster) as eu:
        review = Review(before, rows, False, eu.services.this_member, eu.services.cluster, eu.config, {})
        with pytest.raises(InvalidPolicy, match=r"would have \d+ bytes, and the limit is 500000"):
            await review_policy(review)
        monkeypatch.setattr(
            "node.features.placement.replication.policy.MAX_POLICY_BYTES", 1 << 30
        )  # The other bounds remain.
        started = time.thread_time()
        await review_policy(review)
        assert time.thread_time() - started < 1.0
    assert list(steps) == [False], "patterns must be matched in a thread"
    assert len(review.warnings) == 2 * MAX_REGIONS  # The unknown sources and targets of the new limit.
