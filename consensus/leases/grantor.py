"""The grantor, which grants read leases and computes the stable index.

It runs on the leader and does no I/O. A lease cannot outlast the waiting period of a later grantor, for the following
reason. Let D be the lease duration, LEASE_SECONDS. Let c be the start of the round that confirmed leadership, and let
g, slightly later, be the time at which a lease is granted on that confirmation. The lease is valid for D - (g - c),
counted from when it was requested, which is before g. It therefore ends at most D after c, or D / 0.99 on a clock that
is 1% slow.

The next grantor only has to wait for D plus the drift margins, counted from any time that is not before c. Its own
election is such a time, because a member that acknowledged that round voted for it afterwards. On Raft, the votes
usually establish an earlier one (`LeaderProof.predecessors_silent_since`).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from consensus.leases import LEASE_SECONDS, drift_margin
from consensus.leases.messages import LeaseGrant, LeaseRequest
from consensus.leases.slow_members import DISTANT_REASON, LATENCY_BUDGET_SECONDS, CommitHistory, Penalty
from consensus.transport.connectivity import Connectivity

# If an expiry is noticed later than this, the grantor itself was paused, so the holder is not penalized.
_EXPIRY_PENALTY_WINDOW_SECONDS = 1.0
# The grantor ticks at least once for each of its own lease requests. A longer gap means that it was paused and could
# not receive requests.
_PAUSE_THRESHOLD_SECONDS = 0.75
# How long the stable index waits for a node that is catching up. A node sends two requests in this time.
_CATCH_UP_SECONDS = 1.0
_ACTIVE_SECONDS = 2.0  # A node that has sent no request for longer than this may be down.
_FAR_BEHIND_DURATIONS = 1.5  # A leader that lags by this many lease durations hands over even to an overloaded voter.
_MAX_PENDING_PROOFS = 256
HAND_OVER_AFTER_SECONDS = 10.0  # How long a voter must be clearly better connected than the leader.


class LeaderProofView(Protocol):
    """The fields of `consensus.log.port.LeaderProof` that the grantor needs."""

    @property
    def term(self) -> int:
        """The term of the confirmed leadership."""

    @property
    def term_start_index(self) -> int:
        """The index of the leader's first entry in its term.

        Leases of earlier terms depend only on earlier entries.
        """

    @property
    def confirmed_at(self) -> float:
        """The start time of the confirming round, on this node's clock."""

    @property
    def commit(self) -> int:
        """The highest index known to be committed.

        It covers everything that was committed when the round started.
        """


@dataclass(frozen=True, slots=True)
class Roster:
    """The nodes that may hold leases, as recorded in the log.

    `mod_index` is the index of the entry that last changed the roster. `since` is the time, in seconds, at which this
    process first saw this version. It is never earlier than the start of the process.
    """

    names: frozenset[str]
    mod_index: int
    since: float


@dataclass(frozen=True, slots=True)
class MemberLeaseStatus:
    """The grantor's view of one node, for status output.

    Times are on the grantor's clock, and 0 means never. `delays_writes` is true if writes wait for the node for longer
    than its round-trip time explains. `reason` explains why the node has no lease.
    """

    node: str
    in_roster: bool
    incarnation: int
    applied: int
    requested_at: float
    lease_until: float
    suspended_until: float
    delays_writes: bool
    reason: str


@dataclass(slots=True)
class _MemberState:
    """The grantor's state for one incarnation of a node.

    It exists only once the node has sent a request in this term.
    """

    incarnation: int
    nonce: int = 0
    can_lead: bool = False  # Whether the node is fit to lead, and requests a lease or is only too distant for one.
    connectivity: Connectivity | None = None
    better_since: float = math.inf  # Every request since then has shown clearly better links than the grantor's.
    is_overloaded: bool = False
    applied: int = 0
    requested_at: float = 0.0
    round_trip: float = 0.0
    lease_until: float = 0.0  # The stable index waits for this node until then.
    required_index: int = 0  # The index that the node must apply before it gets a lease.
    reason: str = ""


class _Confirmation(NamedTuple):
    confirmed_at: float
    commit: int


class Grantor:
    """The grantor of one term.

    Create a new instance for each term, and never a second one for the same term. The grantor's own node is treated
    like any other member. It requests a lease, which therefore ends at c + D (see the module docstring).
    """

    def __init__(
        self,
        local_name: str,
        term: int,
        now: float,
        *,
        duration: float = LEASE_SECONDS,
        predecessors_silent_since: float | None = None,
    ) -> None:
        """Create the grantor of `term`. `now` may be any time after this node won the election.

        The wait for old leases counts from `predecessors_silent_since` (see `LeaderProof`), or else from `now`.
        """
        # Called when writes stop waiting for a node's lease, or with "" for the leases of earlier terms.
        self.on_expired: Callable[[str], None] = lambda _: None
        self.term = term
        self._local_name = local_name
        self._waiting_since = now if predecessors_silent_since is None else predecessors_silent_since
        self._duration = duration
        self._margin = drift_margin(duration)
        self._leader_proof: LeaderProofView | None = None
        # Confirmations whose commit index is not yet applied on this node, at most _MAX_PENDING_PROOFS.
        self._pending_proofs: deque[_Confirmation] = deque()
        # The latest confirmation whose commit index is applied on this node.
        self._applied_proof: _Confirmation | None = None
        self._applied = 0
        self._roster: Roster | None = None
        self._members: dict[str, _MemberState] = {}
        self._penalties: dict[str, Penalty] = {}
        self._commits = CommitHistory()
        self._stable: int | None = None
        self._max_published = 0  # The highest index that any node may treat as stable.
        self._last_tick_at = self._running_since = now

    # Inputs

    def on_leader_proof(self, now: float, leader_proof: LeaderProofView) -> None:
        """Record the current leadership confirmation. Call this at the start of every tick.

        It may be a newer confirmation, the same one with a higher commit index, or unchanged.
        """
        if now - self._last_tick_at > _PAUSE_THRESHOLD_SECONDS:
            self._running_since = now
        self._last_tick_at = now

        previous = self._leader_proof
        is_older = previous is not None and leader_proof.confirmed_at < previous.confirmed_at
        if leader_proof.term != self.term or is_older:
            return

        is_newer = previous is None or leader_proof.confirmed_at > previous.confirmed_at
        # If the queue is full, keep waiting for the older confirmations.
        if is_newer and len(self._pending_proofs) < _MAX_PENDING_PROOFS:
            self._pending_proofs.append(_Confirmation(leader_proof.confirmed_at, leader_proof.commit))

        self._leader_proof = leader_proof
        self._commits.record(now, leader_proof.commit)
        self._advance_applied_proof()

    def on_applied(self, now: float, applied: int, roster: Roster) -> None:
        """Record this node's applied index, and the roster as of that index."""
        self._applied = applied
        self._roster = roster
        self._advance_applied_proof()
        if local_member := self._members.get(self._local_name):
            local_member.applied = max(local_member.applied, applied)

    def on_request(self, now: float, request: LeaseRequest) -> LeaseGrant:
        """Handle a lease request and return the reply: a lease, or the reason for denying it."""
        self._expire_leases(now)
        lease_seconds = None
        reason = self._ignore_reason(request)
        must_release = False
        if not reason:
            member = self._record_request(now, request)
            reason = self._denial_reason(now, request, member)
            if not reason:
                lease_seconds = self._grant_lease(now, request, member)
                reason = "not caught up" if lease_seconds is None else ""
            member.reason = reason
            must_release = member.lease_until > now and self._is_suspended(now, request.node)

        stable_index = self.stable_index(now) or 0
        commit = self._leader_proof.commit if self._leader_proof else 0
        others_applied = self.others_applied(now, request.node)
        return LeaseGrant(
            self.term,
            request.incarnation,
            request.nonce,
            lease_seconds,
            stable_index,
            commit,
            reason,
            must_release,
            others_applied,
        )

    # Queries

    def stable_index(self, now: float) -> int | None:
        """Return the highest index that may be published as stable, or None while none may.

        It never decreases.
        """
        self._expire_leases(now)
        if self._stable is not None or not self.is_waiting_for_old_leases(now):
            if self._stable is None:
                self.on_expired("")
            self._stable = max(self._stable or 0, self._min_applied(now))
        return self._stable

    def others_applied(self, now: float, node: str) -> int:
        """Return the highest index that all holders except `node` have applied.

        The result is 0 while nothing may be published. `node` may treat the lower of this index and its own applied
        index as stable, without another round trip. A returned value stays valid when more nodes get leases later.
        """
        if (stable_index := self.stable_index(now)) is None:
            return 0
        index = max(stable_index, self._min_applied(now, excluding=self._members.get(node)))
        self._max_published = max(self._max_published, index)
        return index

    def is_waiting_for_old_leases(self, now: float) -> bool:
        """Return whether a lease from an earlier term may still be held (rule 7).

        None can be held for longer than D plus two drift margins after the last confirmation of an earlier leader. The
        wait ends earlier if every node in the roster has sent a request in this term and the roster has been unchanged
        for that same period. The second condition is needed because a removed node may keep its lease for that long.
        """
        if self._leader_proof is None:
            return True
        if now >= self._waiting_since + self._wait_seconds:
            return False
        return not (self._is_roster_settled(now) and self._have_all_requested())

    def successor(self, now: float, excluded: Container[str] = ()) -> str | None:
        """Return the node that should take over leadership, or None (rule 8). `excluded` names those that may not.

        If this node lags so far that all leases will soon expire, the result is the nearest voter that keeps up. An
        overloaded voter would probably lag too once it leads, so it is chosen only after a longer time. Otherwise the
        result is a voter that keeps up and has been clearly better connected for HAND_OVER_AFTER_SECONDS.
        """
        is_lagging = self._applied < self._commits.commit_at(now - self._duration / 2)
        is_far_behind = self._applied < self._commits.commit_at(now - _FAR_BEHIND_DURATIONS * self._duration)
        candidates = []
        for node, member in self._members.items():
            is_faster = is_far_behind or (is_lagging and not member.is_overloaded)
            is_better_connected = member.requested_at >= member.better_since + HAND_OVER_AFTER_SECONDS
            is_wanted = (is_faster or is_better_connected) and node not in excluded
            if is_wanted and self._is_successor_candidate(now, node, member):
                candidates.append((member.round_trip, node))
        return min(candidates)[1] if candidates else None

    def next_event(self, now: float) -> float:
        """Return the next time at which an expiry may raise the stable index, or infinity."""
        times = [member.lease_until for member in self._members.values() if member.lease_until > now]
        if self._stable is None:
            since = [self._waiting_since, *([self._roster.since] if self._roster else [])]
            times += [start + self._wait_seconds for start in since if start + self._wait_seconds > now]
        return min(times, default=float("inf"))

    def member_statuses(self, now: float) -> list[MemberLeaseStatus]:
        """Return the status of every node that is in the roster or has sent a request, sorted by name."""
        self._expire_leases(now)
        roster_names = self._roster.names if self._roster else frozenset()
        return [
            self._member_status(now, name, name in roster_names) for name in sorted(roster_names | self._members.keys())
        ]

    # The lease rules

    def _ignore_reason(self, request: LeaseRequest) -> str:
        """Return the reason for ignoring a request, or an empty string if it is valid (rules 5 and 7)."""
        if request.term != self.term:
            return "the request is from another term"
        known = self._members.get(request.node)
        if known is not None and (request.incarnation, request.nonce) <= (known.incarnation, known.nonce):
            return "superseded by a newer request"
        return ""

    def _record_request(self, now: float, request: LeaseRequest) -> _MemberState:
        """Update the state of the requesting node and return it.

        A new incarnation has no lease, and counts as having applied nothing until it reports otherwise (rule 5). A
        lease holder is penalized if it is slow, was stalled until now, or releases its lease because it is behind (rule
        8).
        """
        member = self._members.get(request.node)
        if member is None or member.incarnation != request.incarnation:
            member = self._members[request.node] = _MemberState(request.incarnation)
        was_stalled = self._is_stalled(now, member)
        self._compare_links(now, request, member)
        member.nonce = request.nonce
        member.requested_at = now
        member.round_trip = request.round_trip
        member.can_lead = request.is_fit_to_lead and (request.wants_lease or request.is_distant)
        member.applied = max(member.applied, request.applied)
        member.is_overloaded = request.is_overloaded
        local_member = self._members.get(self._local_name, member)  # An overloaded grantor makes others look slow.
        self._penalty(request.node).on_load(now, is_overloaded=member.is_overloaded or local_member.is_overloaded)

        if member.lease_until > now:
            releases_late = request.releases_lease and self._is_blocking(now, member)
            if was_stalled or self._is_slow(now, request) or releases_late:
                self._penalty(request.node).penalize(now)
            if request.releases_lease:
                member.lease_until = 0.0
        return member

    def _compare_links(self, now: float, request: LeaseRequest, member: _MemberState) -> None:
        """Record since when the node has been clearly better connected than this one. A gap starts the count again."""
        links = member.connectivity = request.connectivity
        own_links = self._members.get(self._local_name, member).connectivity
        was_active = now < member.requested_at + _ACTIVE_SECONDS
        is_better = was_active and links and own_links and links.is_clearly_better(own_links)
        member.better_since = min(member.better_since, now) if is_better else math.inf

    def _denial_reason(self, now: float, request: LeaseRequest, member: _MemberState) -> str:
        """Return the reason for denying a lease, or an empty string if one may be granted.

        The decision uses the applied index in this request (rule 4).
        """
        if not request.wants_lease:
            return DISTANT_REASON if request.is_distant else "no lease requested"
        if self._applied_proof is None or self._lease_seconds(now, request) <= 0:
            return self._unconfirmed_reason(now)
        if not self._is_eligible(request.node):
            return "not eligible"
        if self._is_suspended(now, request.node):
            until = self._penalty(request.node).suspended_until
            advice = ": it must release its lease" if member.lease_until > now else ""
            return f"slow, suspended for {until - now:.0f} s{advice}"

        assert self._leader_proof is not None
        is_behind = self._is_behind(request.applied, self._leader_proof.term_start_index)
        return "not caught up" if is_behind or self._is_slow(now, request) else ""

    def _grant_lease(self, now: float, request: LeaseRequest, member: _MemberState) -> float | None:
        """Count the node as a holder and return its lease duration (rule 4).

        Return None if the node must catch up first. From now on, the stable index does not advance beyond this node's
        applied index. The node gets its lease once it has applied everything that may already have been published as
        stable. A node that is always slightly behind therefore gets a lease with its next request, whatever the write
        load.
        """
        lease_seconds = self._lease_seconds(now, request)
        if member.lease_until <= now:
            member.required_index = self._highest_published()
        is_behind = self._is_behind(request.applied, member.required_index)
        until = now + _CATCH_UP_SECONDS if is_behind else self._lease_deadline(now, lease_seconds)
        member.lease_until = max(member.lease_until, until)
        return None if is_behind else lease_seconds

    def _unconfirmed_reason(self, now: float) -> str:
        """Return the reason why no usable leadership confirmation exists."""
        if self._leader_proof is not None and now < self._leader_proof.confirmed_at + self._duration:
            return "the leader has not applied the committed entries"
        return "leadership is not confirmed"

    def _lease_seconds(self, now: float, request: LeaseRequest) -> float:
        """Return the duration of a lease granted now: D minus the age of the confirmation (rule 4)."""
        assert self._applied_proof is not None
        return self._duration - (now - self._applied_proof.confirmed_at)

    def _lease_deadline(self, now: float, lease_seconds: float) -> float:
        """Return when the grantor considers a lease expired, allowing for clock drift (rule 4)."""
        return now + lease_seconds + self._margin

    def _highest_published(self) -> int:
        """Return the highest index that any node may already treat as stable."""
        return max(self._max_published, self._stable or 0)

    def _is_behind(self, applied: int, needed: int) -> bool:
        """Return whether a node lacks entries that clients may have seen before it became a holder (rule 4).

        For this term, those are the entries up to the published stable index. For earlier terms, they all precede the
        first entry of this term.
        """
        return applied < needed

    def _is_eligible(self, node: str) -> bool:
        """Return whether the node is in a confirmed roster, so the next grantor waits for it (rule 7)."""
        return self._roster is not None and node in self._roster.names and self._is_roster_confirmed()

    def _is_roster_confirmed(self) -> bool:
        """Return whether the current roster was already committed when leadership was confirmed.

        If so, no later grantor can miss it. Otherwise the roster change might follow the first entry of a later leader
        that this node does not know about yet.
        """
        return (
            self._roster is not None
            and self._applied_proof is not None
            and self._roster.mod_index <= self._applied_proof.commit
        )

    def _min_applied(self, now: float, excluding: _MemberState | None = None) -> int:
        """Return the holders' lowest applied index, capped at the confirmed commit index (rule 6).

        An overloaded grantor counts even without a lease. It has the most work of all members, and cannot grant leases
        while it lags, so writes that did not wait for it would keep every member without a lease (rule 8).
        """
        awaited = list(self._holders(now))
        local_member = self._members.get(self._local_name)
        if local_member is not None and local_member.is_overloaded:
            awaited.append(local_member)

        applied_indexes = [member.applied for member in awaited if member is not excluding]
        return min([self._confirmed_commit(), *applied_indexes])

    def _is_roster_settled(self, now: float) -> bool:
        """Return whether the roster accounts for every possible lease holder (rule 7).

        It must include all additions by earlier leaders, and the leases of removed nodes must have expired.
        """
        roster = self._roster
        leader_proof = self._leader_proof
        if roster is None or leader_proof is None or self._applied < leader_proof.term_start_index:
            return False
        return now >= roster.since + self._wait_seconds

    def _have_all_requested(self) -> bool:
        """Return whether every node in the roster has sent a request in this term (rule 7).

        Such a node holds no lease from an earlier term.
        """
        return self._roster is not None and self._roster.names <= self._members.keys()

    def _confirmed_commit(self) -> int:
        """Return the commit index of the latest leadership confirmation (rule 6).

        It precedes the first entry of any later leader, so that leader's leases cover it.
        """
        assert self._leader_proof is not None
        return self._leader_proof.commit

    def _holders(self, now: float) -> Iterator[_MemberState]:
        """Return the members with an unexpired lease.

        An expired lease does not hold back the stable index (rule 6).
        """
        return (member for member in self._members.values() if member.lease_until > now)

    def _is_slow(self, now: float, request: LeaseRequest) -> bool:
        """Return whether the node had exceeded its allowed lag when it sent this request (rule 8)."""
        return request.applied < self._commits.commit_at(now - request.round_trip - LATENCY_BUDGET_SECONDS)

    def _is_stalled(self, now: float, member: _MemberState) -> bool:
        """Return whether the node has stalled, even if it has caught up since (rule 8).

        This allows twice the lag of `_is_slow`, because a packet may have been lost. It returns False if the grantor
        itself was paused during that time.
        """
        due = now - member.round_trip - 2 * LATENCY_BUDGET_SECONDS
        return self._running_since <= due and member.applied < self._commits.commit_at(due)

    def _is_successor_candidate(self, now: float, node: str, member: _MemberState) -> bool:
        """Return whether another node is active, can lead, keeps up and is not suspended (rule 8)."""
        is_active = node != self._local_name and member.can_lead and now < member.requested_at + _ACTIVE_SECONDS
        return is_active and not self._is_blocking(now, member) and not self._is_suspended(now, node)

    def _is_suspended(self, now: float, node: str) -> bool:
        """Return whether the node is currently suspended from holding a lease (rule 8)."""
        return node in self._penalties and self._penalties[node].is_suspended(now)

    # Helpers

    @property
    def _wait_seconds(self) -> float:
        """The time after which every lease from an earlier grantor has expired, on any clock."""
        return self._duration + 2 * self._margin

    def _advance_applied_proof(self) -> None:
        """Select the latest leadership confirmation whose commit index is applied on this node.

        Leases are bounded by that confirmation, because the roster at that index is known. A node that was removed from
        the roster therefore holds a lease for at most D after the removal was committed.
        """
        while self._pending_proofs and self._pending_proofs[0].commit <= self._applied:
            self._applied_proof = self._pending_proofs.popleft()

    def _expire_leases(self, now: float) -> None:
        """Clear expired leases, and penalize each node that delayed writes until its lease expired (rule 8)."""
        for node, member in self._members.items():
            if 0 < member.lease_until <= now:
                if self._is_blocking(now, member) and now - member.lease_until < _EXPIRY_PENALTY_WINDOW_SECONDS:
                    self._penalty(node).penalize(now)
                member.lease_until = 0.0
                member.reason = "lease expired without renewal"
                self.on_expired(node)

    def _is_blocking(self, now: float, member: _MemberState) -> bool:
        """Return whether the node lacks entries that a healthy node would have reported by now (rule 8).

        This allows half the lag that a node allows itself (`LeaseHolder._is_lagging`). The grantor therefore always
        recognizes a node that releases its lease for being slow.
        """
        return member.applied < self._commits.commit_at(now - member.round_trip - LATENCY_BUDGET_SECONDS / 2)

    def _penalty(self, node: str) -> Penalty:
        return self._penalties.setdefault(node, Penalty())

    def _member_status(self, now: float, name: str, in_roster: bool) -> MemberLeaseStatus:
        member = self._members.get(name) or _MemberState(0)
        has_lease = member.lease_until > now and member.applied >= member.required_index
        return MemberLeaseStatus(
            node=name,
            in_roster=in_roster,
            incarnation=member.incarnation,
            applied=member.applied,
            requested_at=member.requested_at,
            lease_until=member.lease_until if has_lease else 0.0,
            suspended_until=self._penalty(name).suspended_until if self._is_suspended(now, name) else 0.0,
            delays_writes=member.lease_until > now and self._is_blocking(now, member),
            reason=member.reason,
        )
