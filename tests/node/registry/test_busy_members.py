"""A push waits for a member that is busy with other copies, and replaces one that is silent."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from consensus.model.names import RepositoryName
from consensus.model.residency import NONE_DENIED
from consensus.system import clock
from consensus.system.hold import HOLD_SECONDS, start_hold
from consensus.system.tasks import in_background
from node.cluster.client import UnreachableMember
from node.errors import NodeBusy
from node.registry.durability import targets
from node.registry.durability.waiting_push import PushedBlob, WaitingPush
from node.registry.policy import DEFAULT_WAIT_SECONDS, PushWait
from node.schemas.replication import KeepRequest, KeepResponse
from replication.placement.planner import ClusterMember, Layout
from tests.support.content import numbered_digest
from tests.support.virtual_time import on_virtual_time

MEMBERS = tuple(ClusterMember(name, name, f"store-{name}", reachable=True) for name in ("eu", "us", "ap"))
EU, US, _ = MEMBERS
LAYER = numbered_digest(1)
OTHER_PUSH = KeepRequest(((str(numbered_digest(2)), 1000),), "demand")


@pytest.fixture
def cluster(monkeypatch):
    """The gateway of eu. `us` confirms LAYER from `ready_at` on. Until then, it is silent if `is_silent` is set."""
    state = SimpleNamespace(ready_at=0.0, is_silent=False, asked=set())

    async def request_copies(_, member, request):
        if request.blobs and request is not OTHER_PUSH:
            state.asked.add(member.name)
        if member == US and request is not OTHER_PUSH and clock.monotonic() < state.ready_at:
            await asyncio.sleep(5 if state.is_silent else request.wait_seconds)
            if state.is_silent:
                return UnreachableMember("us", "us", "no response within 5 s")
            return KeepResponse("us", "us", US.store)
        return KeepResponse(member.name, member.region, member.store, tuple(digest for digest, _ in request.blobs))

    monkeypatch.setattr(targets, "request_copies", request_copies)
    this_member = Mock(member="eu", region="eu", store_id=EU.store, read_blocking=lambda _: MEMBERS)
    state.client = Mock(this_member=this_member)
    state.targets = targets.PushTargets(state.client)
    state.targets.layout = AsyncMock(return_value=Layout(MEMBERS))
    state.targets.ranked = lambda *_: state.members
    state.members = MEMBERS
    return state


async def confirm_other_pushes(cluster):
    while True:
        await cluster.targets.poll(US, OTHER_PUSH)
        await asyncio.sleep(1)


async def push(cluster, size_bytes=1000):
    start_hold()
    wait = PushWait(2, DEFAULT_WAIT_SECONDS, False, False, NONE_DENIED)
    blobs = {LAYER: PushedBlob(size_bytes, frozenset([EU.store]))}
    try:
        return await WaitingPush(cluster.client, cluster.targets, RepositoryName("a"), wait, blobs).try_second_copy()
    finally:
        await cluster.targets.close()


@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize("seconds", [8, 16])
@on_virtual_time
async def test_push_waits_for_a_member_that_confirms_other_blobs(cluster, is_silent, seconds):
    cluster.ready_at = clock.monotonic() + min(seconds, 14 if is_silent else seconds)
    cluster.is_silent = is_silent
    async with in_background(confirm_other_pushes(cluster)):
        copies = await push(cluster)
    assert (copies.warning, copies.unrecorded, cluster.asked) == ("", ((LAYER, US.store),), {"us"})


@on_virtual_time
async def test_member_that_confirms_nothing_is_replaced(cluster):
    cluster.ready_at = clock.monotonic() + 1000
    cluster.is_silent = True
    started_at = clock.monotonic()
    copies = await push(cluster)
    assert (copies.warning, copies.unrecorded) == ("", ((LAYER, "store-ap"),))
    assert clock.monotonic() - started_at < 3


@on_virtual_time
async def test_load_refuses_a_manifest_as_a_last_resort_and_only_a_slow_link_costs_the_second_copy(cluster):
    cluster.ready_at = clock.monotonic() + 1000
    async with in_background(confirm_other_pushes(cluster)):
        started_at = clock.monotonic()
        with pytest.raises(NodeBusy):
            await push(cluster)
        assert clock.monotonic() - started_at == pytest.approx(HOLD_SECONDS, abs=0.1)

        copies = await push(cluster, size_bytes=1_000_000)
        assert "not copied within 15 s" in copies.warning


@pytest.mark.parametrize(("outage_seconds", "unreachable"), [(0, set()), (1000, {"us"})])
@on_virtual_time
async def test_one_failed_request_does_not_make_a_member_unreachable(cluster, outage_seconds, unreachable):
    cluster.ready_at = clock.monotonic() + outage_seconds
    cluster.is_silent = True
    cluster.targets.report_failure("us")
    assert not cluster.targets._unreachable
    await asyncio.sleep(6)
    assert cluster.targets._unreachable == unreachable
    await cluster.targets.close()
