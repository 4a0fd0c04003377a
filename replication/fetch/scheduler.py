"""Chooses which range of a blob to request next, and from which source.

This module does no I/O. The caller reports events and passes the time.

Each range request covers the rest of one piece. Pieces that a reader is waiting for come first. Requests go to the
nearest source, and spill over to the next nearest once that source has several in flight.

A slow piece gets a second, hedged request, from a different source if there is one, and the first to finish wins. A
source that loses such a race is ranked lower from then on.

After a failure, a source is not used for a short backoff. After two failures with little data in between it is
abandoned, but only once the retry budget has run out. Received bytes postpone both the request's stall deadline and the
transfer's retry deadline, in proportion to their number, so a source that trickles data gains almost no time. A source
that returns an invalid response, sends corrupt data or does not have the blob is not used again. A source that is only
busy is ranked lower too, but is retried for much longer.

A piece is the unit of scheduling, and a part is the unit of verification. If a corrupt part was assembled from several
sources, its piece becomes suspect. A suspect piece is requested from one source at a time until that part passes
verification.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum

from consensus.model.names import StoreId
from consensus.system.backoff import backoff_seconds
from replication.peers.directory import NEAR_SECONDS, PeerBlobNotFound, PeerBusy, PeerError, PeerProtocolError
from replication.pieces import Pieces
from replication.timing import RETRY_SECONDS, STALL_SECONDS, TICK_SECONDS

MAX_REQUESTS = 16  # With fewer, a high-latency link fills more slowly and each lost packet costs more throughput.
NEAR_REQUESTS = 4  # Enough when the nearest source is within NEAR_SECONDS, and uses less memory.
# Extra requests for pieces that a reader is waiting for, or to replace requests that are about to finish. Also the
# number of pieces that can be hedged at once.
URGENT_REQUESTS = 4
REQUESTS_PER_SOURCE = 8  # Requests in flight to one source before the next nearest is used.

MAX_FAILURES = 2
FAILURE_RESET_BYTES = 64 * 1024  # A source's failure count is reset after it delivers this many bytes.
MAX_BUSY_SECONDS = 120.0  # The same for a busy source.

SILENCE_SECONDS = 1.0  # A request that receives nothing for this long is hedged.
WINDOW_SECONDS = 2.0  # The window over which the rate of a request is measured.
SLOW_RATE_FRACTION = 0.25  # A request below this fraction of the average rate is hedged.
# One of the last requests is hedged if it needs longer than this and another source is available.
TAIL_SWITCH_SECONDS = 5.0
# One of the last requests is also hedged, using a free slot, if it is below this fraction of the per-request rate at
# peak throughput.
TAIL_RATE_FRACTION = 0.5
TAIL_MIN_SECONDS = 1.0  # TAIL_RATE_FRACTION applies only to requests that need longer than this to finish.
FIRST_BYTE_SECONDS = 5.0  # A request that has received no byte after this time is cancelled.
STALL_RATE = 1024.0  # The number of bytes that extend a budget by one second.
MAX_QUEUEING_SECONDS = 30.0  # The largest extension of these timeouts for a request that may be queued behind others.


class RateWindow:
    """A throughput measurement over consecutive windows of `seconds`."""

    __slots__ = ("_bytes", "_seconds", "_started_at", "rate")

    def __init__(self, seconds: float, now: float) -> None:
        self.rate: float | None = None  # Bytes per second in the last full window, or None before the first.
        self._seconds = seconds
        self._started_at = now
        self._bytes = 0

    def add(self, count: int, now: float) -> bool:
        """Record `count` received bytes, and return whether the window was closed."""
        self._bytes += count
        return self.close_if_due(now)

    def close_if_due(self, now: float) -> bool:
        """Close the window if its time is up, and return whether it was closed."""
        if now - self._started_at < self._seconds:
            return False
        self.rate = self._bytes / (now - self._started_at)
        self._started_at = now
        self._bytes = 0
        return True

    def recent_rate(self, now: float, min_seconds: float = 0.0) -> float:
        """Return the rate of the last full window, or of the first one so far but over at least `min_seconds`."""
        if self.rate is not None:
            return self.rate
        return self._bytes / max(now - self._started_at, min_seconds) if now > self._started_at else 0.0


class FailureCause(StrEnum):
    """The reason why a range request ended without delivering its range."""

    UNREACHABLE = "unreachable"
    BAD_RESPONSE = "bad_response"
    STALLED = "stalled"
    BUSY = "busy"  # The source was late or refused the request, but it serves others.
    NOT_FOUND = "not_found"
    OVERTAKEN = "overtaken"  # Another request finished the piece first.

    @classmethod
    def of(cls, error: PeerError) -> FailureCause:
        """Return the cause for the error of a request."""
        causes = {PeerBlobNotFound: cls.NOT_FOUND, PeerProtocolError: cls.BAD_RESPONSE, PeerBusy: cls.BUSY}
        return next((cause for kind, cause in causes.items() if isinstance(error, kind)), cls.UNREACHABLE)


@dataclass(eq=False, slots=True)
class RangeRequest:
    """A request to `source` for the rest of `piece`. `position` advances as bytes arrive."""

    piece: int
    source: StoreId
    start: int
    position: int
    started_at: float
    last_byte_at: float
    stall_deadline: float
    # Bytes outstanding on other requests when this one started. Its first byte may be queued behind all of them.
    queued_bytes: int
    # Starts at the first byte, so that time queued behind other requests does not count as slowness.
    window: RateWindow | None = None
    invalidated: bool = False  # If true, any further bytes from this request are ignored.

    def on_bytes(self, count: int, now: float) -> None:
        """Record `count` received bytes, and extend the stall deadline."""
        max_deadline = now + STALL_SECONDS
        is_first = self.position == self.start
        self.stall_deadline = max_deadline if is_first else min(self.stall_deadline + count / STALL_RATE, max_deadline)
        self.position += count
        self.last_byte_at = now
        self.window = self.window or RateWindow(WINDOW_SECONDS, now)
        self.window.add(count, now)

    def rate(self, now: float) -> float | None:
        """Return the bytes per second in the last full window, or None if there has not been one."""
        if self.window is None:
            return None
        self.window.close_if_due(now)
        return self.window.rate


@dataclass(slots=True)
class _SourceState:
    """The results of the requests to one source so far."""

    source: StoreId
    failures: int = 0
    failed_at: float = float("-inf")
    backoff_until: float = float("-inf")
    bytes_since_failure: int = 0
    busy_since: float | None = None  # None unless the last failure was BUSY.
    overtaken: int = 0
    request_count: int = 0
    not_found: bool = False
    bad_response: bool = False
    sent_corrupt_data: bool = False


class RangeScheduler:
    """Schedules the range requests for one blob.

    `pieces` may be replaced while no request is in flight. `rtt_seconds` returns the round-trip time to a source, or
    infinity if it is unknown. If `spread` is false, a single source is used for as long as it delivers. `max_requests`
    may be changed at any time; 0 prevents new requests.
    """

    def __init__(
        self,
        pieces: Pieces,
        sources: Sequence[StoreId],
        *,
        rtt_seconds: Callable[[StoreId], float],
        spread: bool = True,
        max_requests: int = MAX_REQUESTS,
    ) -> None:
        self.max_requests = max_requests
        self.requests: set[RangeRequest] = set()
        self.suspect_pieces: set[int] = set()  # Piece indexes.
        self.pieces = pieces
        self._sources = {source: _SourceState(source) for source in sources}
        self._rtt_seconds = rtt_seconds
        self._spread = spread
        self._retry_deadline: float | None = None  # None until the first byte has arrived.
        self._window: RateWindow | None = None  # Covers all requests, from the first byte onwards.
        self._best_rate = 0.0
        self._search_start = 0  # The piece at which the search for an incomplete piece starts.

    @property
    def has_near_source(self) -> bool:
        """Whether a source is so near that many parallel requests would gain little."""
        return min(map(self._rtt_seconds, self._sources), default=0.0) < NEAR_SECONDS

    @property
    def all_not_found(self) -> bool:
        """Whether every source has reported that it does not have the blob."""
        return bool(self._sources) and all(state.not_found for state in self._sources.values())

    @property
    def all_corrupt(self) -> bool:
        """Whether every source that has the blob has sent corrupt data."""
        states = self._sources.values()
        is_any_corrupt = any(state.sent_corrupt_data for state in states)
        return is_any_corrupt and all(state.sent_corrupt_data or state.not_found for state in states)

    def add_sources(self, sources: Iterable[StoreId]) -> None:
        """Add more sources. Sources that are already known keep their state."""
        for source in sources:
            self._sources.setdefault(source, _SourceState(source))

    def next(self, needed_offsets: Sequence[int], now: float) -> RangeRequest | None:
        """Return the next request to start, or None. Readers wait for `needed_offsets`, the most urgent first."""
        if not self.max_requests:
            return None
        limit = min(self.max_requests, NEAR_REQUESTS if self.has_near_source else MAX_REQUESTS)
        if len(self.requests) >= limit + min(URGENT_REQUESTS, limit):
            return None

        busy = sum(not self.is_finishing(request, now) for request in self.requests)
        urgent = [piece for piece in map(self.pieces.index_at, needed_offsets) if self._needs_request(piece)]
        if urgent and busy < limit + min(URGENT_REQUESTS, self.max_requests - 1):
            return self._start(urgent[0], now)
        if busy < limit:
            for piece in self._in_order(needed_offsets):
                if self._needs_request(piece):
                    return self._start(piece, now)
        return self._hedge(now)

    def pause(self, request: RangeRequest) -> None:
        """Suspend the request's timeouts until `resume`, while it waits for bandwidth for its next slice."""
        request.last_byte_at = request.stall_deadline = math.inf
        request.window = None

    def resume(self, request: RangeRequest, now: float) -> None:
        """Restart the request's timeouts, because it is being sent to the source now."""
        request.started_at = request.last_byte_at = now
        request.stall_deadline = now + FIRST_BYTE_SECONDS

    def excuse(self, seconds: float, now: float) -> None:
        """Extend all timeouts, because this process was late by `seconds` and could not read the responses."""
        for request in self.requests:
            if request.last_byte_at < now:
                request.last_byte_at = min(request.last_byte_at + seconds, now)
            request.stall_deadline += seconds
        if self._retry_deadline is not None:
            self._retry_deadline += seconds

    def on_bytes(self, request: RangeRequest, count: int, now: float) -> None:
        """Record that the request received `count` bytes, even if they duplicate existing data."""
        request.on_bytes(count, now)
        state = self._sources[request.source]
        state.bytes_since_failure += count
        if state.bytes_since_failure >= FAILURE_RESET_BYTES:
            state.failures = 0
            state.busy_since = None

        self._extend_retry_budget(count, now)
        self._window = self._window or RateWindow(WINDOW_SECONDS, now)
        self._window.add(count, now)
        self._rate(now)

    def on_finished(self, request: RangeRequest, cause: FailureCause | None, now: float) -> None:
        """Record the end of a request. `cause` is None if it delivered its whole range."""
        self.requests.discard(request)
        state = self._sources[request.source]
        state.request_count -= 1

        if cause is FailureCause.NOT_FOUND:
            state.not_found = True
        elif cause is FailureCause.BAD_RESPONSE:
            state.bad_response = True
        elif cause is FailureCause.OVERTAKEN:
            state.overtaken += 1
        elif cause and request.started_at >= state.failed_at:
            # Count one failure only, even if it ends several requests.
            state.failures += 1
            state.failed_at = now
            state.backoff_until = now + backoff_seconds(state.failures, RETRY_SECONDS, TICK_SECONDS)
            state.bytes_since_failure = 0
            if cause is not FailureCause.BUSY:
                state.busy_since = None
            elif state.busy_since is None:
                state.busy_since = now

    def ban_source(self, source: StoreId) -> None:
        """Stop using a source that sent corrupt data, and invalidate its requests."""
        state = self._sources[source]
        state.bad_response = True
        state.sent_corrupt_data = True
        for request in self.requests:
            if request.source == source:
                request.invalidated = True

    def invalidate_range(self, start: int, stop: int) -> None:
        """Invalidate the requests that started between two offsets, whose unverified bytes were discarded."""
        for request in self.requests:
            if start <= request.start < stop:
                request.invalidated = True

    def requests_to_cancel(self, now: float) -> list[RangeRequest]:
        """Return the requests that are invalidated, stalled, or for a piece that is already complete."""
        return [
            request
            for request in self.requests
            if request.invalidated or self._is_overtaken(request) or self.is_stalled(request, now)
        ]

    def is_stalled(self, request: RangeRequest, now: float) -> bool:
        """Return whether the request has received so little for so long that it must be cancelled."""
        overdue_seconds = now - request.stall_deadline
        return overdue_seconds > 0 and overdue_seconds > self._queueing_allowance(request, now)

    def is_finishing(self, request: RangeRequest, now: float) -> bool:
        """Return whether the request's remaining bytes are probably in flight, so that another one can start."""
        rtt_seconds = self._rtt_seconds(request.source)
        if self._window is None or rtt_seconds > SILENCE_SECONDS:
            return False
        # The first chunk alone would overestimate the rate.
        request_rate = self._window.recent_rate(now, rtt_seconds) / len(self.requests)
        return self.pieces.stop(request.piece) - request.position <= request_rate * 2 * rtt_seconds

    def is_exhausted(self, now: float) -> bool:
        """Return whether no request is in flight and no usable source remains."""
        return not self.requests and all(self._is_abandoned(state, now) for state in self._sources.values())

    def _is_overtaken(self, request: RangeRequest) -> bool:
        return request.position < self.pieces.stop(request.piece) and self.pieces.is_complete(request.piece)

    def _needs_request(self, piece: int) -> bool:
        return not self.pieces.is_complete(piece) and all(request.piece != piece for request in self.requests)

    def _in_order(self, needed_offsets: Sequence[int]) -> Iterator[int]:
        """Yield every piece index, starting at the first needed or incomplete piece and wrapping around."""
        if needed_offsets:
            self._search_start = self.pieces.index_at(needed_offsets[0])
        while self._search_start < self.pieces.count and self.pieces.is_complete(self._search_start):
            self._search_start += 1
        first = min(self._search_start, self.pieces.count)
        yield from range(first, self.pieces.count)
        yield from range(first)

    def _start(self, piece: int, now: float, *, avoid: StoreId | None = None) -> RangeRequest | None:
        state = self._pick_source(now, avoid)
        if state is None:
            return None

        position = self.pieces.received_end(piece)
        request = RangeRequest(
            piece,
            state.source,
            start=position,
            position=position,
            started_at=now,
            last_byte_at=now,
            stall_deadline=now + FIRST_BYTE_SECONDS,
            queued_bytes=self._outstanding_bytes(),
        )
        state.request_count += 1
        self.requests.add(request)
        return request

    def _pick_source(self, now: float, avoid: StoreId | None) -> _SourceState | None:
        usable = [
            state
            for state in self._sources.values()
            if state.backoff_until <= now and not self._is_abandoned(state, now)
        ]
        others = [state for state in usable if state.source != avoid]

        def rank(state: _SourceState) -> tuple[float, ...]:
            load = state.request_count // REQUESTS_PER_SOURCE if self._spread else 0
            return (state.failures, state.overtaken, load, self._rtt_seconds(state.source))

        return min(others or usable, key=rank, default=None)

    def _is_abandoned(self, state: _SourceState, now: float) -> bool:
        is_busy = state.busy_since is not None and now - state.busy_since < MAX_BUSY_SECONDS
        is_out_of_retries = state.failures >= MAX_FAILURES and not is_busy and not self._has_retry_budget(now)
        return state.not_found or state.bad_response or is_out_of_retries

    def _extend_retry_budget(self, count: int, now: float) -> None:
        """Extend the retry budget for `count` received bytes. The first bytes grant the full budget."""
        max_deadline = now + STALL_SECONDS
        if self._retry_deadline is None:
            self._retry_deadline = max_deadline
        else:
            extended = max(self._retry_deadline, now) + count / STALL_RATE
            self._retry_deadline = min(extended, max_deadline)

    def _has_retry_budget(self, now: float) -> bool:
        return self._retry_deadline is not None and now <= self._retry_deadline

    def _hedge(self, now: float) -> RangeRequest | None:
        """Return a hedged request for the earliest piece whose only request is too slow, or None.

        Only a few pieces are hedged at a time, and only one before any data has arrived. If `spread` is false, nothing
        is hedged: the single source has to be abandoned before another is used.
        """
        if not self._spread:
            return None
        pieces = [request.piece for request in self.requests]
        hedged = len(pieces) - len(set(pieces))
        max_hedged = URGENT_REQUESTS if self._window else 1
        if hedged >= max_hedged:
            return None

        measured = [request.rate(now) for request in self.requests]
        rates = [rate for rate in measured if rate is not None]
        average_rate = sum(rates) / len(rates) if rates else 0.0
        for request in sorted(self.requests, key=lambda request: request.piece):
            if pieces.count(request.piece) > 1 or self.pieces.is_complete(request.piece):
                continue
            if request.piece in self.suspect_pieces:
                if not request.invalidated:
                    request.invalidated = self._is_silent(request, now) and self._has_other_source(request, now)
                continue
            if self._is_slow(request, average_rate, now) or self._is_straggler(request, now):
                return self._start(request.piece, now, avoid=request.source)
        return None

    def _is_slow(self, request: RangeRequest, average_rate: float, now: float) -> bool:
        rate = request.rate(now)
        return self._is_silent(request, now) or (rate is not None and rate < SLOW_RATE_FRACTION * average_rate)

    def _is_silent(self, request: RangeRequest, now: float) -> bool:
        rtt_seconds = min(self._rtt_seconds(request.source), SILENCE_SECONDS)
        allowed_seconds = max(SILENCE_SECONDS, 4 * rtt_seconds) + self._queueing_allowance(request, now)
        return now - request.last_byte_at > allowed_seconds

    def _has_other_source(self, request: RangeRequest, now: float) -> bool:
        return self._pick_source(now, request.source) not in (None, self._sources[request.source])

    def _outstanding_bytes(self) -> int:
        return sum(self.pieces.stop(request.piece) - request.position for request in self.requests)

    def _rate(self, now: float) -> float:
        """Return the recent combined rate of all requests, in bytes per second."""
        if self._window is None:
            return 0.0
        self._window.close_if_due(now)  # Without this, the rate would go stale while no data arrives.
        self._best_rate = max(self._best_rate, self._window.rate or 0.0)
        return self._window.recent_rate(now)

    def _queueing_allowance(self, request: RangeRequest, now: float) -> float:
        """Return the extra time that the request is allowed, because it may be queued behind earlier ones.

        A delay of up to twice the time needed for the outstanding bytes is normal. If almost no data is arriving at
        all, there is no queue that could explain a delay, and the allowance is 0.
        """
        rate = self._rate(now)
        if rate < STALL_RATE or not self._has_retry_budget(now):
            return 0.0

        queued_bytes = self._outstanding_bytes()
        if request.position == request.start:
            queued_bytes = max(queued_bytes, request.queued_bytes)
        return min(2 * queued_bytes / rate, MAX_QUEUEING_SECONDS)

    def _is_straggler(self, request: RangeRequest, now: float) -> bool:
        """Return whether one of the last requests could finish much sooner with a hedged request."""
        rate = request.rate(now)
        remaining_bytes = self.pieces.stop(request.piece) - request.position
        if rate is None:
            return False
        if remaining_bytes > rate * TAIL_SWITCH_SECONDS and self._has_other_source(request, now):
            return True
        is_slow = rate < TAIL_RATE_FRACTION * self._best_rate / MAX_REQUESTS
        has_free_slot = 2 * len(self.requests) <= self.max_requests
        return is_slow and has_free_slot and remaining_bytes > rate * TAIL_MIN_SECONDS
