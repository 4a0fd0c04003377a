"""The requests of one push that waits for copies.

Each chosen member gets a request to confirm the blobs that it stores and to fetch the rest. It responds as soon as it
has everything (a long poll). If a member does not respond, another one is tried too. A failed push leaves no state
here, but the blobs that were copied stay where they are and a retry finds them.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system import clock
from consensus.system.hold import remaining_hold
from consensus.system.timeouts import timeout_in_steps
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.keeping import read_contents
from node.errors import NodeBusy, WriteQuorumNotMet
from node.registry.durability.targets import PushTargets, bandwidth_limit, is_limited
from node.registry.manifest_push import PushCopies
from node.registry.policy import MAX_SENT_BYTES, PushWait
from node.schemas.replication import (
    MAX_BODY_BYTES,
    MAX_DIGESTS,
    MAX_WAIT_SECONDS,
    KeepRequest,
    KeepResponse,
    UnrecordedBlob,
)
from replication.durability.quorum import UNRESPONSIVE_SECONDS, QuorumCandidate, WriteQuorum
from replication.placement.planner import ClusterMember, Layout

ONE_COPY = "some layers are in only one store until they have been copied"
MAX_MEMBER_REQUESTS = 2  # Per push and member, at the same time. More would time out before they had fetched anything.
MAX_SENT_TOTAL_BYTES = 128 * 1024  # Of the blobs within one request.
MAX_BATCHED_BYTES = MAX_BODY_BYTES * 3 // 8  # The same on a busy node. Base64 and 1,000 digests need the rest.
WAIT_FRACTION = 0.25  # The longest wait of one request, as a fraction of the deadline of a rule.
RESPONSE_MARGIN_SECONDS = 1.0  # Allowed for a response, in addition to the requested wait.

Domain = Callable[[ClusterMember], str]  # The name of what can fail together with a member. It counts as one copy.


class PushedBlob(NamedTuple):
    """A blob of a push, and the stores that have it. `unrecorded` is set if the log may not have it yet."""

    size_bytes: int
    stores: frozenset[str]
    unrecorded: BlobDescriptor | None = None


def region_of(member: ClusterMember) -> str:
    """Return the `Domain` of copies that must be in distinct regions."""
    return member.region


def store_of(member: ClusterMember) -> str:
    """Return the `Domain` of copies that must be in distinct stores."""
    return member.store or member.name


class WaitingPush:
    """The state of one push while it waits for copies."""

    def __init__(
        self,
        cluster: ClusterClient,
        targets: PushTargets,
        repository: RepositoryName,
        wait: PushWait,
        blobs: Mapping[Digest, PushedBlob],
    ) -> None:
        self._this_member = cluster.this_member
        self._targets = targets
        self._repository = repository.value
        self._wait = wait
        self._blobs = blobs
        self._deadline = clock.monotonic() + wait.deadline_seconds
        self._poll_seconds = targets.poll_seconds
        if wait.is_required:
            self._poll_seconds = min(MAX_WAIT_SECONDS, WAIT_FRACTION * wait.deadline_seconds)
        self._layout = Layout(())
        self._received_bytes: dict[str, int] = {}  # As last reported by each member.
        self._stored = defaultdict[str, set[Digest]](set)  # The blobs that each store has confirmed.
        self._given_up: set[str] = set()  # The members that this push asks no more, unless a rule requires copies.
        self._sent_to: set[str] = set()
        self._confirmed_before: dict[str, int] = {}  # `TargetLoad.confirmed_bytes` when each member was first asked.
        self._request_slots = defaultdict[str, asyncio.Semaphore](partial(asyncio.Semaphore, MAX_MEMBER_REQUESTS))

    async def require_copies(self) -> PushCopies:
        """Wait until enough regions have confirmed every blob. Raises WriteQuorumNotMet."""
        self._layout = await self._targets.layout()
        copies = self._wait.copies
        ranked = self._targets.ranked(self._layout, self._repository)
        quorum = self._new_quorum(copies, self._blobs, ranked, region_of)
        for member in self._layout.members:  # The error names the reason for each member that does not count.
            exclusion = self._layout.exclusion(member, [self._repository])
            quorum.add_candidate(QuorumCandidate(member.name, member.region), exclusion or "")
        if await self._run(quorum, region_of):
            return self._result()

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
        raise WriteQuorumNotMet(copies, reason, quorum.missing_copies(now))

    async def try_second_copy(self) -> PushCopies:
        """Wait for copies in two regions, or else in two stores. Without them, the result has a warning.

        Raises:
            NodeBusy: the copies of other pushes have kept the member busy during the whole hold.
        """
        self._layout = await self._targets.layout()
        stores = {store_of(member) for member in self._layout.members if member.is_full_region}
        copies = min(self._wait.copies, len(stores))
        ranked = self._targets.ranked(self._layout, self._repository)
        if await self._try_domains(copies, ranked):
            return self._result()

        if self._is_behind_other_pushes():
            self._deadline = clock.monotonic() + remaining_hold()
            if await self._try_domains(copies, ranked):
                return self._result()
            if self._is_behind_other_pushes():
                raise NodeBusy("the second copy of the layers is waiting behind those of other pushes. Retry the push.")

        await self._try(1, ranked, store_of)  # The copy of an edge does not count, so even one other is a gain.
        reason = "no other store is reachable and has room, or its bandwidth is limited"
        if len(set(map(store_of, ranked))) < copies:
            reason = "no other store may have them"
        elif clock.monotonic() >= self._deadline:
            reason = f"they were not copied within {self._wait.deadline_seconds} s"
        return self._result(f"{ONE_COPY}: {reason}")

    async def _try_domains(self, copies: int, ranked: Sequence[ClusterMember]) -> bool:
        return await self._try(copies, ranked, region_of) or await self._try(copies, ranked, store_of)

    def _is_behind_other_pushes(self) -> bool:
        """Return whether a member is busy, and has confirmed more during this wait than this push still lacks there.

        Otherwise the link is too slow for this push alone, and a retry would not help.
        """
        for name, confirmed_before in self._confirmed_before.items():
            member = self._layout.member(name)
            load = self._targets.loads[name]
            if member is None or name in self._given_up or not load.is_busy:
                continue
            stored = self._stored[member.store]
            own_bytes = sum(self._blobs[digest].size_bytes for digest in stored)
            missing_bytes = sum(
                blob.size_bytes
                for digest, blob in self._blobs.items()
                if digest not in stored and member.store not in blob.stores
            )
            if 0 < missing_bytes <= load.confirmed_bytes - confirmed_before - own_bytes:
                return True
        return False

    async def _try(self, copies: int, ranked: Sequence[ClusterMember], domain: Domain) -> bool:
        """Return whether each blob has copies in this many domains. A blob that the log has there costs nothing."""
        lacking = {
            digest: blob for digest, blob in self._blobs.items() if len(self._domains(digest, ranked, domain)) < copies
        }
        usable = [member for member in ranked if self._is_usable(member, lacking)]
        if not lacking:
            return True
        if len(set(map(domain, usable))) < copies or clock.monotonic() >= self._deadline:
            return False
        return await self._run(self._new_quorum(copies, lacking, usable, domain), domain)

    def _domains(self, digest: Digest, members: Sequence[ClusterMember], domain: Domain) -> set[str]:
        """Return the domains in which the log or a confirmation has a blob."""
        recorded = self._blobs[digest].stores - self._layout.abandoned
        return {
            domain(member) for member in members if member.store in recorded or digest in self._stored[member.store]
        }

    def _is_usable(self, member: ClusterMember, blobs: Mapping[Digest, PushedBlob]) -> bool:
        """Return whether a member is reachable, and no bandwidth limit keeps it from getting the blobs in time."""
        if not member.reachable or member.name in self._given_up:
            return False
        missing_bytes = sum(blob.size_bytes for blob in blobs.values() if member.store not in blob.stores)
        if member.store == self._this_member.store_id:
            return True
        bytes_per_second = bandwidth_limit(self._layout, self._this_member.region, member.region, "policy")
        return missing_bytes <= bytes_per_second * self._wait.deadline_seconds

    def _new_quorum(
        self, copies: int, blobs: Mapping[Digest, PushedBlob], ranked: Sequence[ClusterMember], domain: Domain
    ) -> WriteQuorum:
        recorded = {
            digest: {member.name for member in ranked if member.store in blob.stores} for digest, blob in blobs.items()
        }
        quorum = WriteQuorum(copies, recorded, response_seconds=self._poll_seconds + RESPONSE_MARGIN_SECONDS)
        for position, member in enumerate(ranked):
            quorum.add_candidate(QuorumCandidate(member.name, domain(member), (position,), not member.reachable))
        return quorum

    async def _run(self, quorum: WriteQuorum, domain: Domain) -> bool:
        """Send the requests that the quorum asks for. Return False if it is impossible, or at the deadline."""
        tasks: set[asyncio.Task[None]] = set()
        store_domains: dict[str, str] = {}
        try:
            now = clock.monotonic()
            while not quorum.is_complete(now):
                for name in self._confirmed_before:
                    if self._targets.loads[name].is_busy:
                        quorum.on_activity(name, now)
                if now >= self._deadline or quorum.is_impossible(now):
                    for name in quorum.lost_members(now):
                        self._given_up.add(name)
                    return False

                for name, digests in quorum.next(now).items():
                    member = self._layout.member(name)
                    assert member
                    for offset in range(0, len(digests) or 1, MAX_DIGESTS):  # A request without blobs is sent too.
                        request = self._ask(
                            quorum, member, digests[offset : offset + MAX_DIGESTS], domain, store_domains
                        )
                        tasks.add(asyncio.create_task(request))
                tasks = await _wait_for_any(tasks, min(self._deadline, quorum.next_wakeup(now)) - now)
                now = clock.monotonic()
            return True
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _ask(
        self,
        quorum: WriteQuorum,
        member: ClusterMember,
        digests: Sequence[Digest],
        domain: Domain,
        store_domains: dict[str, str],
    ) -> None:
        """Send one request, and pass its result to the quorum. `store_domains` has the domain of each store so far."""
        if not self._wait.is_required and self._is_uploaded_here(member, digests):
            store_domains.setdefault(member.store, domain(member))
            self._accept(
                quorum, digests, KeepResponse(member.name, member.region, member.store, tuple(map(str, digests)))
            )
            return

        # A request without blobs only checks that the member is alive, and must not wait behind the others.
        load = self._targets.loads[member.name]
        self._confirmed_before.setdefault(member.name, load.confirmed_bytes)
        async with self._request_slots[member.name] if digests else nullcontext():
            request = await self._request(member, digests)
            sent_at = clock.monotonic()
            with load.backlog.item():
                reply = await self._targets.poll(member, request)

        now = clock.monotonic()
        was_silent = now - sent_at >= UNRESPONSIVE_SECONDS
        if isinstance(reply, UnreachableMember) and was_silent and load.is_busy:
            quorum.on_response(member.name, digests, (), now, progressed=True, reason=reply.reason)
        elif isinstance(reply, UnreachableMember):
            self._targets.report_failure(member.name)
            quorum.on_failure(
                member.name, digests, now, reply.reason, excluded=was_silent and not self._wait.is_required
            )
        elif reply.denied or (reply.has_store_failed and not self._wait.is_required):
            quorum.on_failure(member.name, digests, now, reply.reason, excluded=True)
        elif store_domains.setdefault(reply.store_id, domain(member)) != domain(member):
            reason = f"shares its store with region {store_domains[reply.store_id]}, so both count as one copy"
            quorum.on_failure(member.name, digests, now, reason, excluded=True)
        else:
            self._accept(quorum, digests, reply)

    def _is_uploaded_here(self, member: ClusterMember, digests: Sequence[Digest]) -> bool:
        """Return whether the member is this one and has records of the blobs, so that it need not sync them again."""
        is_this_member = member.name == self._this_member.member
        return is_this_member and all(member.store in self._blobs[digest].stores for digest in digests)

    async def _request(self, member: ClusterMember, digests: Sequence[Digest]) -> KeepRequest:
        blobs = [self._blobs[digest] for digest in digests]
        is_held_back = not self._wait.is_required and is_limited(self._layout, self._this_member.region, member.region)
        return KeepRequest(
            tuple((str(digest), blob.size_bytes) for digest, blob in zip(digests, blobs, strict=True)),
            "background" if is_held_back else "demand",
            repository=self._repository,
            wait_seconds=self._poll_seconds if digests else 0.0,
            unrecorded=tuple(UnrecordedBlob.of(blob.unrecorded) for blob in blobs if blob.unrecorded),
            source_store=self._this_member.store_id,
            contents=await read_contents(self._this_member, self._choose_sent(member, digests)),
        )

    def _choose_sent(self, member: ClusterMember, digests: Sequence[Digest]) -> list[Digest]:
        """Return the blobs to send within the first request to a member: the small ones that no follower has copied."""
        own = self._this_member
        is_first = member.name not in self._sent_to
        self._sent_to.add(member.name)
        if not is_first or member.store == own.store_id or is_limited(self._layout, own.region, member.region):
            return []

        is_batched = self._targets.copies_with_manifest(member, self._repository)
        max_bytes = MAX_BATCHED_BYTES if is_batched else MAX_SENT_BYTES
        max_total_bytes = MAX_BATCHED_BYTES if is_batched else MAX_SENT_TOTAL_BYTES
        chosen = []
        total_bytes = 0
        for digest in digests:
            blob = self._blobs[digest]
            is_new = blob.unrecorded is not None and blob.size_bytes <= max_bytes
            if is_new and total_bytes + blob.size_bytes <= max_total_bytes:
                chosen.append(digest)
                total_bytes += blob.size_bytes
        return chosen

    def _accept(self, quorum: WriteQuorum, digests: Sequence[Digest], reply: KeepResponse) -> None:
        stored_names = set(reply.stored)
        stored = [digest for digest in digests if str(digest) in stored_names]
        self._stored[reply.store_id].update(stored)
        progressed = bool(stored) or reply.received_bytes > self._received_bytes.get(reply.member, 0)
        is_queued = not reply.reason and self._targets.loads[reply.member].is_busy
        progressed |= is_queued
        self._received_bytes[reply.member] = reply.received_bytes
        quorum.on_response(reply.member, digests, stored, clock.monotonic(), progressed=progressed, reason=reply.reason)

    def _result(self, warning: str = "") -> PushCopies:
        new_copies = [
            (digest, StoreId(store))
            for store, digests in self._stored.items()
            for digest in digests
            if store not in self._blobs[digest].stores
        ]
        return PushCopies(tuple(new_copies), warning)


async def _wait_for_any(tasks: set[asyncio.Task[None]], seconds: float) -> set[asyncio.Task[None]]:
    """Wait until a task finishes or `seconds` have passed, and return the tasks that are still pending.

    A delay of this process does not count, so that it makes no member late.
    """
    if not tasks:
        await asyncio.sleep(max(seconds, 0))
        return tasks
    with suppress(TimeoutError):
        async with timeout_in_steps(max(seconds, 0)):
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)

    done = {task for task in tasks if task.done()}
    for task in done:
        task.result()
    return tasks - done
