"""Two gateways with one queue, on virtual time. Clients have the patience of containerd."""

import asyncio
from collections import Counter
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace

import pytest

from consensus.system import clock
from consensus.system.hold import HOLD_SECONDS, start_hold
from consensus.system.tasks import in_background
from node.config.schema import LimitsConfig
from node.errors import NodeBusy
from node.http.errors import ClientClosedRequest
from node.load import limit, queue
from node.load.check import BUSY_WAIT_SECONDS
from node.load.gateway import CountedUpload, GatewayQueue
from node.load.ipc import share_queue
from node.runtime.shared_tick import until_shared_tick
from node.telemetry import waits
from tests.support.virtual_time import on_virtual_time
from tests.support.waiting import until

UPLOAD_SECONDS = 0.25  # Of the node's one worker.
LAYERS = 3
CAPACITY = 1 / (UPLOAD_SECONDS * (LAYERS + 1))  # Images per second.


def request_of(token="", repository="a/app", port=0, **fields):
    left = asyncio.get_running_loop().create_future()
    defaults = {"has_body": False, "body_read": False, "bytes_in": 0, "disconnected": lambda: left}
    return SimpleNamespace(
        headers={b"authorization": token.encode()},
        scope={"client": ("192.0.2.1", port)},
        client="192.0.2.1",
        caller=SimpleNamespace(name="ci"),
        share=repository.partition("/")[0],
        repository=repository,
        **defaults | fields,
    )


async def needs_writes():
    return frozenset({"writes"})


@dataclass
class Node:
    """A node that works on one upload at a time."""

    full: set[str] = field(default_factory=set)
    worker: asyncio.Lock = field(default_factory=asyncio.Lock)
    gateways: list[GatewayQueue] = field(default_factory=list)
    working: int = 0
    most_working: int = 0
    hold_seconds: list[float] = field(default_factory=list)

    async def upload(self, token, repository="a/app", port=0):
        for _ in range(5):
            start_hold()
            started_at = clock.monotonic()
            try:
                async with self.gateways[port % 2].new_upload(request_of(token, repository, port), needs_writes):
                    await self._work()
            except NodeBusy:
                self.hold_seconds.append(clock.monotonic() - started_at)
            else:
                return port
        raise NodeBusy

    async def _work(self):
        self.working += 1
        self.most_working = max(self.most_working, self.working)
        async with self.worker:
            await asyncio.sleep(UPLOAD_SECONDS)
        self.working -= 1

    async def push(self, number, repository="a/app", *, has_token=True, delay_seconds=0.0):
        """Send layers and then a config. Return the time of the manifest, or None after a failure."""
        await asyncio.sleep(delay_seconds)
        upload = partial(self.upload, str(number) if has_token else "", repository)
        layers = [asyncio.create_task(upload(number * LAYERS + layer)) for layer in range(LAYERS)]
        ended = [task async for task in asyncio.as_completed(layers)]
        errors = [task.exception() for task in ended]
        if any(errors):
            return None
        await upload(ended[-1].result())  # Go's pool returns the connection that was used last.
        with self.gateways[0].manifest(request_of(str(number) if has_token else "", repository)):
            return clock.monotonic()


@asynccontextmanager
async def two_gateways(connections=1000):
    node = Node()
    first, second = (GatewayQueue(lambda: frozenset(node.full), LimitsConfig(connections=connections)) for _ in "12")
    node.gateways = [first, second]
    subscription = first.own_queue.subscribe(second.on_update)
    with second.connected(partial(first.own_queue.receive, subscription)):
        yield node


@pytest.fixture
def late_loop(monkeypatch):
    monkeypatch.setattr(limit, "MAX_DELAY_SECONDS", -1.0)


@pytest.mark.parametrize("has_token", [True, False])
@on_virtual_time
async def test_burst_finishes_image_after_image(late_loop, has_token):
    async with two_gateways() as node:
        started_at = clock.monotonic()
        pushes = [node.push(number, has_token=has_token, delay_seconds=number / 3) for number in range(36)]
        seconds = [ended_at - started_at for ended_at in await asyncio.gather(*pushes)]

    assert max(seconds) < 1.05 * 36 / CAPACITY
    assert all(ended < (number + 6) / CAPACITY for number, ended in enumerate(seconds))
    assert node.most_working <= 2 * limit.ONE_PUSH + 2
    assert all(18 <= round(seconds, 2) <= HOLD_SECONDS for seconds in node.hold_seconds)
    assert node.hold_seconds


@on_virtual_time
async def test_lasting_overload_wastes_no_work_and_spares_another_project(late_loop, monkeypatch):
    monkeypatch.setattr("consensus.system.hold.HOLD_SECONDS", 1.5)
    async with two_gateways() as node:
        started_at = clock.monotonic()
        busy = [node.push(number, delay_seconds=number / (3 * CAPACITY)) for number in range(60)]
        quiet = [node.push(1000 + number, "b/app", delay_seconds=10 * number) for number in range(2)]
        ends = await asyncio.gather(*busy, *quiet)

    in_time = [ended_at for ended_at in ends if ended_at and ended_at < started_at + 20]
    assert len(in_time) >= 0.9 * 20 * CAPACITY
    assert all(ended_at - started_at < 10 * number + 5 for number, ended_at in enumerate(ends[-2:]))


@on_virtual_time
async def test_slow_uploads_stop_counting(late_loop):
    async with two_gateways() as node:
        with ExitStack() as trickling:
            for number in range(200):
                trickling.enter_context(node.gateways[number % 2].started_upload(request_of(has_body=True), "id"))
            await asyncio.sleep(1)
            started_at = clock.monotonic()
            assert await node.push(0) - started_at == pytest.approx(1 / CAPACITY)


@on_virtual_time
async def test_requests_that_never_wait_cannot_keep_all_new_uploads_waiting(late_loop):
    async def flood(gateway):
        while True:
            with gateway.manifest(request_of()), gateway.manifest(request_of()), gateway.manifest(request_of()):
                await asyncio.sleep(0.05)

    async with two_gateways() as node, in_background(flood(node.gateways[0])), in_background(flood(node.gateways[1])):
        await asyncio.sleep(1)
        async with asyncio.timeout(3 * queue.MAX_PAUSE_SECONDS + 1 / CAPACITY):
            assert await node.push(0, "b/app")


@on_virtual_time
async def test_started_pushes_of_other_projects_do_not_take_every_turn_while_the_limit_is_full(late_loop):
    async def layer_after_layer(project):
        while True:
            await node.upload(project, f"{project}/app")

    async with two_gateways() as node, in_background(layer_after_layer("a")), in_background(layer_after_layer("b")):
        await asyncio.sleep(1)
        node.gateways[0]._running.add(CountedUpload(request_of(), weight=100, age_seconds=-600))
        await asyncio.sleep(1)
        async with asyncio.timeout(3 * queue.MAX_PAUSE_SECONDS):
            await node.upload("quiet", "c/app")


@on_virtual_time
async def test_upload_in_endless_small_chunks_stops_counting():
    async with two_gateways() as node:
        gateway = node.gateways[0]
        counts = []
        for _ in range(8):
            with gateway.started_upload(request_of(), "id") as upload:
                upload.upload_id = "id"
                counts.append(gateway._count_uploads())
                await asyncio.sleep(1.1)
    assert counts == [1, 1, 1, 1, 1, 0, 0, 0]


@on_virtual_time
async def test_stopping_gateway_refuses_its_waiting_uploads_at_once():
    async with two_gateways() as node:
        node.full.add("writes")
        asyncio.get_running_loop().call_later(3, node.gateways[0].stop_holding)
        with pytest.raises(NodeBusy):
            await node.upload("token")
    assert node.hold_seconds == pytest.approx([3, 0, 0, 0, 0])


@on_virtual_time
async def test_full_backlog_holds_uploads_until_it_drains():
    async with two_gateways() as node:
        node.full.add("writes")
        push = asyncio.create_task(node.push(0))
        await asyncio.sleep(10)
        assert (node.most_working, waits.waiters[waits.WaitReason.UPLOAD]) == (0, LAYERS)
        node.full.clear()
        assert await asyncio.wait_for(push, 2)


@on_virtual_time
async def test_client_that_leaves_gives_up_its_turn():
    async with two_gateways() as node:
        node.full.add("writes")
        request = request_of()
        asyncio.get_running_loop().call_later(1, request.disconnected().set_result, None)
        with pytest.raises(ClientClosedRequest):
            async with node.gateways[1].new_upload(request, needs_writes):
                pytest.fail("the upload started")
        await asyncio.sleep(1)
        assert [gateway.has_waiters for gateway in node.gateways] == [False, False]


@on_virtual_time
async def test_waiting_requests_are_bounded_and_leave_room_for_another_share():
    async def refusal_seconds(repository):
        started_at = clock.monotonic()
        with pytest.raises(NodeBusy):
            async with node.gateways[0].new_upload(request_of(repository=repository), needs_writes):
                pass
        return repository, round(clock.monotonic() - started_at)

    async with two_gateways(connections=12) as node:
        node.full.add("writes")
        refusals = await asyncio.gather(*map(refusal_seconds, ["a/app"] * 10 + ["b/app"]))
    assert Counter(refusals) == {("a/app", 20): 6, ("a/app", 0): 4, ("b/app", 20): 1}


@on_virtual_time
async def test_work_is_batched_only_once_an_upload_has_waited_for_long():
    """Otherwise a few clients that push one image after another would wait for each batch, and leave the node idle."""
    async with two_gateways() as node:
        node.full.add("writes")
        upload = asyncio.create_task(node.upload("token"))
        await asyncio.sleep(BUSY_WAIT_SECONDS / 2)
        assert not node.gateways[0].is_busy()
        await asyncio.sleep(BUSY_WAIT_SECONDS)
        assert node.gateways[0].is_busy()
        assert node.gateways[0].is_busy("a/other")
        assert not node.gateways[0].is_busy("b/app")
        node.full.clear()
        await upload
        assert not node.gateways[0].is_busy()


@on_virtual_time
async def test_manifests_of_a_busy_project_are_proposed_together_and_keep_no_upload_waiting(monkeypatch):
    monkeypatch.setattr(clock, "wall_ms", lambda: round(1000 * clock.monotonic()))

    async def propose(repository, delay_seconds):
        await asyncio.sleep(delay_seconds)
        with node.gateways[0].manifest(request_of(repository=repository)) as until_batch:
            await until_batch()
            return round(clock.monotonic() - started_at, 2)

    async with two_gateways() as node:
        node.full.add("writes")
        async with in_background(node.upload("token")):
            await asyncio.sleep(BUSY_WAIT_SECONDS)
            await until_shared_tick()
            started_at = clock.monotonic()
            proposals = asyncio.gather(propose("a/app", 0.1), propose("a/app", 0.4), propose("b/app", 0.2))
            await asyncio.sleep(0.45)
            assert node.gateways[0]._count_uploads() == 0
            assert await proposals == [1.0, 1.0, 0.2]


@on_virtual_time
async def test_requests_that_arrive_one_by_one_are_refused_together():
    async def refused_at(number):
        await asyncio.sleep(number / 10)
        start_hold()
        arrived_at = clock.monotonic()
        with pytest.raises(NodeBusy):
            async with node.gateways[0].new_upload(request_of(str(number)), needs_writes):
                pass
        assert 18 <= round(clock.monotonic() - arrived_at, 2) <= HOLD_SECONDS
        return round(clock.monotonic(), 2)

    async with two_gateways() as node:
        node.full.add("writes")
        assert len(set(await asyncio.gather(*map(refused_at, range(40))))) <= 3


async def test_gateway_shares_the_first_ones_queue_and_keeps_its_requests_without_it(tmp_path):
    full = {"writes"}
    first = GatewayQueue(frozenset, LimitsConfig())
    second = GatewayQueue(lambda: frozenset(full), LimitsConfig())

    async def upload():
        async with second.new_upload(request_of(), needs_writes):
            pass

    async with share_queue(second, tmp_path / "sock", 1):
        async with share_queue(first, tmp_path / "sock", 0):
            held = asyncio.create_task(upload())
            await until(lambda: first.has_waiters)
        await until(lambda: not first.has_waiters)
        assert not held.done()
        full.clear()
        await held
