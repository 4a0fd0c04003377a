"""The members that a push through this gateway asks for copies, in the planner's order."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial

from consensus.model.names import Digest
from consensus.model.policy import TrafficClass
from consensus.system import clock
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.keeping import request_copies
from node.cluster.members import members, read_layout
from node.load.backlog import Backlog
from node.registry.policy import MAX_SENT_BYTES
from node.schemas.replication import KeepRequest, KeepResponse
from replication.placement.planner import ClusterMember, Exclusion, Layout, rank_members

PROBE_SECONDS = 0.5  # The pause between two attempts to reach a member that has failed.
MAX_SENT_NEAR_BYTES = 256 * 1024  # At a distant member, such a blob arrives sooner if it is fetched in stripes.
MAX_SENDING = 4  # Uploads per gateway. No window protects the log from these requests on a thin link.
SENDING_WAIT_SECONDS = 1.0  # A manifest waits again for as long as sends keep ending, up to BUSY_SECONDS.
BUSY_SECONDS = 5.0  # A member that has confirmed a blob within this time is busy, however late its replies are.
MIN_POLL_SECONDS = 1.0  # It is short, so that a silent member is soon replaced.
MAX_POLL_SECONDS = 3.5
POLLS_PER_SECOND = 8  # Per gateway, as far as MAX_POLL_SECONDS allows.


@dataclass(slots=True)
class TargetLoad:
    """The copies that this gateway has open at one member, and those that the member has confirmed."""

    backlog: Backlog = field(default_factory=Backlog)
    confirmed_at: float = -math.inf
    confirmed_bytes: int = 0

    @property
    def is_busy(self) -> bool:
        """Whether the member is known to be working on copies."""
        return clock.monotonic() - self.confirmed_at < BUSY_SECONDS


class PushTargets:
    """One gateway's view of the members. Close it.

    A member that fails a request and then a probe is unreachable until it answers one.
    """

    def __init__(self, cluster: ClusterClient) -> None:
        self._cluster = cluster
        self._this_member = cluster.this_member
        self.loads = defaultdict[str, TargetLoad](TargetLoad)  # By member.
        self.has_waiting_uploads: Callable[[str], bool] = lambda _: False  # See `GatewayQueue.is_busy`.
        self._probes: dict[str, asyncio.Task[None]] = {}
        self._unreachable: set[str] = set()
        self._sends_ended = 0
        self._sending_slots = asyncio.Semaphore(MAX_SENDING)
        self._sending: dict[Digest, asyncio.Future[None]] = {}
        self._open_polls = 0

    @property
    def poll_seconds(self) -> float:
        """How long a member may wait for blobs before it responds without them.

        This grows with the backlog. Otherwise the repeated requests would use up the CPU time that the copies need.
        """
        return min(max(MIN_POLL_SECONDS, self._open_polls / POLLS_PER_SECOND), MAX_POLL_SECONDS)

    async def poll(self, member: ClusterMember, request: KeepRequest) -> KeepResponse | UnreachableMember:
        """Call `request_copies`, and count the request as part of the backlog."""
        self._open_polls += 1
        try:
            reply = await request_copies(self._cluster, member, request)
        finally:
            self._open_polls -= 1

        if isinstance(reply, KeepResponse) and reply.stored:
            sizes = dict(request.blobs)
            load = self.loads[member.name]
            load.confirmed_at = clock.monotonic()
            load.confirmed_bytes += sum(sizes.get(digest, 0) for digest in reply.stored)
        return reply

    async def layout(self) -> Layout:
        """Return the current layout. This contacts no other member."""
        own_name = self._this_member.member
        probes = {name: dict[str, float]() for name in self._cluster.others if name not in self._unreachable}
        probes[own_name] = await self._this_member.round_trips()
        return self._this_member.read_blocking(partial(read_layout, probes))

    def ranked(self, layout: Layout, repository: str) -> list[ClusterMember]:
        """Return the members whose copies would count. Those that use this member's store come first."""
        # An abandoned store that responds is back, although the leader has not recorded that yet.
        counting = (None, Exclusion.ABANDONED)
        eligible = [member for member in layout.members if layout.exclusion(member, [repository]) in counting]
        own_store = self._this_member.store_id
        ranked = rank_members(layout, eligible, repository, [own_store])
        return sorted(ranked, key=lambda member: (member.name != self._this_member.member, member.store != own_store))

    def max_sent_bytes(self, member: ClusterMember) -> int:
        """Return the size up to which a blob is sent to a member, and not fetched by it."""
        return MAX_SENT_NEAR_BYTES if self._this_member.is_near(member.name) else MAX_SENT_BYTES

    def copies_with_manifest(self, member: ClusterMember, repository: str) -> bool:
        """Return whether the small blobs of a push go to a member in one request, which costs less CPU time."""
        return self._this_member.is_near(member.name) and self.has_waiting_uploads(repository)

    @asynccontextmanager
    async def sending(self, digest: Digest) -> AsyncIterator[None]:
        """Wait for a turn to send an uploaded blob within a request."""
        sent = self._sending[digest] = asyncio.get_running_loop().create_future()
        try:
            async with self._sending_slots:
                yield
        finally:
            sent.set_result(None)
            self._sends_ended += 1
            if self._sending.get(digest) is sent:
                del self._sending[digest]

    async def until_sent(self, digests: Iterable[Digest]) -> None:
        """Wait for the blobs that this gateway is sending, so that a member does not fetch them as well."""
        sending = {self._sending[digest] for digest in digests if digest in self._sending}
        deadline = clock.monotonic() + BUSY_SECONDS
        sends_ended = None
        while sending and sends_ended != self._sends_ended and clock.monotonic() < deadline:
            sends_ended = self._sends_ended
            _, sending = await asyncio.wait(sending, timeout=SENDING_WAIT_SECONDS)

    def report_failure(self, name: str) -> None:
        """Probe a member whose request has failed, so that the following pushes skip it if it does not respond."""
        if name not in self._probes and name != self._this_member.member:
            self._probes[name] = asyncio.create_task(self._probe(name), name="copy target probe", context=Context())

    async def close(self) -> None:
        """Stop the probes."""
        probes = list(self._probes.values())
        for probe in probes:
            probe.cancel()
        await asyncio.gather(*probes, return_exceptions=True)

    async def _probe(self, name: str) -> None:
        try:
            while member := Layout(self._this_member.read_blocking(members)).member(name):
                reply = await request_copies(self._cluster, member, KeepRequest((), "none"))
                if not isinstance(reply, UnreachableMember):
                    return
                self._unreachable.add(name)
                await asyncio.sleep(PROBE_SECONDS)
        finally:
            self._unreachable.discard(name)
            del self._probes[name]


def bandwidth_limit(layout: Layout, source_region: str, target_region: str, *classes: TrafficClass) -> float:
    """Return the lowest limit on these kinds of traffic over a link now, in bytes per second, or else infinity."""
    hour = clock.cluster_ms() // 3_600_000 % 24
    rates = [
        limit.bytes_per_second
        for limit in layout.policy.limits
        if limit.applies_at(hour)
        and source_region in (limit.sources or [source_region])
        and target_region in (limit.targets or [target_region])
        and not set(classes).isdisjoint(limit.classes or classes)
    ]
    return min(rates, default=math.inf)


def is_limited(layout: Layout, source_region: str, target_region: str) -> bool:
    """Return whether a link has a bandwidth limit, so that a copy which no rule requires is made in the background."""
    return bandwidth_limit(layout, source_region, target_region, "demand", "policy") < math.inf
