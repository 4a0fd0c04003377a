"""The client side of the transport: a reconnecting link with a bounded queue and heartbeats.

Each connection attempt has its own channel, queue and generation. Queued messages are not carried over to the next
attempt, because they may already have been delivered and would arrive twice. A new channel also starts without the gRPC
back-off of the previous one.

Heartbeats are sent on the same stream as messages, so a reply shows that all earlier messages got through. On a slow
link, megabytes may be in flight ahead of a heartbeat, so an extra heartbeat follows every HEARTBEAT_BYTES. A link
counts as alive if it can carry that many bytes within DEAD_HEARTBEATS heartbeat intervals.

Every frame wakes several threads of gRPC on both sides (decision 74), so a link sends a heartbeat in each interval only
while there is a reason to doubt it. Otherwise it sends one in CALM_HEARTBEATS intervals, to measure the round trip.
"""

from __future__ import annotations

import logging
import math
import threading
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any

import grpc

from consensus.system import clock
from consensus.system.backoff import Backoff
from consensus.transport.faults import CUT, POLL_SECONDS, LinkDelay, no_delay
from consensus.transport.frames import heartbeat_frame, is_heartbeat
from consensus.transport.handshake import MEMBER_OF_KEY, Handshake, MemberIds, StreamRejected
from consensus.transport.log_throttle import ThrottledLogger

SERVICE = "meridian.Raft"
STREAM = "Stream"
REMOVED_STATUS = grpc.StatusCode.FAILED_PRECONDITION  # The peer has committed the removal of this member.
QUEUE_BYTES = 32 * 1024 * 1024
QUEUE_MESSAGES = 8192
MIN_BACKOFF_SECONDS = 0.05
MAX_BACKOFF_SECONDS = 1.0
DEAD_HEARTBEATS = 4
CALM_HEARTBEATS = 11
SILENT_HEARTBEATS = 0.8  # A shorter silence gives no reason for doubt. It is longer than Raft's idle heartbeat.
# Heartbeat intervals allowed for DNS, TCP, TLS and the handshake, which take four round trips of up to a second.
CONNECT_TIMEOUT_HEARTBEATS = 10

HEARTBEAT_BYTES = 1024 * 1024

_MAX_PINGS_IN_FLIGHT = 1024
_SMOOTHING = 1 / 8  # The round-trip smoothing factor from RFC 6298, section 2.
# A round trip has changed if a sample differs from the estimate by both of these.
_CHANGE_SECONDS = 0.02
_CHANGE_FRACTION = 0.25

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class LinkConfig:
    """The settings of the link to one peer. `open_channel` returns a channel that connects on first use.

    `generations` numbers the streams, and must be shared by successive links to one peer. `on_removed` is called with a
    message if the peer reports that this member has been removed.
    """

    peer: str
    open_channel: Callable[[], grpc.Channel]
    cluster_id: str
    incarnation: int
    heartbeat_seconds: float
    own_ids: Callable[[], MemberIds] = MemberIds
    generations: Iterator[int] = field(default_factory=lambda: count(1))
    on_removed: Callable[[str], None] = lambda _: None
    link_delay: LinkDelay = no_delay


class _Attempt:
    """One connection attempt: its send queue, its heartbeats and, once started, its gRPC call."""

    def __init__(self, started_at: float, delay: Callable[[], float] = lambda: 0.0) -> None:
        self._delay = delay
        self.up = False
        self.timed_out = False
        self.pong_count = 0  # Heartbeat replies received.
        self.awaited_since: float | None = started_at  # Since when a reply has been due, with no other one arriving.
        self.messages_since_ping = 0
        self._replies_due = threading.Semaphore(0)
        self._ready = threading.Condition()
        self._queue: deque[tuple[float, bytes]] = deque()  # (time of queuing, frame)
        self._queued_bytes = 0
        self._ping_due = False
        self._bytes_since_ping = 0
        self._pings_in_flight: deque[tuple[int, float, bool]] = deque(maxlen=_MAX_PINGS_IN_FLIGHT)
        self._ping_count = 0
        self._ended = False
        self._cancel: Callable[[], object] | None = None

    def frames(self) -> Iterator[bytes]:
        """Yield the frames to send until the attempt ends.

        A heartbeat that is due goes ahead of queued messages.
        """
        while True:
            with self._ready:
                while not (self._ended or self._queue or self._needs_ping()):
                    self._ready.wait()
                if self._ended:
                    return
                if (seconds := self._hold_seconds()) > 0:
                    self._ready.wait(min(seconds, POLL_SECONDS))
                    continue
                frame = self._next_frame()
            yield frame

    def _hold_seconds(self) -> float:
        """Return the time for which a drill still holds back the next frame. A finite delay spares heartbeats."""
        delay = self._delay()
        if delay in (0, CUT):
            return delay
        if self._needs_ping():
            return 0.0
        queued_at, _ = self._queue[0]
        return queued_at + delay - clock.monotonic()

    def _needs_ping(self) -> bool:
        return self._ping_due or self._bytes_since_ping >= HEARTBEAT_BYTES

    def _next_frame(self) -> bytes:
        if self._needs_ping():
            self._ping_count += 1
            self._pings_in_flight.append((self._ping_count, clock.monotonic(), self._ping_due))
            self._ping_due = False
            self._bytes_since_ping = 0
            self._await_reply(clock.monotonic())
            self._replies_due.release()
            return heartbeat_frame(self._ping_count)
        _, frame = self._queue.popleft()
        self._queued_bytes -= len(frame)
        self._bytes_since_ping += len(frame)
        return frame

    def put(self, frame: bytes) -> bool:
        with self._ready:
            full = len(self._queue) >= QUEUE_MESSAGES or self._queued_bytes + len(frame) > QUEUE_BYTES
            if self._ended or full:
                return False
            self._queue.append((clock.monotonic(), frame))
            self._queued_bytes += len(frame)
            self.messages_since_ping += 1
            self._ready.notify()
            return True

    def ping(self, awaited_since: float) -> None:
        with self._ready:
            self._ping_due = True
            self.messages_since_ping = 0
            self._await_reply(awaited_since)
            self._ready.notify()

    def _await_reply(self, since: float) -> None:
        if self.awaited_since is None:
            self.awaited_since = since

    def wait_until_reply_is_due(self) -> None:
        """Block until a heartbeat has been sent, or the attempt has ended. Waiting inside gRPC would poll."""
        if not self._ended:
            self._replies_due.acquire()

    def pong(self, frame: bytes, now: float) -> float | None:
        """Record a heartbeat reply and return its round-trip time in seconds.

        Return None for a heartbeat that was triggered by HEARTBEAT_BYTES, because its delay mostly reflects bandwidth.

        Raises:
            StreamRejected: the frame is not a reply to an outstanding heartbeat.
        """
        with self._ready:
            while is_heartbeat(frame) and self._pings_in_flight:
                number, sent_at, is_rtt_sample = self._pings_in_flight.popleft()
                if frame == heartbeat_frame(number):
                    self.awaited_since = now if self._pings_in_flight or self._ping_due else None
                    self.pong_count += 1
                    return now - sent_at if is_rtt_sample else None
        raise StreamRejected.bad_frame("the peer's reply does not match any outstanding heartbeat")

    @property
    def ended(self) -> bool:
        return self._ended

    def set_cancel(self, cancel: Callable[[], object]) -> None:
        with self._ready:
            self._cancel = cancel
            ended = self._ended
        if ended:
            cancel()

    def end(self) -> None:
        with self._ready:
            self._ended = True
            self._queue.clear()
            self._ready.notify_all()
            self._replies_due.release()
            cancel = self._cancel
        if cancel is not None:
            cancel()


class OutboundLink:
    """The outbound link to one peer. Its thread reopens the stream whenever it ends.

    `on_link_change` is called when the link goes up or down, never concurrently. The owner must call `tick` about twice
    per heartbeat interval.
    """

    def __init__(self, config: LinkConfig, on_link_change: Callable[[str, bool], None]) -> None:
        self._config = config
        self._delay = partial(config.link_delay, config.peer)
        self._on_link_change = on_link_change
        self._throttled_log = ThrottledLogger(log)
        self._lock = threading.RLock()  # Reentrant, because `on_link_change` may call `send`.
        self._reported_up = False
        self._logged_code = ""  # The status with which the link last ended, unless it has been up since.
        self._generation = 0
        self._attempt = _Attempt(0.0)
        self._closed = threading.Event()
        self._last_ping_at = 0.0
        self._round_trip: float | None = None
        self._is_round_trip_steady = False
        self._thread = threading.Thread(target=self._run, name=f"raft-link-{config.peer}", daemon=True)

    def start(self) -> None:
        """Start the thread that connects to the peer."""
        self._thread.start()

    def send(self, frame: bytes) -> bool:
        """Queue a frame. Return False, dropping the frame, if the link is down or its queue is full."""
        attempt = self._attempt
        # A heartbeat goes early if it can arrive together with a message, especially on a link that has few of those.
        intervals = CALM_HEARTBEATS - 2 if attempt.messages_since_ping else 2
        self._ping_after(attempt, clock.monotonic(), intervals)
        return attempt.up and attempt.put(frame)

    @property
    def round_trip_seconds(self) -> float | None:
        """The smoothed round-trip time, or None before the first measurement and while the link is down.

        It includes the delay of a drill, from which the heartbeats themselves are spared.
        """
        delay = self._delay()
        if self._round_trip is None or not self._attempt.up or delay == CUT:
            return None
        return self._round_trip + delay

    def tick(self, now: float, peer_silent_seconds: float = math.inf, all_silent_seconds: float = math.inf) -> None:
        """Send a heartbeat if one is due, and end the stream if the peer has stopped replying.

        The silences are the times since the last frame from this peer, and since the last message from any peer.
        """
        attempt = self._attempt
        heartbeat = self._config.heartbeat_seconds
        allowed_heartbeats = DEAD_HEARTBEATS if attempt.up else CONNECT_TIMEOUT_HEARTBEATS
        awaited_since = attempt.awaited_since
        if awaited_since is not None and now - awaited_since > heartbeat * allowed_heartbeats:
            attempt.timed_out = True
            self._mark_down(attempt)
            return

        allowed_silence = SILENT_HEARTBEATS * heartbeat
        is_unanswered = attempt.messages_since_ping > 1 and peer_silent_seconds > allowed_silence
        is_in_doubt = is_unanswered or all_silent_seconds > allowed_silence or not self._is_round_trip_steady
        self._ping_after(attempt, now, 0.9 if is_in_doubt else CALM_HEARTBEATS)

    def _ping_after(self, attempt: _Attempt, now: float, intervals: float) -> None:
        if attempt.up and now - self._last_ping_at >= intervals * self._config.heartbeat_seconds:
            self._last_ping_at = now
            attempt.ping(now - self._config.heartbeat_seconds)  # The interval before it counts as silence.

    def close(self) -> None:
        """Close the stream and signal the thread to stop. Use `join` to wait for it."""
        with self._lock:
            self._closed.set()
            self._attempt.up = False
        self._attempt.end()

    def join(self, seconds: float) -> None:
        """Wait up to `seconds` for the thread to stop."""
        if self._thread.ident is not None:
            self._thread.join(seconds)

    def _run(self) -> None:
        backoff = Backoff(MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
        while not self._closed.is_set():
            if self._delay() == CUT:
                self._closed.wait(POLL_SECONDS)
                continue
            attempt = self._new_attempt()
            try:
                self._run_stream(attempt)
            except StreamRejected as error:
                self._throttled_log.warning("raft_link_refused", str(error), peer=self._config.peer, detail=str(error))
            except grpc.RpcError as error:
                self._log_rpc_error(error, attempt)
            finally:
                self._mark_down(attempt)
            if attempt.pong_count:
                backoff.reset()
            self._closed.wait(backoff.next_delay())

    def _new_attempt(self) -> _Attempt:
        with self._lock:
            self._generation = next(self._config.generations)
            self._attempt = attempt = _Attempt(clock.monotonic(), self._delay)
            if self._closed.is_set():
                attempt.end()
            return attempt

    def _run_stream(self, attempt: _Attempt) -> None:
        handshake = Handshake(self._config.cluster_id, self._config.incarnation, self._generation)
        channel = self._config.open_channel()
        try:
            stream = channel.stream_stream(f"/{SERVICE}/{STREAM}", None, None)
            call: Any = stream(attempt.frames(), metadata=(*handshake.metadata, *self._config.own_ids().metadata))
            attempt.set_cancel(call.cancel)
            call.add_done_callback(lambda _: attempt.end())
            for frame in call:
                if attempt.up:
                    self._record_round_trip(attempt.pong(frame, clock.monotonic()))
                elif frame == heartbeat_frame(0):
                    self._mark_up(attempt)
                else:
                    raise StreamRejected.bad_frame("the peer's first frame is not a handshake acknowledgement")
                attempt.wait_until_reply_is_due()
        finally:
            attempt.end()
            channel.close()

    def _record_round_trip(self, seconds: float | None) -> None:
        previous = self._round_trip
        if seconds is None:
            return
        if previous is None:
            self._round_trip = seconds
            return

        difference = seconds - previous
        self._round_trip = previous + _SMOOTHING * difference
        self._is_round_trip_steady = abs(difference) < max(_CHANGE_SECONDS, _CHANGE_FRACTION * previous)

    def _mark_up(self, attempt: _Attempt) -> None:
        with self._lock:
            if self._closed.is_set() or attempt.ended:
                return
            attempt.awaited_since = self._last_ping_at = clock.monotonic()
            attempt.up = self._reported_up = True
            self._logged_code = ""
            attempt.ping(self._last_ping_at)
            self._on_link_change(self._config.peer, True)

    def _mark_down(self, attempt: _Attempt) -> None:
        """Report the link as down, then end the stream.

        The report comes first because ending depends on other threads.
        """
        with self._lock:
            attempt.up = False
            if self._reported_up and attempt is self._attempt and not self._closed.is_set():
                self._reported_up = False
                self._on_link_change(self._config.peer, False)
        attempt.end()

    def _concerns_another_cluster(self, removal: grpc.RpcError) -> bool:
        """Return whether this node was removed from a cluster that had added it too, but that it has not joined."""
        trailers: Any = removal.trailing_metadata() or ()
        removed_from = dict(trailers).get(MEMBER_OF_KEY)
        own_cluster_id = self._config.own_ids().cluster_id
        return bool(removed_from and own_cluster_id) and removed_from != own_cluster_id

    def _log_rpc_error(self, error: grpc.RpcError, attempt: _Attempt) -> None:
        code = error.code().name if isinstance(error, grpc.Call) else "UNKNOWN"
        detail = (error.details() or "")[:500] if isinstance(error, grpc.Call) else ""
        if code == REMOVED_STATUS.name and not self._concerns_another_cluster(error):
            self._config.on_removed(f"{self._config.peer} reports that {detail}")
        if attempt.timed_out:
            code = "TIMEOUT"
            detail = "the peer did not reply in time"
        is_repeat = code == self._logged_code  # A peer that stays down, such as an edge at night, is logged once.
        self._logged_code = code
        if not self._closed.is_set() and not is_repeat:
            self._throttled_log.warning("raft_link_ended", code, peer=self._config.peer, status=code, detail=detail)
