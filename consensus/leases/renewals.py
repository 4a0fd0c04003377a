"""Decides which lease requests travel with the heartbeats of an idle log, instead of on the lease stream (decision 74).

Such a request is made just before a heartbeat arrives, and leaves with its acknowledgement. The grant comes with the
next heartbeat. Whatever a write waits for uses the stream, and so does the request after one that got no reply
in the way that it was sent.
"""

from __future__ import annotations

from consensus.leases import LEASE_SECONDS, NEVER
from consensus.leases.messages import LeaseGrant, LeaseRequest
from consensus.log.port import IDLE_HEARTBEAT_SECONDS

REQUEST_INTERVAL_SECONDS = LEASE_SECONDS / 6
STREAM_CHECK_SECONDS = 10.0  # The stream is used this often, which tests it and measures the round trip.
BEFORE_HEARTBEAT_SECONDS = 0.03


class RenewalSchedule:
    """The schedule of one holder's requests to another member. It does no I/O.

    `heartbeat_at` is always that of `LogStatus`.
    """

    def __init__(self) -> None:
        self._previous: LeaseRequest | None = None
        self._was_attached = False
        self._granted_nonce = 0
        self._stream_replied_at = NEVER

    def on_grant(self, now: float, grant: LeaseGrant) -> None:
        """Record the grantor's reply."""
        if grant.lease_seconds is not None and grant.is_attached == self._was_attached:
            self._granted_nonce = grant.nonce
        if not grant.is_attached:
            self._stream_replied_at = now

    def use_stream(self) -> None:
        """Send the next request on the stream."""
        self._stream_replied_at = NEVER

    def should_attach(self, now: float, request: LeaseRequest, heartbeat_at: float | None) -> bool:
        """Return whether a request may wait for a heartbeat. Call this once for each request."""
        self._was_attached = self._may_wait(now, request, heartbeat_at)
        self._previous = request
        return self._was_attached

    def _may_wait(self, now: float, request: LeaseRequest, heartbeat_at: float | None) -> bool:
        previous = self._previous
        if previous is None or previous.nonce != self._granted_nonce or not _has_heartbeats(now, heartbeat_at):
            return False

        is_unchanged = (request.term, request.applied) == (previous.term, previous.applied)
        is_near = request.round_trip < IDLE_HEARTBEAT_SECONDS  # Otherwise the grant would miss its heartbeat.
        is_stream_checked = now - self._stream_replied_at < STREAM_CHECK_SECONDS
        return request.wants_lease and is_unchanged and is_near and is_stream_checked

    def next_request_at(self, now: float, heartbeat_at: float | None) -> float:
        """Return when the request after one at `now` is due: just before the heartbeat nearest to the usual time."""
        due_at = now + REQUEST_INTERVAL_SECONDS
        if heartbeat_at is None or not _has_heartbeats(now, heartbeat_at):
            return due_at
        first_at = heartbeat_at - BEFORE_HEARTBEAT_SECONDS
        return first_at + round((due_at - first_at) / IDLE_HEARTBEAT_SECONDS) * IDLE_HEARTBEAT_SECONDS


def _has_heartbeats(now: float, heartbeat_at: float | None) -> bool:
    return heartbeat_at is not None and now - heartbeat_at < REQUEST_INTERVAL_SECONDS
