"""Tracks which regions have stored the blobs of a push, and chooses the members to request copies from.

This module does no I/O. The caller reports events and passes the time.

A blob reaches its quorum when stores in enough regions have confirmed it directly. A member's confirmations are
discarded if it fails. At the end, every member that counts must have responded recently, because a region can be lost
while other regions are still fetching.

Members that already have a blob according to the metadata are tried first, and then the others by rank. If a member
makes no progress, fails or responds late, another member is tried in parallel. The first member is retried after a
backoff, since it may have all the blobs by then.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from consensus.model.names import Digest
from consensus.system.backoff import backoff_seconds
from replication.timing import LATE_SECONDS, RECHECK_SECONDS

MAX_BACKOFF_SECONDS = 4.0
UNRESPONSIVE_REASON = "the member stored the blobs but has stopped responding"


@dataclass(frozen=True, slots=True)
class QuorumCandidate:
    """A member that could store copies.

    Members with the same `region` count as one copy. A caller that counts stores puts the store there.
    The lowest rank is tried first. Members that are known to be unreachable are tried last.
    """

    member: str
    region: str
    rank: tuple[float, ...] = ()
    is_unreachable: bool = False


@dataclass(frozen=True, slots=True)
class MissingCopies:
    """The blobs below their quorum that one member is missing, and the reason, if known."""

    member: str
    region: str
    missing: tuple[Digest, ...]
    reason: str


@dataclass(slots=True)
class _MemberState:
    candidate: QuorumCandidate
    recorded: set[Digest]  # Blobs that the member has according to the metadata.
    requested: set[Digest] = field(default_factory=set)  # Requested, with no response yet.
    unconfirmed: set[Digest] = field(default_factory=set)  # Requested earlier, but not confirmed.
    stored: set[Digest] = field(default_factory=set)
    responded_at: float = float("-inf")
    late_at: float = float("inf")  # The member is late if it has not responded by this time.
    excluded: bool = False
    failures: int = 0
    unresponsive_since: float | None = None
    backoff_until: float = float("-inf")
    reason: str = ""

    @property
    def is_deprioritized(self) -> bool:
        """Whether other members should be tried first."""
        return self.failures > 0 or self.candidate.is_unreachable

    def is_lost(self, now: float) -> bool:
        """Return whether the member is excluded, or has been unresponsive for too long."""
        is_unresponsive = self.unresponsive_since is not None and now - self.unresponsive_since >= LATE_SECONDS
        return self.excluded or is_unresponsive


class WriteQuorum:
    """The write quorum of one push, whose blobs must be stored in `copies` regions.

    `blobs` maps each blob to the members that have it according to the metadata. A member that does not respond within
    `response_seconds` is late.
    """

    def __init__(
        self, copies: int, blobs: Mapping[Digest, Collection[str]], *, response_seconds: float = float("inf")
    ) -> None:
        self._copies = copies
        self._response_seconds = response_seconds
        self._locations = blobs
        # The regions that have confirmed each blob that is still below its quorum.
        self._pending: dict[Digest, set[str]] = {digest: set() for digest in blobs}
        self._members: dict[str, _MemberState] = {}

    def is_complete(self, now: float) -> bool:
        """Return whether every blob is stored in enough regions, counting only recently responsive members."""
        return not self._below_quorum(now)

    def add_candidate(self, candidate: QuorumCandidate, exclusion_reason: str = "") -> None:
        """Add a candidate. If its copies do not count towards the quorum, `exclusion_reason` gives the reason."""
        recorded = {digest for digest, members in self._locations.items() if candidate.member in members}
        self._members.setdefault(
            candidate.member,
            _MemberState(candidate, recorded, excluded=bool(exclusion_reason), reason=exclusion_reason),
        )

    def next(self, now: float) -> dict[str, list[Digest]]:
        """Return the blobs to request from each member now. An empty list only checks that it is still alive."""
        requests = defaultdict[str, set[Digest]](set)
        if not self._pending:
            for state in self._stale_members(now):
                if state.backoff_until <= now:
                    state.backoff_until = now + self._response_seconds
                    requests[state.candidate.member] = set()

        available = [state for state in self._members.values() if state.backoff_until <= now and not state.excluded]
        available.sort(key=lambda state: state.candidate.rank)
        in_progress = [state for state in self._members.values() if not state.failures and now < state.late_at]
        for group in self._group_pending():
            sample = next(iter(group))
            covered = self._pending[sample].union(
                state.candidate.region for state in in_progress if sample in state.requested
            )
            preferred = sorted(available, key=lambda state: (state.is_deprioritized, sample not in state.recorded))  # noqa: B023
            for state in preferred:
                region = state.candidate.region
                is_eligible = region not in covered and sample not in state.requested
                if is_eligible and (len(covered) < self._copies or sample in state.unconfirmed):
                    covered.add(region)
                    state.requested |= group
                    state.late_at = now + self._response_seconds
                    requests[state.candidate.member] |= group

        return {member: self._in_push_order(blobs) for member, blobs in requests.items()}

    def _in_push_order(self, blobs: set[Digest]) -> list[Digest]:
        return [digest for digest in self._locations if digest in blobs]

    def on_response(
        self,
        member: str,
        requested: Collection[Digest],
        stored: Collection[Digest],
        now: float,
        *,
        progressed: bool,
        reason: str,
    ) -> None:
        """Record that the member has `stored` some of the `requested` blobs.

        `progressed` is true if the member has received more of the remaining blobs since its last response.
        """
        state = self._members[member]
        state.requested.difference_update(requested)
        state.unconfirmed.update({*requested}.difference(stored))
        state.unresponsive_since = None
        state.reason = reason
        state.responded_at = now
        state.late_at = now + self._response_seconds  # The requests for a large image are sent one after another.

        confirmed = set(stored).intersection(requested)
        state.stored.update(confirmed)
        for digest in confirmed & self._pending.keys():
            regions = self._pending[digest]
            regions.add(state.candidate.region)
            if len(regions) >= self._copies:
                del self._pending[digest]

        if progressed or len(stored) >= len(requested):
            state.failures = 0
            state.backoff_until = now
        else:
            self._back_off(state, now)

    def on_activity(self, member: str, now: float) -> None:
        """Record that the member is confirming the blobs of other pushes, so that it does not count as late."""
        if state := self._members.get(member):
            state.late_at = now + self._response_seconds

    def on_failure(
        self, member: str, requested: Collection[Digest], now: float, reason: str, *, excluded: bool = False
    ) -> None:
        """Record that the member did not respond, or that its copies do not count. Its confirmations are void."""
        state = self._members[member]
        state.requested.difference_update(requested)
        state.unconfirmed.update(requested, state.stored)

        revoked = state.stored
        state.stored = set()
        for digest in revoked:
            regions = _confirmed_regions(self._members.values(), digest)
            if len(regions) < self._copies:
                self._pending[digest] = regions

        state.reason = reason
        state.excluded = excluded
        if state.unresponsive_since is None:
            state.unresponsive_since = now
        self._back_off(state, now)

    def is_impossible(self, now: float) -> bool:
        """Return whether too few regions remain for the quorum ever to be reached."""
        usable = {state.candidate.region for state in self._members.values() if not state.is_lost(now)}
        return any(len(confirmed | usable) < self._copies for confirmed in self._pending.values())

    def lost_members(self, now: float) -> list[str]:
        """Return the members that are excluded, or have been unresponsive for too long."""
        return [name for name, state in self._members.items() if state.is_lost(now)]

    def next_wakeup(self, now: float) -> float:
        """Return the next time at which a backoff or timeout expires, or infinity if there is none."""
        times = []
        for state in self._members.values():
            if state.excluded:
                continue
            times.append(state.backoff_until)
            if state.requested:
                times.append(state.late_at)
            if state.unresponsive_since is not None:
                times.append(state.unresponsive_since + LATE_SECONDS)
        return min((time for time in times if time > now), default=float("inf"))

    def missing_copies(self, now: float) -> list[MissingCopies]:
        """Return the blobs that each member is missing.

        A member that has not been sent a request is assumed to have the blobs that the metadata records for it.
        """
        result = []
        below_quorum = self._below_quorum(now)
        for name, state in sorted(self._members.items()):
            region = state.candidate.region
            assumed: set[Digest] = set()
            if not state.excluded:
                assumed = state.recorded - state.unconfirmed - state.requested - state.stored
            missing = tuple(
                digest for digest, regions in below_quorum.items() if region not in regions and digest not in assumed
            )
            if missing:
                reason = UNRESPONSIVE_REASON if state.stored.intersection(missing) else state.reason
                result.append(MissingCopies(name, region, missing, reason))
        return result

    def _below_quorum(self, now: float) -> Mapping[Digest, set[str]]:
        """Return the blobs that are below their quorum, each with the regions that have confirmed it.

        Once every blob has enough confirmations, only members that responded recently are counted.
        """
        if self._pending:
            return self._pending
        responsive = [state for state in self._members.values() if now - state.responded_at < LATE_SECONDS]
        confirmed = {digest: _confirmed_regions(responsive, digest) for digest in self._locations}
        return {digest: regions for digest, regions in confirmed.items() if len(regions) < self._copies}

    def _group_pending(self) -> list[set[Digest]]:
        """Group the blobs below their quorum that have the same state everywhere, so that thousands cost little."""
        groups = [set(self._pending)] if self._pending else []
        for state in self._members.values():
            for subset in (state.recorded, state.requested, state.unconfirmed, state.stored):
                groups = _split_groups(groups, subset)
        return groups

    def _stale_members(self, now: float) -> list[_MemberState]:
        """Return the members that have confirmed a blob but have not responded recently."""
        return [state for state in self._members.values() if state.stored and now - state.responded_at >= LATE_SECONDS]

    def _back_off(self, state: _MemberState, now: float) -> None:
        state.failures += 1
        state.backoff_until = now + backoff_seconds(state.failures, RECHECK_SECONDS, MAX_BACKOFF_SECONDS)


def _split_groups(groups: list[set[Digest]], subset: set[Digest]) -> list[set[Digest]]:
    """Divide each group into the blobs inside and outside `subset`, and leave out the empty parts."""
    parts = []
    for group in groups:
        parts += [group & subset, group - subset]
    return [part for part in parts if part]


def _confirmed_regions(states: Iterable[_MemberState], digest: Digest) -> set[str]:
    """Return the regions in which one of these members has confirmed the blob."""
    return {state.candidate.region for state in states if digest in state.stored}
