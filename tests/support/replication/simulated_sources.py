"""Simulated blob sources for testing the fetch scheduler, in steps of a quarter second of virtual time."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from consensus.model.names import StoreId
from replication.fetch.scheduler import FailureCause, RangeRequest, RangeScheduler
from replication.pieces import Pieces

PIECE = 1000
NEAR, FAR = StoreId("near"), StoreId("far")
STEP = 0.25
LINK_RATE = 125_000


@dataclass
class SimulatedTransfer:
    """A simulated transfer.

    `rates` gives the bytes per second that each source delivers to each request. `failure_of` returns the failure to
    inject for a request, or None.
    """

    scheduler: RangeScheduler
    pieces: Pieces
    rates: dict[StoreId, float]
    failure_of: Callable[[RangeRequest], FailureCause | None] = lambda request: None
    needed_offsets: list[int] = field(default_factory=list)
    now: float = 100.0
    requested: list[tuple[StoreId, int, int]] = field(default_factory=list)
    received: int = 0
    cancelled: list[RangeRequest] = field(default_factory=list)
    peak_requests: int = 0

    def step(self) -> None:
        self.now += STEP
        for request in self.scheduler.requests_to_cancel(self.now):
            stalled = self.scheduler.is_stalled(request, self.now)
            self.cancelled.append(request)
            self.scheduler.on_finished(request, FailureCause.STALLED if stalled else FailureCause.OVERTAKEN, self.now)
        while started := self.scheduler.next(self.needed_offsets, self.now):
            self.requested.append((started.source, started.piece, started.position))
        self.peak_requests = max(self.peak_requests, len(self.scheduler.requests))
        for request in sorted(
            self.scheduler.requests, key=lambda request: (request.started_at, request.piece, request.source)
        ):
            if cause := self.failure_of(request):
                self.scheduler.on_finished(request, cause, self.now)
            else:
                self._deliver(request)

    def _deliver(self, request: RangeRequest) -> None:
        stop = self.pieces.stop(request.piece)
        count = min(self.bytes_this_step(request), stop - request.position)
        if count:
            self.scheduler.on_bytes(request, count, self.now)
            self.received += count
            new_bytes = request.position - self.pieces.received_end(request.piece)
            if new_bytes > 0:
                self.pieces.add(request.piece, new_bytes)
        if request.position == stop:
            self.scheduler.on_finished(request, None, self.now)

    def bytes_this_step(self, request: RangeRequest) -> int:
        """Return the number of bytes that the request receives in this step."""
        return int(self.rates[request.source] * STEP)

    def run(self, seconds: float = 600.0) -> bool:
        """Run the simulation. Return True if the blob is complete, or False if the scheduler gave up."""
        end = self.now + seconds
        while not self.pieces.complete:
            assert self.now < end, "the transfer neither completed nor failed within the time limit"
            self.step()
            if self.scheduler.is_exhausted(self.now):
                return False
        return True


@dataclass
class BurstyTransfer(SimulatedTransfer):
    """Each request receives `burst` bytes immediately, and again every `interval_seconds`."""

    burst: int = 512
    interval_seconds: float = 1.0

    def bytes_this_step(self, request: RangeRequest) -> int:
        return self.burst if (self.now - request.started_at) % self.interval_seconds == 0 else 0


@dataclass
class SharedLinkTransfer(SimulatedTransfer):
    """All requests share a link of LINK_RATE bytes per second.

    The link serves `quantum_bytes` to each request in turn. If that is 0, it is shared evenly in every step.
    """

    quantum_bytes: int = 0
    _current: RangeRequest | None = None
    _quantum_left: int = 0
    _last_step_at: float = 0.0

    def bytes_this_step(self, request: RangeRequest) -> int:
        if not self.quantum_bytes:
            return int(LINK_RATE * STEP / len(self.scheduler.requests))
        if self._last_step_at < self.now and (self._current not in self.scheduler.requests or not self._quantum_left):
            waiting = sorted(
                self.scheduler.requests, key=lambda other: (other.last_byte_at, other.started_at, other.piece)
            )
            self._current, self._quantum_left = waiting[0], self.quantum_bytes
        self._last_step_at = self.now
        if request is not self._current:
            return 0
        count = min(self._quantum_left, int(LINK_RATE * STEP))
        self._quantum_left -= count
        return count


@dataclass
class QueuedLastPieceTransfer(SimulatedTransfer):
    """The request for the last piece receives nothing until all the other requests have finished."""

    def bytes_this_step(self, request: RangeRequest) -> int:
        is_queued = request.piece == self.pieces.count - 1 and len(self.scheduler.requests) > 1
        return 0 if is_queued else super().bytes_this_step(request)


@dataclass
class SlowFirstRequestTransfer(SimulatedTransfer):
    """The first request receives only `slow_rate` bytes per second."""

    slow_rate: int = 400

    def bytes_this_step(self, request: RangeRequest) -> int:
        is_first = request.piece == 0 and request.started_at == 100 + STEP
        return int(self.slow_rate * STEP) if is_first else super().bytes_this_step(request)


def simulate_transfer(
    count: int, rtts: dict[StoreId, float] | None = None, *, spread: bool = True, **rates: float
) -> SimulatedTransfer:
    pieces = Pieces(count * PIECE, PIECE)
    stores = {StoreId(name): rate for name, rate in rates.items()}
    rtt_by_store = rtts or {NEAR: 0.01, FAR: 0.1}
    scheduler = RangeScheduler(pieces, [*stores], rtt_seconds=lambda store: rtt_by_store[store], spread=spread)
    return SimulatedTransfer(scheduler, pieces, stores)
