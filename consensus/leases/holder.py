"""The holder's side of a read lease.

Each start of the metadata server creates one `LeaseHolder`. It does no I/O. The owner must write the shared lease
status after each call, and before it sends a request returned by `next_request`. What a request states about the node's
leases must already be true for its gateways. `applied` is always the index that a new read transaction would see.
"""

from __future__ import annotations

from consensus.leases import LEASE_SECONDS, NEVER
from consensus.leases.messages import LeaseGrant, LeaseRequest, StableIndex
from consensus.leases.slow_members import LATENCY_BUDGET_SECONDS, CommitHistory, Distance


class LeaseHolder:
    """The lease state of one incarnation of a node. A later incarnation has a higher number.

    The first term passed in must be at least as high as any term that an earlier incarnation of the node saw. A grantor
    may already have counted that incarnation as having dropped all leases from older terms.
    """

    def __init__(
        self,
        node: str,
        incarnation: int,
        *,
        duration: float = LEASE_SECONDS,
        last_confirmed: tuple[float, int] = (NEVER, 0),
    ) -> None:
        """Create a holder without a lease.

        `last_confirmed` is the saved (`last_confirmed_at`, `confirmed_index`).
        """
        self._node = node
        self._incarnation = incarnation
        self._duration = duration
        self._nonce = 0
        # Maps each nonce to (time sent, applied index, whether the request released the lease).
        self._pending_requests: dict[int, tuple[float, int, bool]] = {}
        self._commits = CommitHistory()
        self.term = 0
        self.lease_until = 0.0
        self._applied = 0
        self._stable = self._others_applied = 0  # The highest values received from any grantor.
        # Everything acknowledged before `last_confirmed_at` has an index of at most `confirmed_index`.
        self.last_confirmed_at, self.confirmed_index = last_confirmed
        self.leader_contact_at = NEVER  # The last contact with the leader of this term or a later one.
        self.round_trip = 0.0
        self.distance = Distance()
        self.draining = False  # The node requests no lease, because it is about to stop.
        self.is_eligible = True  # Whether the membership allows this node to hold a lease.
        # The grantor has not confirmed the release yet, so a request should be sent immediately.
        self.is_releasing = False

    def has_lease(self, now: float) -> bool:
        """Return whether the node has an unexpired lease."""
        return now < self.lease_until

    @property
    def stable(self) -> int:
        """The highest index that this node knows to be stable.

        It never decreases. A new grantor may start at a lower value, but values from earlier grantors stay valid. An
        index that this node and all other holders have applied is stable, which saves the round trip of reporting it to
        the grantor first.
        """
        return max(self._stable, min(self._others_applied, self._applied))

    def on_applied(self, applied: int) -> None:
        """Record the node's applied index. The next write of the shared lease status must include it."""
        self._applied = applied

    def on_term(self, term: int) -> None:
        """Move to a later term and drop all older leases, including grants still in flight (rule 7)."""
        if term > self.term:
            self.term = term
            self._drop_lease()

    def release(self) -> None:
        """Release the lease, because the node is draining, distant or lagging, or the grantor requires it (rule 8)."""
        self._drop_lease()
        self.is_releasing = True

    def next_request(self, now: float, applied: int, term: int) -> LeaseRequest:
        """Return the next lease request, which also reports the applied index.

        `term` is the log's current term.
        """
        self.on_term(term)
        may_hold_lease = self.is_eligible and not self.draining
        is_distant = may_hold_lease and self.distance.is_distant
        if self.has_lease(now) and (not may_hold_lease or is_distant or self._is_lagging(now, applied)):
            self.release()
        self._nonce += 1
        while self._pending_requests:
            nonce = next(iter(self._pending_requests))  # The oldest request.
            requested_at, _, _ = self._pending_requests[nonce]
            if now - requested_at < self._duration:
                break
            del self._pending_requests[nonce]

        self._pending_requests[self._nonce] = (now, applied, self.is_releasing)
        wants_lease = may_hold_lease and not (is_distant or self.is_releasing)
        return LeaseRequest(
            self._node,
            self._incarnation,
            self._nonce,
            self.term,
            applied,
            wants_lease,
            self.is_releasing,
            self.round_trip,
            is_distant=is_distant,
        )

    def on_grant(self, now: float, grant: LeaseGrant) -> None:
        """Handle the grantor's reply to a request.

        A reply for another incarnation or an earlier term is ignored. The lease counts from the time at which the
        request was sent (rule 4). Its duration also shows when leadership was last confirmed, or a slightly earlier
        time. That time is recorded instead of the time of the grant, because a partitioned leader keeps granting itself
        the remainder of its lease, which confirms nothing new.
        """
        self.on_term(grant.term)
        if grant.incarnation != self._incarnation or grant.term != self.term:
            return

        self._record_progress(now, grant)
        pending = self._pending_requests.pop(grant.nonce, None)
        if pending is None:
            return

        requested_at, applied, was_release = pending
        if not grant.is_attached:  # Otherwise most of the time was the wait for a heartbeat.
            self.round_trip = min(now - requested_at, self._duration)  # The machine may have been suspended for days.
            self.distance.on_round_trip(now, self.round_trip)
        if was_release:
            self.is_releasing = False

        if grant.lease_seconds is not None:
            self.lease_until = max(self.lease_until, requested_at + grant.lease_seconds)
            self._record_confirmation(requested_at + grant.lease_seconds - self._duration, applied)
        elif grant.must_release:
            self.release()

    def on_stable_index(self, now: float, message: StableIndex) -> None:
        """Handle a published stable index. A message from an earlier term is ignored."""
        self.on_term(message.term)
        if message.term == self.term:
            self._record_progress(now, message)

    def on_read_index(self, now: float, requested_at: float, index: int) -> None:
        """Record that this node has applied a read index that it requested at `requested_at` (rule 3).

        `index` covers everything that was acknowledged before that time.
        """
        self.leader_contact_at = now
        self._record_confirmation(requested_at, index)

    def _drop_lease(self) -> None:
        self.lease_until = 0.0
        self._pending_requests = {}

    def _is_lagging(self, now: float, applied: int) -> bool:
        """Return whether this node lags and should release its lease on its own initiative (rule 8)."""
        return applied < self._commits.commit_at(now - LATENCY_BUDGET_SECONDS)

    def _record_progress(self, now: float, message: LeaseGrant | StableIndex) -> None:
        self.leader_contact_at = now
        self._stable = max(self._stable, message.stable)
        self._others_applied = max(self._others_applied, message.others_applied)
        self._commits.record(now, message.commit)

    def _record_confirmation(self, time: float, applied: int) -> None:
        if time > self.last_confirmed_at:
            self.last_confirmed_at = time
            self.confirmed_index = applied
