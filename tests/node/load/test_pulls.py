"""The queue of pull requests, on virtual time."""

import asyncio
from itertools import groupby
from types import SimpleNamespace

import pytest

from consensus.system import clock, hold
from node.errors import NodeBusy
from node.http.errors import ClientClosedRequest
from node.load.pulls import GRACE_SECONDS, STARTS_PER_ROUND, PullQueue
from node.telemetry import waits
from tests.support.virtual_time import on_virtual_time


def request_of(name, share="a", route="blob"):
    left = asyncio.get_running_loop().create_future()
    caller = SimpleNamespace(name="node")
    return SimpleNamespace(
        name=name, caller=caller, address=name, path=b"/blob", share=share, route=route, disconnected=lambda: left
    )


class Gateway:
    def __init__(self):
        self.queue = PullQueue()
        self.started = []

    async def pull(self, request, seconds=0.0, error=None):
        hold.start_hold()
        async with self.queue.turn(request):
            self.started.append(request.name)
            await asyncio.sleep(seconds)
            if error:
                raise error

    def burst(self, count, seconds=0.0):
        return [asyncio.create_task(self.pull(request_of(f"n{number}"), seconds)) for number in range(count)]


@on_virtual_time
async def test_few_requests_start_in_each_round_and_in_order():
    gateway = Gateway()
    pulls = gateway.burst(100, seconds=10)  # They wait for a link, and must not keep the later ones out.
    totals = []
    for _ in range(40):
        await asyncio.sleep(0)
        totals.append(len(gateway.started))

    assert [total for total, _ in groupby(totals)] == [*range(STARTS_PER_ROUND, 100, STARTS_PER_ROUND), 100]
    assert gateway.started == [f"n{number}" for number in range(100)]
    await asyncio.gather(*pulls)


@pytest.mark.parametrize("other", [{"share": "b"}, {"route": "manifest"}])
@on_virtual_time
async def test_other_share_or_manifest_does_not_wait_behind_a_rollout(other):
    gateway = Gateway()
    await asyncio.gather(*gateway.burst(100), gateway.pull(request_of("other", **other)))
    assert gateway.started.index("other") == STARTS_PER_ROUND + 1


@on_virtual_time
async def test_request_is_refused_after_its_hold_and_its_retry_goes_first(monkeypatch):
    gateway = Gateway()
    await asyncio.sleep(1)
    with monkeypatch.context() as patch:
        patch.setattr(hold, "HOLD_SECONDS", 1e-9)
        results = await asyncio.gather(*gateway.burst(100), return_exceptions=True)
    assert isinstance(results[-1], NodeBusy)

    await asyncio.sleep(1)
    gateway.started.clear()
    newcomers = [gateway.pull(request_of(f"new{number}")) for number in range(50)]
    await asyncio.gather(*newcomers, gateway.pull(request_of("n99")))
    assert gateway.started.index("n99") == STARTS_PER_ROUND


@on_virtual_time
async def test_retry_keeps_its_position_after_a_refusal_by_a_later_queue():
    gateway = Gateway()
    with pytest.raises(NodeBusy):
        await gateway.pull(request_of("retry"), seconds=20, error=NodeBusy())

    gateway.started.clear()
    await asyncio.gather(*gateway.burst(50), gateway.pull(request_of("retry")))
    assert gateway.started.index("retry") == STARTS_PER_ROUND


@on_virtual_time
async def test_request_whose_steps_are_slow_is_refused_before_its_client_gives_up():
    started_at = clock.monotonic()
    with pytest.raises(NodeBusy):
        await Gateway().pull(request_of("slow"), seconds=3600)
    assert clock.monotonic() - started_at == pytest.approx(hold.HOLD_SECONDS + GRACE_SECONDS, abs=0.1)


@on_virtual_time
async def test_request_whose_client_has_left_never_starts():
    gateway = Gateway()
    request = request_of("left")
    pulls = gateway.burst(50)
    abandoned = asyncio.create_task(gateway.pull(request))
    await asyncio.sleep(0)
    request.disconnected().set_result(None)

    with pytest.raises(ClientClosedRequest):
        await abandoned
    await asyncio.gather(*pulls)
    assert len(gateway.started) == 50
    assert not waits.waiters.total()
