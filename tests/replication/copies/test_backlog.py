"""Pushes at a fixed rate, on virtual time: a copy takes few requests, and fewer still after a stall."""

import asyncio

import pytest

from consensus.system import clock
from tests.support.replication.simulated_members import AP, US, SimulatedMembers, simulated_gateway
from tests.support.virtual_time import on_virtual_time

RATE = 8  # Pushes a second. With one request for each, that is 80% of what a member can do.


async def push_at_fixed_rate(gateway, seconds, rate=RATE):
    """Return the warning, the stores and the duration of each push."""

    async def timed_push():
        started_at = clock.monotonic()
        return *await gateway.push(), clock.monotonic() - started_at

    pushes = []
    for _ in range(seconds * rate):
        pushes.append(asyncio.create_task(timed_push()))
        await asyncio.sleep(1 / rate)
    return await asyncio.gather(*pushes)


@on_virtual_time
async def test_calm_push_takes_one_request():
    members = SimulatedMembers()
    async with simulated_gateway(members) as gateway:
        pushes = await push_at_fixed_rate(gateway, 5)

    assert all((warning, stores) == ("", {US.store}) for warning, stores, _ in pushes)
    assert [(kind, len(digests)) for kind, digests in members.us.requests] == [("send", 5)] * len(pushes)
    assert members.eu.requests == members.ap.requests == []


@on_virtual_time
async def test_distant_member_gets_a_calm_push_on_two_connections_and_a_backlog_in_fewer_requests():
    members = SimulatedMembers(is_distant=True)
    async with simulated_gateway(members) as gateway:
        await gateway.push()  # This measures the distance.
        members.us.requests.clear()
        await push_at_fixed_rate(gateway, 5, rate=1)
        assert [len(digests) for _, digests in members.us.requests] == [3, 2] * 5

        members.us.requests.clear()
        members.us.stalled_until = clock.monotonic() + 4
        pushes = await push_at_fixed_rate(gateway, 10)

    assert [warning for warning, _, _ in pushes] == [""] * len(pushes)
    assert len(members.us.requests) < len(pushes)


@pytest.mark.parametrize(("fault", "seconds"), [("stalled_until", 4), ("stalled_until", 10), ("frozen_until", 10)])
@on_virtual_time
async def test_backlog_of_a_stall_drains_with_fewer_requests_for_each_copy(fault, seconds):
    members = SimulatedMembers()
    async with simulated_gateway(members) as gateway:
        calm = await push_at_fixed_rate(gateway, 2)
        members.us.requests.clear()
        setattr(members.us, fault, clock.monotonic() + seconds)
        pushes = await push_at_fixed_rate(gateway, 30)

    assert [warning for warning, _, _ in pushes] == [""] * len(pushes)
    assert {store for _, stores, _ in pushes for store in stores} == {US.store} | ({AP.store} if seconds > 5 else set())
    assert [duration for _, _, duration in pushes[-RATE:]] == pytest.approx([calm[-1][2]] * RATE, abs=0.02)

    requests = [(kind, digests) for kind, digests in members.us.requests + members.ap.requests if digests]
    assert {kind for kind, _ in requests} == {"send"}  # A slow send does not become a fetch.
    assert len(requests) < 0.9 * len(pushes)


@on_virtual_time
async def test_manifest_at_another_gateway_waits_for_the_sends_and_asks_for_nothing():
    members = SimulatedMembers()
    async with simulated_gateway(members) as first, simulated_gateway(members) as second:
        blobs = first.new_blobs()
        await asyncio.gather(*map(first.upload, blobs))
        assert await second.put_manifest(blobs) == ("", {US.store})
    assert [kind for kind, _ in members.us.requests] == ["send"]


@on_virtual_time
async def test_manifest_asks_once_for_the_blobs_that_no_gateway_has_just_sent():
    members = SimulatedMembers()
    async with simulated_gateway(members) as gateway:
        uploaded, *mounted = gateway.new_blobs()
        await gateway.upload(uploaded)
        assert await gateway.put_manifest([uploaded, *mounted]) == ("", {US.store})
    assert [(kind, len(digests)) for kind, digests in members.us.requests] == [("send", 1), ("keep", 4)]
