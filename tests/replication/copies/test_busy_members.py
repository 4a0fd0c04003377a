"""A push waits for a member that is busy with other copies, and replaces one that is silent."""

import asyncio
from contextlib import suppress

import pytest

from consensus.system import clock
from consensus.system.hold import HOLD_SECONDS
from consensus.system.tasks import in_background
from replication.copies.messages import KeepRequest
from replication.copies.waiting_push import TargetsBusy
from replication.peers.directory import PeerError
from tests.support.replication.simulated_members import AP, US, SimulatedMembers, simulated_gateway
from tests.support.virtual_time import on_virtual_time


async def confirm_other_pushes(gateway):
    while True:
        await gateway.put_manifest(gateway.new_blobs(1, 1000))
        await asyncio.sleep(1)


def late_layer(members, gateway, seconds, size_bytes=1000):
    (layer,) = gateway.new_blobs(1, size_bytes)
    members.us.ready_at[str(layer.digest)] = clock.monotonic() + seconds
    return [layer]


@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize("seconds", [8, 16])
@on_virtual_time
async def test_push_waits_for_a_member_that_confirms_other_blobs(is_silent, seconds):
    members = SimulatedMembers()
    members.us.hides_waits = is_silent
    async with simulated_gateway(members) as gateway, in_background(confirm_other_pushes(gateway)):
        assert await gateway.put_manifest(late_layer(members, gateway, seconds)) == ("", {US.store})
    assert not members.ap.requests


@on_virtual_time
async def test_large_upload_goes_to_the_next_member_if_the_first_takes_batches_but_cannot_fetch():
    members = SimulatedMembers()
    members.us.fetch_failure = "ReplicatorUnavailable"
    async with simulated_gateway(members) as gateway:
        assert await gateway.push() == ("", {US.store})
        (layer,) = gateway.new_blobs(1, 2_000_000)
        await gateway.upload(layer)
        await asyncio.sleep(1)
        assert members.ap.stored == {str(layer.digest)}
        assert await gateway.put_manifest([layer]) == ("", {AP.store})


@pytest.mark.parametrize("fault", ["frozen_until", "stalled_until"])
@on_virtual_time
async def test_member_that_confirms_nothing_is_replaced(fault):
    members = SimulatedMembers()
    started_at = clock.monotonic()
    setattr(members.us, fault, started_at + 1000)
    async with simulated_gateway(members) as gateway:
        assert await gateway.put_manifest(gateway.new_blobs(1)) == ("", {AP.store})
    assert clock.monotonic() - started_at < 3


@on_virtual_time
async def test_load_refuses_a_manifest_as_a_last_resort_and_only_a_slow_link_costs_the_second_copy():
    members = SimulatedMembers()
    async with simulated_gateway(members) as gateway, in_background(confirm_other_pushes(gateway)):
        started_at = clock.monotonic()
        with pytest.raises(TargetsBusy):
            await gateway.put_manifest(late_layer(members, gateway, 1000))
        assert clock.monotonic() - started_at == pytest.approx(HOLD_SECONDS, abs=0.1)

        warning, _ = await gateway.put_manifest(late_layer(members, gateway, 1000, size_bytes=1_000_000))
        assert "not copied within 15 s" in warning


@pytest.mark.parametrize(("outage_seconds", "is_unreachable"), [(4, False), (1000, True)])
@on_virtual_time
async def test_one_failed_request_does_not_make_a_member_unreachable(outage_seconds, is_unreachable):
    members = SimulatedMembers()
    members.us.frozen_until = clock.monotonic() + outage_seconds
    async with simulated_gateway(members) as gateway:
        target = gateway.targets.of(US)
        with suppress(PeerError):
            await anext(target.keep(KeepRequest((), "none")))
        assert not target.is_unreachable
        await asyncio.sleep(6)
        assert target.is_unreachable == is_unreachable
