"""The members that get the copies of a gateway's pushes: their order, and whether each one is busy or unreachable."""

import asyncio
import math
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from contextlib import aclosing, suppress
from contextvars import Context
from typing import Protocol

from consensus.model.names import Digest
from consensus.model.policy import TrafficClass
from consensus.system import clock
from consensus.system.backlog import Backlog
from consensus.system.tasks import cancel_all
from consensus.system.timeouts import timeout_in_steps
from replication.copies.messages import KeepRequest, KeepResponse, PushWait
from replication.peers.directory import PeerError, PeerUnreachable
from replication.peers.link import LinkLimit
from replication.peers.messages import BatchedBlob
from replication.placement.planner import Blob, ClusterMember, Exclusion, Layout, rank_members
from replication.placement.rules import waits_by_default
from replication.timing import BUSY_SECONDS, LATE_SECONDS, RECHECK_SECONDS

type Reports = AsyncGenerator[KeepResponse]  # Raises PeerError.


class Members(Protocol):
    """A gateway's access to the members of its cluster. `own` is its own member."""

    own: ClusterMember

    async def layout(self, unreachable: Collection[str]) -> Layout:
        """Return the current layout, given the names of the unreachable members. This contacts no other member."""

    def keep(self, member: ClusterMember, request: KeepRequest) -> Reports:
        """Ask a member for copies."""

    def can_send(self) -> bool:
        """Return whether all members accept batches."""

    def send(self, member: ClusterMember, blobs: Sequence[BatchedBlob]) -> Reports:
        """Send small blobs from this member's store. Those that are unreadable or denied there are left out."""

    def link(self, member: ClusterMember) -> LinkLimit:
        """Return the limit for the bytes that are sent to a member."""


class Marks(Protocol):
    """Facts that all gateways of a node share for a few seconds. A mark may be lost."""

    def mark(self, name: str, seconds: float) -> None:
        """Set a mark for about `seconds`. With 0, remove it."""

    def is_marked(self, name: str) -> bool:
        """Return whether the mark is set."""


class Target:
    """One gateway's requests for copies to one member.

    A member that fails a request and then a probe is unreachable until it answers one.
    """

    def __init__(self, members: Members, marks: Marks, member: ClusterMember) -> None:
        self.member = member
        self.backlog = Backlog()
        self.confirmed_bytes = 0
        self.is_unreachable = False
        self.probe: asyncio.Task[None] | None = None
        self._members = members
        self._marks = marks

    @property
    def is_busy(self) -> bool:
        """Whether the member has lately made progress with a copy for any gateway of this node."""
        return self._marks.is_marked(f"busy {self.member.name}")

    def mark_copied(self, digest: Digest) -> None:
        """Record that the member has confirmed an upload, so that a manifest which follows at once need not ask."""
        self._marks.mark(f"{self.member.store} {digest}", LATE_SECONDS)

    def has_copied(self, digest: Digest) -> bool:
        """Return whether `mark_copied` has just been called at any gateway of this node."""
        return self._marks.is_marked(f"{self.member.store} {digest}")

    def keep(self, request: KeepRequest) -> Reports:
        """Ask the member for copies. The reports end early, without an error, if the member is late but busy."""
        return self._watch(self._members.keep(self.member, request), dict(request.blobs), 0)

    def send(self, blobs: Sequence[BatchedBlob]) -> Reports:
        """Send a batch. The reports are like those of `keep`, but a store that hangs still receives the first bytes."""
        sizes = {blob.digest: blob.size_bytes for blob in blobs}
        return self._watch(self._members.send(self.member, blobs), sizes, math.inf)

    async def _watch(self, reports: Reports, sizes: Mapping[str, int], received_bytes: float) -> Reports:
        try:
            async with aclosing(reports):
                while report := await self._next_in_time(reports):
                    if report.stored or report.is_queued or report.received_bytes > received_bytes:
                        self._marks.mark(f"busy {self.member.name}", BUSY_SECONDS)
                    received_bytes = report.received_bytes
                    self.confirmed_bytes += sum(sizes.get(digest, 0) for digest in report.stored)
                    yield report
        except PeerError:
            if self.probe is None and self.member.name != self._members.own.name:
                self.probe = asyncio.create_task(self._until_reachable(), name="copy target probe", context=Context())
            raise

    async def _next_in_time(self, reports: Reports) -> KeepResponse | None:
        with suppress(TimeoutError):
            async with timeout_in_steps(LATE_SECONDS):
                return await anext(reports, None)
        if not self.is_busy:
            raise PeerUnreachable(f"no response within {LATE_SECONDS:.0f} s")
        return None

    async def _until_reachable(self) -> None:
        try:
            while (await self._members.layout(())).member(self.member.name):
                with suppress(PeerError):
                    async for _ in self.keep(KeepRequest((), "none")):
                        pass
                    return
                self.is_unreachable = True
                await asyncio.sleep(2 * RECHECK_SECONDS)
        finally:
            self.is_unreachable = False
            self.probe = None


class Targets:
    """One gateway's targets, by the names of their members. Close it."""

    def __init__(self, members: Members, marks: Marks) -> None:
        self.members = members
        self.marks = marks
        self.by_name: dict[str, Target] = {}

    def of(self, member: ClusterMember) -> Target:
        """Return the target for a member of the current layout."""
        target = self.by_name.get(member.name) or Target(self.members, self.marks, member)
        target.member = member
        self.by_name[member.name] = target
        return target

    async def layout(self) -> Layout:
        """Return the current layout. This contacts no other member."""
        return await self.members.layout([name for name, target in self.by_name.items() if target.is_unreachable])

    async def close(self) -> None:
        """Stop the probes."""
        await cancel_all(target.probe for target in self.by_name.values() if target.probe)


def region_of(member: ClusterMember) -> str:
    """Return the name of what fails together with a member, for copies that must be in distinct regions."""
    return member.region


def store_of(member: ClusterMember) -> str:
    """Return the same for copies that must be in distinct stores."""
    return member.store or member.name


def rank_targets(layout: Layout, own: ClusterMember, repository: str) -> list[ClusterMember]:
    """Return the members whose copies would count, in the planner's order. Those that use the own store are first."""
    # An abandoned store that responds is back, although the leader has not recorded that yet.
    counting = (None, Exclusion.ABANDONED)
    eligible = [member for member in layout.members if layout.exclusion(member, [repository]) in counting]
    ranked = rank_members(layout, eligible, repository, [own.store])
    return sorted(ranked, key=lambda member: (member.name != own.name, member.store != own.store))


def choose_targets(
    layout: Layout, own: ClusterMember, repository: str, wait: PushWait, failed: Collection[str] = ()
) -> list[ClusterMember]:
    """Return the other members that a push needs, unless a bandwidth limit holds their copies back."""
    usable = [
        member for member in rank_targets(layout, own, repository) if member.reachable and member.name not in failed
    ]
    chosen: dict[str, ClusterMember] = {}
    for domain in (region_of,) if wait.is_required else (region_of, store_of):
        if len(chosen) < wait.copies:
            chosen = {}
            for member in usable:
                chosen.setdefault(domain(member), member)

    best = list(chosen.values())[: wait.copies]
    others = [member for member in best if member.store != own.store and member.name != own.name]
    return [member for member in others if wait.is_required or not is_limited(layout, own, member)]


def bandwidth_limit(layout: Layout, source: ClusterMember, target: ClusterMember, *classes: TrafficClass) -> float:
    """Return the lowest limit on these kinds of traffic over a link now, in bytes per second, or else infinity."""
    hour = clock.cluster_ms() // 3_600_000 % 24
    rates = [
        limit.bytes_per_second
        for limit in layout.policy.limits
        if limit.applies_at(hour)
        and source.region in (limit.sources or [source.region])
        and target.region in (limit.targets or [target.region])
        and not set(classes).isdisjoint(limit.classes or classes)
    ]
    return min(rates, default=math.inf)


def is_limited(layout: Layout, source: ClusterMember, target: ClusterMember) -> bool:
    """Return whether a link has a bandwidth limit, so that a copy which no rule requires is made in the background."""
    return bandwidth_limit(layout, source, target, "demand", "policy") < math.inf


def is_left_to_push(layout: Layout, blob: Blob) -> bool:
    """Return whether the leader leaves a new blob without a manifest alone, because its push makes the second copy."""
    is_ordinary = len(blob.stores) == 1 and not layout.drained and all(not member.leaving for member in layout.members)
    return is_ordinary and waits_by_default(layout.policy, blob.repositories[0], layout.default_copies)
