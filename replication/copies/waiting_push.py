"""The wait of one manifest for the copies of its blobs.

It first waits for the copies that the node's gateways have started. For the blobs that still lack one, each chosen
member gets one request, which stays open and streams the progress. Only an error or a lack of progress brings in
another member. A failed push leaves no state here, but the copied blobs stay where they are and a retry finds them.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import aclosing, nullcontext, suppress
from functools import partial
from itertools import islice
from typing import NamedTuple

from consensus.model.names import Digest, StoreId
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system import clock
from consensus.system.hold import remaining_hold
from consensus.system.tasks import task_group
from consensus.system.timeouts import timeout_in_steps
from replication.copies.messages import (
    MAX_KEPT_BLOBS,
    MAX_STREAM_SECONDS,
    KeepRequest,
    KeepResponse,
    PushWait,
    UnrecordedBlob,
)
from replication.copies.quorum import MissingCopies, QuorumCandidate, WriteQuorum
from replication.copies.targets import (
    Targets,
    bandwidth_limit,
    choose_targets,
    is_limited,
    rank_targets,
    region_of,
    store_of,
)
from replication.copies.uploads import UploadCopier
from replication.peers.directory import PeerError
from replication.placement.planner import ClusterMember, Layout
from replication.timing import LATE_SECONDS, TICK_SECONDS

MAX_MEMBER_REQUESTS = 2  # Per push and member, at the same time. More would time out before they had fetched anything.

Domain = Callable[[ClusterMember], str]  # The name of what can fail together with a member. It counts as one copy.


class TargetsBusy(Exception):
    """The copies of other pushes have kept a member busy during the request's whole hold."""


class CopiesMissing(Exception):
    """The copies that a rule requires were not made. The message gives the reason, and `missing` the details."""

    def __init__(self, reason: str, missing: list[MissingCopies]) -> None:
        super().__init__(reason)
        self.missing = missing


class PushedBlob(NamedTuple):
    """A blob of a push, and the stores that have it. `unrecorded` is set if the log may not have it yet."""

    size_bytes: int
    stores: frozenset[str]
    unrecorded: BlobDescriptor | None = None


class WaitingPush:
    """The state of one push while it waits for copies. Call `require_copies` or `try_second_copy` once."""

    def __init__(
        self,
        targets: Targets,
        uploads: UploadCopier,
        repository: str,
        wait: PushWait,
        blobs: Mapping[Digest, PushedBlob],
    ) -> None:
        self._own = targets.members.own
        self._targets = targets
        self._uploads = uploads
        self._repository = repository
        self._wait = wait
        self._blobs = blobs
        self._deadline = clock.monotonic() + wait.deadline_seconds
        self._layout = Layout(())
        self._ranked: list[ClusterMember] = []
        self._changed = asyncio.Event()
        self._stored = defaultdict[str, set[Digest]](set)  # The blobs that each store has confirmed.
        self._just_copied = defaultdict[str, set[Digest]](set)  # Those that it has confirmed as uploads.
        self._store_domains: dict[str, str] = {}  # The domain for which each store counts in the current quorum.
        self._given_up: set[str] = set()  # The members that this push asks no more, unless a rule requires copies.
        self._confirmed_before: dict[ClusterMember, int] = {}  # `Target.confirmed_bytes` when the wait for it began.
        self._request_slots = defaultdict[str, asyncio.Semaphore](partial(asyncio.Semaphore, MAX_MEMBER_REQUESTS))

    @property
    def new_copies(self) -> tuple[tuple[Digest, StoreId], ...]:
        """The copies that stores have confirmed, and that the log lacks."""
        copies = ((digest, StoreId(store)) for store, digests in self._stored.items() for digest in digests)
        return tuple((digest, store) for digest, store in copies if store not in self._blobs[digest].stores)

    @property
    def complete_regions(self) -> tuple[str, ...]:
        """The regions in which a store has all blobs. Another store than this member's must have confirmed them."""
        own = {digest for digest, blob in self._blobs.items() if self._own.store in blob.stores}
        regions = {member.store: member.region for member in reversed(self._ranked)}
        complete = []
        for store, region in reversed(regions.items()):
            stored = self._stored[store] | own if store == self._own.store else self._stored[store]
            if stored and len(stored) == len(self._blobs) and region not in complete:
                complete.append(region)
        return tuple(complete)

    async def require_copies(self) -> None:
        """Wait until enough regions have confirmed every blob. Raises CopiesMissing."""
        copies = self._wait.copies
        await self._await_uploads(self._blobs)
        quorum = self._new_quorum(copies, self._blobs, self._ranked, region_of)
        for member in self._layout.members:  # The error names the reason for each member that does not count.
            exclusion = self._layout.exclusion(member, [self._repository])
            quorum.add_candidate(QuorumCandidate(member.name, member.region), exclusion or "")
        if await self._run(quorum, region_of):
            return

        now = clock.monotonic()
        reason = (
            f"the replication policy requires its blobs in {copies} regions, but fewer can store them now. "
            "Retry when more regions are available."
        )
        if now >= self._deadline:
            reason = (
                f"its blobs did not reach {copies} regions within {self._wait.deadline_seconds} s. "
                "Retry the push; the data copied so far is kept."
            )
        raise CopiesMissing(reason, quorum.missing_copies(now))

    async def try_second_copy(self) -> str:
        """Wait for copies in two regions, or else two stores. Return why not, or "". Raises TargetsBusy."""
        await self._read_layout()
        stores = {store_of(member) for member in self._layout.members if member.is_full_region}
        copies = min(self._wait.copies, len(stores))
        for member in choose_targets(self._layout, self._own, self._repository, self._wait):
            self._confirmed_before[member] = self._targets.of(member).confirmed_bytes
        if await self._try_domains(copies):
            return ""
        if self._is_behind_other_pushes():
            self._deadline = clock.monotonic() + remaining_hold()
            if await self._try_domains(copies):
                return ""
            if self._is_behind_other_pushes():
                raise TargetsBusy

        await self._try(1, store_of)  # The copy of an edge does not count, so even one other is a gain.
        if len(set(map(store_of, self._ranked))) < copies:
            return "no other store may have them"
        if clock.monotonic() >= self._deadline:
            return f"they were not copied within {self._wait.deadline_seconds} s"
        return "no other store is reachable and has room, or its bandwidth is limited"

    async def _read_layout(self) -> None:
        self._layout = await self._targets.layout()
        self._ranked = rank_targets(self._layout, self._own, self._repository)

    async def _await_uploads(self, digests: Iterable[Digest]) -> None:
        """Wait for the copies that have started with the uploads, and count those that were confirmed."""
        recent = list(islice(digests, MAX_KEPT_BLOBS))
        started_at = clock.monotonic()
        await self._uploads.until_copied(recent, self._deadline)
        if not self._ranked or clock.monotonic() - started_at > TICK_SECONDS:
            await self._read_layout()
        for member in self._ranked:
            if member.store and member.store != self._own.store:
                self._just_copied[member.store].update(filter(self._targets.of(member).has_copied, recent))
                self._stored[member.store] |= self._just_copied[member.store]

    async def _try_domains(self, copies: int) -> bool:
        await self._await_uploads(self._lacking(copies, region_of))
        return await self._try(copies, region_of) or await self._try(copies, store_of)

    def _is_behind_other_pushes(self) -> bool:
        """Return whether a member is busy, and has confirmed more during this wait than this push still lacks there.

        Otherwise the link is too slow for this push alone, and a retry would not help.
        """
        for member, confirmed_before in self._confirmed_before.items():
            target = self._targets.of(member)
            stored = self._stored[member.store]
            own_bytes = sum(self._blobs[digest].size_bytes for digest in stored)
            missing_bytes = self._missing_bytes(member, self._blobs.keys() - stored)
            is_waiting = member.name not in self._given_up and target.is_busy
            if is_waiting and 0 < missing_bytes <= target.confirmed_bytes - confirmed_before - own_bytes:
                return True
        return False

    def _missing_bytes(self, member: ClusterMember, digests: Iterable[Digest]) -> int:
        return sum(blob.size_bytes for blob in map(self._blobs.__getitem__, digests) if member.store not in blob.stores)

    async def _try(self, copies: int, domain: Domain) -> bool:
        """Return whether each blob has copies in this many domains. A blob that the log has there costs nothing."""
        lacking = self._lacking(copies, domain)
        if not lacking:
            return True
        usable = [member for member in self._ranked if self._is_usable(member, lacking)]
        if len(set(map(domain, usable))) < copies or clock.monotonic() >= self._deadline:
            return False
        return await self._run(self._new_quorum(copies, lacking, usable, domain), domain)

    def _lacking(self, copies: int, domain: Domain) -> list[Digest]:
        """Return the blobs that neither the log nor confirmations have in this many domains."""
        lacking = []
        for digest, blob in self._blobs.items():
            recorded = blob.stores - self._layout.abandoned
            holders = [
                member for member in self._ranked if member.store in recorded or digest in self._stored[member.store]
            ]
            if len(set(map(domain, holders))) < copies:
                lacking.append(digest)
        return lacking

    def _is_usable(self, member: ClusterMember, digests: Iterable[Digest]) -> bool:
        """Return whether a member is reachable, and no bandwidth limit keeps it from getting the blobs in time."""
        if not member.reachable or member.name in self._given_up:
            return False
        max_bytes = bandwidth_limit(self._layout, self._own, member, "policy") * self._wait.deadline_seconds
        return member.store == self._own.store or self._missing_bytes(member, digests) <= max_bytes

    def _new_quorum(
        self, copies: int, digests: Iterable[Digest], members: Sequence[ClusterMember], domain: Domain
    ) -> WriteQuorum:
        def holders(digest: Digest) -> set[str]:
            stores = self._blobs[digest].stores
            return {member.name for member in members if member.store in stores or digest in self._stored[member.store]}

        quorum = WriteQuorum(copies, {digest: holders(digest) for digest in digests}, response_seconds=2 * TICK_SECONDS)
        for position, member in enumerate(members):
            quorum.add_candidate(QuorumCandidate(member.name, domain(member), (position,), not member.reachable))
        return quorum

    async def _run(self, quorum: WriteQuorum, domain: Domain) -> bool:
        """Send the requests that the quorum asks for. Return False if it is impossible, or at the deadline."""
        self._store_domains = {}
        requests = []
        async with task_group() as group:
            now = clock.monotonic()
            while not quorum.is_complete(now) and now < self._deadline and not quorum.is_impossible(now):
                for member in self._confirmed_before:
                    if self._targets.of(member).is_busy:
                        quorum.on_activity(member.name, now)
                for name, digests in quorum.next(now).items():
                    member = next(member for member in self._ranked if member.name == name)
                    for start in range(0, len(digests) or 1, MAX_KEPT_BLOBS):  # A request without blobs is sent too.
                        asking = self._ask(quorum, member, digests[start : start + MAX_KEPT_BLOBS], domain(member))
                        requests.append(group.create_task(asking))
                        requests[-1].add_done_callback(lambda _: self._changed.set())

                self._changed.clear()
                with suppress(TimeoutError):  # A delay of this process does not count, so that it makes no member late.
                    async with timeout_in_steps(min(self._deadline, quorum.next_wakeup(now)) - now):
                        await self._changed.wait()
                now = clock.monotonic()

            for request in requests:
                request.cancel()
        self._given_up.update(quorum.lost_members(now))
        return quorum.is_complete(now)

    async def _ask(self, quorum: WriteQuorum, member: ClusterMember, digests: Sequence[Digest], domain: str) -> None:
        """Send one request, and pass its reports to the quorum."""
        is_required = self._wait.is_required
        target = self._targets.of(member)
        missing = {str(digest): digest for digest in digests}

        def accept(report: KeepResponse) -> bool:
            now = clock.monotonic()
            counted_domain = self._store_domains.setdefault(report.store_id, domain)
            if report.denied or (report.has_store_failed and not is_required) or counted_domain != domain:
                reason = report.reason or f"shares its store with region {counted_domain}, so both count as one copy"
                quorum.on_failure(member.name, missing.values(), now, reason, excluded=True)
                return False
            stored = [missing.pop(name) for name in report.stored if name in missing]
            self._stored[report.store_id].update(stored)
            if stored or not missing:
                quorum.on_response(member.name, stored, stored, now, progressed=True, reason=report.reason)
                self._changed.set()
            return True

        report = KeepResponse(member.name, member.region, member.store, self._known_at(member, digests))
        if report.stored and not (accept(report) and missing):
            return

        self._confirmed_before.setdefault(member, target.confirmed_bytes)
        # A request without blobs only checks that the member is alive, and must not wait behind the others.
        async with self._request_slots[member.name] if digests else nullcontext():
            heard_at = clock.monotonic()
            try:
                with target.backlog.item():
                    async with aclosing(target.keep(self._request(member, list(missing.values())))) as reports:
                        async for report in reports:
                            heard_at = clock.monotonic()
                            if not accept(report):
                                return
            except PeerError as error:
                now = clock.monotonic()
                is_given_up = now - heard_at >= LATE_SECONDS and not is_required
                quorum.on_failure(member.name, missing.values(), now, str(error), excluded=is_given_up)
                return

        if missing:
            progressed = target.is_busy and not report.reason
            quorum.on_response(
                member.name, missing.values(), (), clock.monotonic(), progressed=progressed, reason=report.reason
            )

    def _known_at(self, member: ClusterMember, digests: Sequence[Digest]) -> tuple[str, ...]:
        """Return the blobs that need no request: those that were just copied, and by default this member's own."""
        known = self._just_copied[member.store].intersection(digests)
        self._just_copied[member.store] -= known  # After a failure, the member must confirm them again.
        if member.name == self._own.name and not self._wait.is_required:
            known = {digest for digest in digests if member.store in self._blobs[digest].stores}
        return tuple(map(str, known))

    def _request(self, member: ClusterMember, digests: Sequence[Digest]) -> KeepRequest:
        blobs = [self._blobs[digest] for digest in digests]
        is_held_back = not self._wait.is_required and is_limited(self._layout, self._own, member)
        return KeepRequest(
            tuple((str(digest), blob.size_bytes) for digest, blob in zip(digests, blobs, strict=True)),
            "background" if is_held_back else "demand",
            self._repository,
            MAX_STREAM_SECONDS,
            is_streamed=True,
            unrecorded=tuple(UnrecordedBlob.of(blob.unrecorded) for blob in blobs if blob.unrecorded),
            source_store=self._own.store,
        )
