"""One gateway's part of the queue of uploads: it holds its requests, counts its uploads, and reports both."""

from __future__ import annotations

import asyncio
import itertools
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from cachetools import FIFOCache

from consensus.model.projects import project_of
from consensus.system import clock
from consensus.system.hold import Hold, current_hold
from consensus.system.turns import may_take_more
from node.config.schema import LimitsConfig
from node.errors import NodeBusy
from node.http.request import Request
from node.load.check import BUSY_WAIT_SECONDS
from node.load.held import HeldRequest, wake
from node.load.limit import ONE_PUSH
from node.load.messages import Arrived, Event, Left, ManifestArrived, PlaceKey, Progressed, Report, Update
from node.load.queue import UploadQueue
from node.runtime.fair_share import PerClientUsage
from node.runtime.shared_tick import until_shared_tick
from node.telemetry.waits import WaitReason, longest_wait_seconds

TICK_SECONDS = 0.1  # The interval of the measurements, while the gateway has uploads or waiting requests.
CALM_REPORT_TICKS = 5  # While no upload waits on the node, reports are this far apart.
DELAY_WEIGHT = 0.3  # Of the latest sample in the moving average.
# An upload stops counting once its client has sent less than this in each tick for a while. A late event loop also
# delays the client's next request, whose connection and TLS handshake take many rounds of it.
MIN_BYTES_PER_TICK = 128 * 1024
MIN_SLOW_SECONDS = 0.15
SLOW_ROUNDS = 30
MAX_COUNTED_SECONDS = 5.0  # For each upload. Huge layers and endless chunks must not keep other pushes waiting.
MAX_REMEMBERED_UPLOADS = 20_000
MANIFEST_WEIGHT = 3  # A manifest, with its copies and its log entries, counts as this many uploads.
TURN = "meridian.turn"  # The key of a `Turn` in the ASGI scope of a request that waited before it had a task.
NO_TURN = "this region is busy with other pushes. Retry: the upload keeps its place in the queue."

SendReport = Callable[[Report], None]


@dataclass(eq=False, slots=True)
class CountedUpload:
    """An upload with its running request, if it has one. Set `upload_id` if the client will send another request."""

    request: Request | None
    upload_id: str = ""
    weight: int = 1
    has_waited: bool = False
    bytes_seen: int = 0
    age_seconds: float = 0.0
    slow_seconds: float = 0.0
    counts: bool = True  # Against the limit.

    def measure(self, elapsed_seconds: float, delay_seconds: float) -> None:
        """Find out whether the upload has waited for its client since the last tick."""
        request = self.request
        is_slow = True
        if request:
            is_receiving = request.has_body and not request.body_read
            is_slow = is_receiving and request.bytes_in - self.bytes_seen < MIN_BYTES_PER_TICK
            self.bytes_seen = request.bytes_in

        self.slow_seconds = self.slow_seconds + elapsed_seconds if is_slow else 0.0
        is_excused = self.counts and self.slow_seconds < MIN_SLOW_SECONDS + SLOW_ROUNDS * delay_seconds
        self.age_seconds += TICK_SECONDS  # An upload that is slow because the node is late must keep counting.
        self.counts = (is_excused or not is_slow) and self.age_seconds < MAX_COUNTED_SECONDS


@dataclass(slots=True)
class Turn:
    """An upload's wait for its turn. The turn has come if `upload.has_waited` is set."""

    upload: CountedUpload
    hold: Hold
    arrived_at: float


class _Waiter(NamedTuple):
    arrival: Arrived
    turn: Turn
    held: HeldRequest


class GatewayQueue:
    """Holds new uploads until the queue gives them a turn. Use it from one event loop.

    It uses `own_queue`, except while it is connected to that of another gateway (`node.load.ipc`). `full_backlogs`
    returns the names of the gateway's backlogs that are full.
    """

    def __init__(self, full_backlogs: Callable[[], frozenset[str]], limits: LimitsConfig) -> None:
        self.own_queue = UploadQueue()
        self._full_backlogs = full_backlogs
        self._max_waiting = limits.connections * 3 // 4  # The rest is left for pulls.
        self._numbers = itertools.count()
        self._held: dict[int, _Waiter] = {}
        self._held_by_share = PerClientUsage()
        self._held_by_project = PerClientUsage()
        self._running: set[CountedUpload] = set()
        self._between_requests: dict[str, CountedUpload] = {}  # By upload ID, while they count.
        self._open_uploads = FIFOCache[str, CountedUpload](MAX_REMEMBERED_UPLOADS)  # Those too, and older ones.
        self._is_stopping = False
        self._events: list[Event] = []
        self._turns_received = 0
        self._has_node_waiters = False
        self._delay_seconds = 0.0
        self._ticks = 0
        self._is_ticking = False
        self._is_report_due = False
        self._subscription = self.own_queue.subscribe(self.on_update)
        self._send: SendReport = partial(self.own_queue.receive, self._subscription)

    @contextmanager
    def connected(self, send: SendReport) -> Iterator[None]:
        """Use another gateway's queue during the block. The caller passes its updates to `on_update`."""
        self.own_queue.unsubscribe(self._subscription)
        self._switch_to(send)
        try:
            yield
        finally:
            self._subscription = self.own_queue.subscribe(self.on_update)
            self._switch_to(partial(self.own_queue.receive, self._subscription))

    def on_update(self, update: Update) -> None:
        """Start the uploads whose turn has come."""
        self._turns_received += len(update.turns)
        self._has_node_waiters = update.has_waiters
        for number in update.turns:
            if waiter := self._held.pop(number, None):
                waiter.turn.upload.has_waited = True
                self._running.add(waiter.turn.upload)
                waiter.held.end()
        if self._events or update.turns or update.has_waiters:
            self._keep_ticking()

    @asynccontextmanager
    async def new_upload(
        self, request: Request, backlogs: Callable[[], Awaitable[frozenset[str]]]
    ) -> AsyncIterator[CountedUpload]:
        """Wait for the turn of a new upload, and count it. `backlogs` returns the names of those that it adds to.

        Raises:
            NodeBusy: the turn did not come within the request's hold, or too many requests are waiting.
            ClientClosedRequest: the client disconnected while it waited.
        """
        earlier_turn: Turn | None = request.scope.get(TURN)
        upload = earlier_turn.upload if earlier_turn else CountedUpload(request)
        try:
            if earlier_turn:
                upload.request = request
            elif self._may_start_at_once():
                self._running.add(upload)
                self._add_event(Progressed(_place_of(request), _connection_of(request)))
            else:
                await self._wait_for_turn(upload, request, await backlogs())
            yield upload
        finally:
            self.end_request(upload, request)

    def hold(
        self,
        turn: Turn,
        request: Request,
        disconnect: asyncio.Future[None],
        backlogs: frozenset[str],
        on_end: Callable[[], None],
    ) -> HeldRequest:
        """Queue a new upload. `on_end` is called when its turn comes, its hold ends or its client disconnects.

        After a turn, the caller must call `end_request`.

        Raises:
            NodeBusy: too many requests are waiting, or the gateway is stopping.
        """
        if self._is_stopping:
            raise NodeBusy("this node is busy and is stopping. Retry, or use another region.")
        place = _place_of(request)
        if not may_take_more(self._held_by_share.get(place.share), len(self._held), self._max_waiting):
            raise NodeBusy("this region is busy, and too many uploads are already waiting. Retry shortly.")

        arrival = Arrived(next(self._numbers), place, _connection_of(request), backlogs)
        end_wait = partial(self._end_wait, arrival, on_end)
        held = HeldRequest(disconnect, WaitReason.UPLOAD, turn.hold.remaining(), end_wait)
        self._held[arrival.number] = _Waiter(arrival, turn, held)
        self._held_by_share.add(place.share)
        self._held_by_project.add(project_of(place.repository))
        self._add_event(arrival)
        if not self._has_node_waiters:
            self._report_soon()
        return held

    def stop_holding(self) -> None:
        """Refuse the waiting uploads, and further ones that would wait. A gateway that stops could not finish them."""
        self._is_stopping = True
        for waiter in list(self._held.values()):
            waiter.held.end()

    @contextmanager
    def started_upload(self, request: Request, upload_id: str) -> Iterator[CountedUpload]:
        """Count an upload during a further request, which never waits."""
        self._between_requests.pop(upload_id, None)
        earlier = self._open_uploads.pop(upload_id, None)
        age_seconds = earlier.age_seconds if earlier else 0.0
        upload = CountedUpload(request, age_seconds=age_seconds, counts=age_seconds < MAX_COUNTED_SECONDS)
        self._running.add(upload)
        self._keep_ticking()
        try:
            yield upload
        finally:
            self.end_request(upload, request)

    def is_busy(self, repository: str = "") -> bool:
        """Return whether uploads wait for so long that delaying work, to do it in batches, shortens their wait.

        The work of a repository is not delayed if its project has no upload waiting.
        """
        if repository and not self._held_by_project.get(project_of(repository)):
            return False
        return bool(self._held) and longest_wait_seconds(WaitReason.UPLOAD) >= BUSY_WAIT_SECONDS

    @contextmanager
    def manifest(self, request: Request) -> Iterator[Callable[[], Awaitable[None]]]:
        """End the place of a push, and count its manifest for a moment, like an upload that waits for its client.

        Await the yielded function before the manifest is proposed. On a busy node, it waits for other log entries.
        """
        counted = CountedUpload(None, weight=MANIFEST_WEIGHT)
        self._running.add(counted)
        self._add_event(ManifestArrived(_place_of(request)))
        try:
            yield partial(self._until_batch, counted, request.repository)
        finally:
            self._running.remove(counted)
            self._report_soon()

    async def _until_batch(self, manifest: CountedUpload, repository: str) -> None:
        if self.is_busy(repository):
            manifest.weight = 0  # Otherwise a node would start only a few pushes in each tick.
            self._report_soon()
            await until_shared_tick()

    @property
    def has_waiters(self) -> bool:
        """Whether an upload waits on this node, so that a new one must wait too."""
        return self._has_node_waiters or bool(self._held)

    def _may_start_at_once(self) -> bool:
        """A calm gateway starts one push without asking the queue."""
        return not self.has_waiters and self._count_uploads() < ONE_PUSH and not self._full_backlogs()

    async def _wait_for_turn(self, upload: CountedUpload, request: Request, backlogs: frozenset[str]) -> None:
        wake_up = asyncio.get_running_loop().create_future()
        turn = Turn(upload, current_hold(), clock.monotonic())
        held = self.hold(turn, request, request.disconnected(), backlogs, partial(wake, wake_up))
        await held.until(wake_up)
        if not upload.has_waited:
            raise NodeBusy(NO_TURN)

    def _end_wait(self, arrival: Arrived, on_end: Callable[[], None]) -> None:
        self._held_by_share.subtract(arrival.place.share)
        self._held_by_project.subtract(project_of(arrival.place.repository))
        if self._held.pop(arrival.number, None):
            self._add_event(Left(arrival.number))
        on_end()

    def end_request(self, upload: CountedUpload, request: Request) -> None:
        """Stop counting an upload whose request has ended, unless the client will send another. Idempotent."""
        if upload not in self._running:
            return
        self._running.remove(upload)
        if upload.upload_id:
            upload.request = None
            self._open_uploads[upload.upload_id] = upload
            if upload.age_seconds < MAX_COUNTED_SECONDS:
                self._between_requests[upload.upload_id] = upload
        else:
            self._add_event(Progressed(_place_of(request), _connection_of(request)))
            self._report_soon()

    def _count_uploads(self) -> int:
        return len(self._between_requests) + sum(upload.weight for upload in self._running if upload.counts)

    def _switch_to(self, send: SendReport) -> None:
        self._send = send
        self._turns_received = 0
        self._has_node_waiters = False
        self._events = [waiter.arrival for waiter in self._held.values()]
        if self._held or self._running:
            self._keep_ticking()

    def _add_event(self, event: Event) -> None:
        self._events.append(event)
        self._keep_ticking()

    def _report_soon(self) -> None:
        """Report in the next round of the event loop if that may start an upload, and otherwise with a tick."""
        if self.has_waiters and not self._is_report_due:
            self._is_report_due = True
            asyncio.get_running_loop().call_soon(self._report, context=Context())

    def _keep_ticking(self) -> None:
        if not self._is_ticking:
            self._is_ticking = True
            self._schedule_tick(asyncio.get_running_loop())

    def _schedule_tick(self, loop: asyncio.AbstractEventLoop) -> None:
        loop.call_later(TICK_SECONDS, self._tick, loop, loop.time() + TICK_SECONDS, context=Context())

    def _tick(self, loop: asyncio.AbstractEventLoop, due_at: float) -> None:
        delay_seconds = loop.time() - due_at
        self._delay_seconds += DELAY_WEIGHT * (delay_seconds - self._delay_seconds)
        for upload in (*self._running, *self._between_requests.values()):
            upload.measure(TICK_SECONDS + delay_seconds, self._delay_seconds)
        self._between_requests = {key: upload for key, upload in self._between_requests.items() if upload.counts}

        self._ticks += 1
        self._is_ticking = bool(self._held or self._running or self._between_requests or self._full_backlogs())
        if self._is_ticking:
            self._schedule_tick(loop)
        if self.has_waiters or not self._is_ticking or self._ticks % CALM_REPORT_TICKS == 0:
            self._report()

    def _report(self) -> None:
        self._is_report_due = False
        events = self._events
        self._events = []
        uploads = self._count_uploads()
        self._send(Report(events, uploads, self._turns_received, self._delay_seconds, self._full_backlogs()))


def _place_of(request: Request) -> PlaceKey:
    """Each push gets a token of its own, which tells the jobs of a CI matrix apart even behind one address."""
    credentials = request.headers.get(b"authorization", b"") + request.headers.get(b"user-agent", b"")
    client = f"{request.client} {request.caller.name} {zlib.crc32(credentials)}"
    return PlaceKey(request.share, request.repository, client)


def _connection_of(request: Request) -> int:
    peer = request.scope.get("client")
    return peer[1] if peer else 0
