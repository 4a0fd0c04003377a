"""A project's replication and durability rules neither override the cluster-wide rules nor outrank other projects."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import msgspec
import pytest

from consensus.model.names import RepositoryName
from consensus.model.policy import ReplicationPolicy, build_policy
from consensus.model.projects import split_name
from consensus.model.residency import NONE_DENIED
from consensus.state.read.view import ReadTxn
from node.errors import NodeBusy
from node.registry.durability import gate
from node.registry.policy import push_wait
from replication.copies.messages import PushWait
from replication.placement.backlog import PlannedFetch, plan
from replication.placement.rules import allows_prefetch, cluster_durability_of, copies_of, durability_of, place
from tests.support.access import SecuredNode, secured_node
from tests.support.content import typed_digest
from tests.support.gateway.controllers import in_background
from tests.support.identity.project_resources import in_project, maintainer_of, projects
from tests.support.management import document, problems
from tests.support.waiting import until


def row(kind: str, name: str, **spec: Any) -> tuple[str, str, bytes]:
    project, _ = split_name(name)
    return kind, name, msgspec.json.encode({"repositories": [f"{project}/**" if project else "**"], **spec})


@pytest.fixture
async def node(data_dir: Path) -> AsyncIterator[SecuredNode]:
    async with secured_node(data_dir) as node:
        await node.admin.apply(*projects("team", "other"))
        yield node


def test_rule_gains_no_priority_no_deadline_and_no_denied_region() -> None:
    policy = build_policy(
        [
            row("ReplicationRule", "archive", regions=["us"], priority=-10),
            row("ResidencyRule", "no-sa", denied_regions=["sa"]),
            row("ReplicationRule", "team/own", regions=["us", "ap", "sa"], priority=100, deadline_seconds=1),
        ]
    )
    requirements = place(policy, "team/app", []).requirements
    assert {region: (found.priority, found.deadline_seconds) for region, found in requirements.items()} == {
        "us": (-10, None),
        "ap": (-10, None),
    }


def test_many_repositories_gain_no_larger_share() -> None:
    fetches = [PlannedFetch(typed_digest(b"%d" % at), 10, pushed_ms=9, repository=f"big/{at}") for at in range(20)]
    fetches.append(PlannedFetch(typed_digest(b"small"), 10, pushed_ms=1, repository="small/app"))
    assert fetches[-1] in plan(fetches, (), now_ms=10, limit=2)


@pytest.mark.parametrize(("copies", "seconds", "expected"), [(3, 600, (3, 30)), (2, 1, (3, 30)), (4, 1, (4, 30))])
def test_durability_can_only_gain_copies(copies: int, seconds: int, expected: tuple[int, int]) -> None:
    own = row("DurabilityRule", "team/own", copies=copies, wait_on_push=True, deadline_seconds=seconds)
    policy = build_policy([row("DurabilityRule", "all", copies=3, wait_on_push=True, deadline_seconds=30), own])
    rule = durability_of(policy, "team/app")
    assert rule
    assert (rule.copies, rule.deadline_seconds) == expected
    assert cluster_durability_of(policy, "team/app").copies == 3


@pytest.mark.parametrize(
    ("cluster_wide", "own", "expected"),
    [([], [], 3), ([1], [], 1), ([1, 2], [], 2), ([], [1], 3), ([], [4], 4), ([1], [2], 2), ([4], [2], 4)],
)
def test_only_a_cluster_wide_rule_lowers_the_copies(cluster_wide: list[int], own: list[int], expected: int) -> None:
    rows = [row("DurabilityRule", f"all-{copies}", copies=copies) for copies in cluster_wide]
    rows += [row("DurabilityRule", f"team/own-{copies}", copies=copies) for copies in own]
    policy = build_policy([*rows, row("DurabilityRule", "other/own", copies=9)])
    assert copies_of(policy, "team/app", default_copies=3) == expected
    assert durability_of(policy, "team/app") is None


@pytest.mark.parametrize(("waiting", "background"), [("a", "b"), ("a", "team/b"), ("team/a", "b")])
def test_push_waits_only_for_the_rules_that_ask_for_it(waiting: str, background: str) -> None:
    rows = [row("DurabilityRule", waiting, copies=2, wait_on_push=True), row("DurabilityRule", background, copies=3)]
    policy = build_policy(rows)
    rule = durability_of(policy, "team/app")
    assert rule
    assert rule.copies == 2
    assert copies_of(policy, "team/app", default_copies=1) == 3


def test_prefetch_rule_requires_nothing_and_covers_only_its_project_and_regions() -> None:
    policy = build_policy(
        [
            row("ReplicationRule", "archive", regions=["eu"], priority=-10),
            row("ReplicationRule", "all/own", mode="prefetch"),
            row("ReplicationRule", "some/own", mode="prefetch", regions=["us"]),
        ]
    )
    for project, expected in {"all": ["us", "ap", "sa"], "some": ["us"], "other": []}.items():
        repository = f"{project}/app"
        assert [region for region in ("us", "ap", "sa") if allows_prefetch(policy, repository, region)] == expected
        assert list(place(policy, repository, []).requirements) == ["eu"]
    assert not policy.for_project("other").prefetch


def test_thousand_projects_fit_in_a_policy() -> None:
    rows = [row("ReplicationRule", f"p{number}/own", regions=["us"]) for number in range(1000)]
    rows += [row("DurabilityRule", f"p{number}/own", copies=2, wait_on_push=True) for number in range(1000)]
    policy = msgspec.json.decode(msgspec.json.encode(build_policy(rows)), type=ReplicationPolicy)
    assert place(policy, "p999/app", []).requirements["us"].rules == ("p999/own",)
    assert durability_of(policy, "p999/app")
    assert not durability_of(policy, "p1000/app")


async def test_review_for_a_maintainer_describes_only_the_project(node: SecuredNode) -> None:
    await node.admin.apply(document("ReplicationRule", "hidden", {"repositories": ["hidden/**"], "regions": ["eu"]}))
    lead = await maintainer_of(node, "team")
    rule = in_project("team", "ReplicationRule", regions=["eu"], priority=100)
    result = (await node.call(lead, "POST", "/apply", resources=[rule], dry_run=True)).json()
    (warning,) = result["warnings"]
    assert "priority, deadline and slo have no effect" in warning
    assert not result["notes"]

    rules = [in_project("team", "ReplicationRule", name, regions=["eu"], tags=["t" * 255] * 32) for name in "ab"]
    assert (
        "rules of team would have"
        in problems(await node.call(lead, "POST", "/apply", resources=rules))["resources[0].spec"]
    )


async def test_change_in_another_project_does_not_make_a_push_wait_again(node: SecuredNode) -> None:
    def read(txn: ReadTxn) -> PushWait | None:
        return push_wait(txn, RepositoryName("team/app"))

    await node.admin.apply(in_project("team", "DurabilityRule", copies=2, wait_on_push=True))
    before = await node.services.read(read)
    assert before
    await node.admin.apply(
        in_project("other", "DurabilityRule", copies=2, wait_on_push=True),
        in_project("other", "ReplicationRule", regions=["eu"]),
    )
    assert await node.services.read(read) == before


@pytest.mark.usefixtures("short_hold")
async def test_own_durability_rule_cannot_fill_the_waiting_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gate, "MAX_WAITING", 2)
    monkeypatch.setattr("consensus.system.fair_queue.BORROWING_FACTOR", 1)
    monkeypatch.setattr(gate.DurabilityGate, "_find_blobs", lambda *_: asyncio.Event().wait())
    waiter = gate.DurabilityGate(Mock(), Mock(), Mock())
    wait = PushWait(2, 30, is_required=True, is_project_rule=True, denied=NONE_DENIED)

    def push(repository: str, address: str) -> Awaitable[object]:
        return waiter.ensure_copies(RepositoryName(repository), Mock(client=address, content=b"{}"), Mock(), wait, ())

    async with in_background(cast(Awaitable[None], push("team/app", "192.0.2.1"))):
        await until(lambda: waiter._pushes.used == 1)
        with pytest.raises(NodeBusy):
            await push("team/web", "192.0.2.2")
        async with in_background(cast(Awaitable[None], push("other/app", "192.0.2.3"))):
            await until(lambda: waiter._pushes.used == 2)
