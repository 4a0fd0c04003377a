"""The durability gate, which delays a manifest push until enough regions have stored its blobs.

The gate sends each chosen member a request to confirm the blobs that it stores and to fetch the rest. A member reports
only on its own store. It responds as soon as it has everything (a long poll), so the gate does not need to poll
frequently. If a member does not respond, the gate also tries another one. A failed push leaves no state in the gate,
but the blobs that were copied stay where they are and a retry finds them.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial

from consensus.errors import InvalidManifest, StateRejected
from consensus.model.manifest import ManifestFacts
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.model.policy import DurabilityRule, ReplicationPolicy
from consensus.model.projects import project_of
from consensus.model.shares import project_share
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from node.cluster.candidates import candidates
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.roles import limited_roles
from node.cluster.this_member import BlobRecord, ThisMember
from node.config.schema import LimitsConfig
from node.errors import WriteQuorumNotMet
from node.http.errors import ClientLimitExceeded, Overloaded
from node.metadata.drains import active_drains
from node.registry.durability import replica
from node.registry.durability.replica import CopyHolder
from node.registry.manifest_push import ManifestPush
from node.runtime.fair_share import PerClientUsage
from node.schemas.replication import (
    MAX_DIGESTS,
    MAX_IMAGE_BLOBS,
    MAX_WAIT_SECONDS,
    StoreCopiesRequest,
    StoreCopiesResponse,
)
from node.telemetry import metrics
from replication.durability.quorum import MIN_BACKOFF_SECONDS, UNRESPONSIVE_SECONDS, QuorumCandidate, WriteQuorum
from replication.placement.queries import direct_references
from replication.placement.rules import cluster_durability_of, durability_of
from replication.stores import StoreError

MAX_WAITING = 256  # Waiting pushes per gateway.
# Their total manifest size. The rest of the manifest buffer is left for pushes that do not wait.
MAX_WAITING_BYTES = 32 * 1024 * 1024
MAX_WAITING_BLOBS = 4 * MAX_IMAGE_BLOBS  # Each takes about 1 KB of memory. A small index can reference very many.
MAX_REFERENCES = 5 * MAX_IMAGE_BLOBS  # Per push. A blob or manifest counts once for each manifest that references it.
MAX_MEMBER_REQUESTS = 2  # Per push and member, at the same time. More would time out before they had fetched anything.
WAIT_FRACTION = 0.25  # The longest wait of one request, as a fraction of the push's deadline.
RESPONSE_MARGIN_SECONDS = 1.0  # Allowed for a response, in addition to the requested wait.
MAX_BLOBS_PER_COMMAND = 500

log = logging.getLogger(__name__)


class _Capacity:
    """The capacity for waiting pushes, with a total limit and a per-client limit."""

    def __init__(self, limit: int, client_limit: int) -> None:
        self._limit = limit
        self._client_limit = client_limit
        self._usage = PerClientUsage()
        self.used = 0

    @contextmanager
    def reserve(self, client: str, count: int, unit: str) -> Iterator[None]:
        """Reserve `count` units for the duration of the block.

        Raises:
            Overloaded: the total limit would be exceeded.
            ClientLimitExceeded: the per-client limit would be exceeded.
        """
        if self.used + count > self._limit:
            raise Overloaded(f"too many {unit} are waiting for copies in other regions. Retry shortly.")
        if self._usage.get(client) + count > self._client_limit:
            raise ClientLimitExceeded(
                f"too many {unit} from this client are waiting for copies in other regions. Retry shortly."
            )
        self.used += count
        self._usage.add(client, count)
        try:
            yield
        finally:
            self.used -= count
            self._usage.subtract(client, count)


class DurabilityGate:
    """One gateway's implementation of `node.registry.manifest_push.CopyWaiter`.

    A client may use the same fraction of the waiting slots as it may of the connections. Raising
    `limits.connections_per_client` for a proxy therefore also raises its share of the waiting pushes.
    """

    def __init__(
        self, this_member: ThisMember, cluster: ClusterClient, copy_holder: CopyHolder, limits: LimitsConfig
    ) -> None:
        self._this_member = this_member
        self._cluster = cluster
        self._copy_holder = copy_holder
        pushes_per_client = MAX_WAITING * limits.connections_per_client // limits.connections
        self._pushes = _Capacity(MAX_WAITING, max(1, pushes_per_client))
        self._project_pushes = _Capacity(MAX_WAITING, MAX_WAITING // 2)
        self._bytes = _Capacity(MAX_WAITING_BYTES, MAX_WAITING_BYTES // 4)
        self._blobs = _Capacity(MAX_WAITING_BLOBS, MAX_WAITING_BLOBS // 2)

    async def ensure_copies(
        self, repository: RepositoryName, push: ManifestPush, facts: ManifestFacts, policy: ReplicationPolicy
    ) -> list[RecordBlobs]:
        """Wait until enough regions store the manifest's blobs, and return commands that record the new copies."""
        rule = durability_of(policy, repository.value)
        if rule is None:
            return []

        # A project decides how long its own rule makes pushes wait, so all of its clients count as one.
        is_own_rule = rule != cluster_durability_of(policy, repository.value)
        holder = project_share(project_of(repository.value)) if is_own_rule else push.client
        with (
            self._pushes.reserve(push.client, 1, "pushes"),
            self._project_pushes.reserve(holder, 1, "pushes") if is_own_rule else nullcontext(),
            self._bytes.reserve(holder, len(push.content), "manifest bytes"),
        ):
            return await self._ensure_copies(repository, facts, policy, rule, holder)

    async def _ensure_copies(
        self,
        repository: RepositoryName,
        facts: ManifestFacts,
        policy: ReplicationPolicy,
        rule: DurabilityRule,
        client: str,
    ) -> list[RecordBlobs]:
        started_at = clock.monotonic()
        outcome = "failed"
        try:
            blobs, drained, limited = await self._this_member.read_local(
                lambda txn: (_referenced_blobs(repository, facts, txn), active_drains(txn), limited_roles(txn))
            )
            push = _Push(self._this_member, self._cluster, self._copy_holder, repository, rule=rule, blobs=blobs)
            with self._blobs.reserve(client, len(blobs), "blobs"):
                location_commands = await push.run(policy, drained, limited)
                outcome = "stored"
        except WriteQuorumNotMet as error:
            reasons = {entry.member: entry.reason for entry in error.missing_copies}
            fields = {"repository": repository.value, "copies": rule.copies, "reason": str(error), "members": reasons}
            log.warning("push_quorum_failed", extra=fields)
            outcome = "no_quorum"
            raise
        finally:
            metrics.metrics().durable_push_wait_seconds.labels(outcome).observe(clock.monotonic() - started_at)
        return location_commands


class _Push:
    """The state of one push while it waits for copies."""

    def __init__(
        self,
        this_member: ThisMember,
        cluster: ClusterClient,
        copy_holder: CopyHolder,
        repository: RepositoryName,
        *,
        rule: DurabilityRule,
        blobs: Mapping[Digest, BlobRecord],
    ) -> None:
        self._this_member = this_member
        self._cluster = cluster
        self._copy_holder = copy_holder
        self._repository = repository
        self._rule = rule
        self._blobs = blobs
        self._wait_seconds = min(MAX_WAIT_SECONDS, WAIT_FRACTION * rule.deadline_seconds)
        self._downloaded_bytes: dict[str, int] = {}  # Bytes downloaded, as last reported by each member.
        self._stored = defaultdict[str, set[Digest]](set)  # Blobs that each store has confirmed.
        self._store_regions: dict[str, str] = {}  # The region of each store that has responded.
        self._request_slots = defaultdict[str, asyncio.Semaphore](partial(asyncio.Semaphore, MAX_MEMBER_REQUESTS))
        self._unidentified = 0  # The number of members whose identity is still unknown.

    async def run(
        self, policy: ReplicationPolicy, drained: Container[str], limited: Container[str]
    ) -> list[RecordBlobs]:
        """Wait for the write quorum, and return commands for the blob locations that are not in the log yet."""
        deadline = clock.monotonic() + self._rule.deadline_seconds
        peers = await self._this_member.other_members()
        members_by_store = {peer.store: name for name, peer in peers.items()}
        members_by_store[self._this_member.store_id] = self._this_member.member
        logged = {}
        for digest, blob in self._blobs.items():
            logged[digest] = {members_by_store.get(store, "") for store in blob.locations}

        quorum = WriteQuorum(self._rule.copies, logged, response_seconds=self._wait_seconds + RESPONSE_MARGIN_SECONDS)
        ranked = candidates(self._this_member, peers, policy, self._repository.value, drained, limited=limited)
        for candidate, exclusion_reason in ranked:
            quorum.add_candidate(candidate, exclusion_reason)

        full_members = [name for name in self._cluster.others if name not in limited]
        unknown_members = [name for name in full_members if not (name in peers and peers[name].region)]
        tasks = {asyncio.create_task(self._identify(quorum, name, policy)) for name in unknown_members}
        self._unidentified = len(tasks)
        try:
            while True:
                now = clock.monotonic()
                if quorum.is_complete(now):
                    break
                self._check_feasible(quorum, now, deadline)

                for member, digests in quorum.next(now).items():
                    for offset in range(0, len(digests) or 1, MAX_DIGESTS):  # A request without blobs is sent too.
                        batch = digests[offset : offset + MAX_DIGESTS]
                        tasks.add(asyncio.create_task(self._request_copies(quorum, member, batch)))
                wake_at = min(deadline, quorum.next_wakeup(now))
                tasks = await _wait_for_any(tasks, wake_at - now)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return self._location_commands()

    def _check_feasible(self, quorum: WriteQuorum, now: float, deadline: float) -> None:
        copies = self._rule.copies
        if now >= deadline:
            timeout_reason = (
                f"its blobs did not reach {copies} regions within {self._rule.deadline_seconds} s. "
                "Retry the push; the data copied so far is kept."
            )
            raise WriteQuorumNotMet(copies, timeout_reason, quorum.missing_copies(now))
        if not self._unidentified and quorum.is_impossible(now):
            too_few_reason = (
                f"the replication policy requires its blobs in {copies} regions, but fewer can store them now. "
                "Retry when more regions are available."
            )
            raise WriteQuorumNotMet(copies, too_few_reason, quorum.missing_copies(now))

    async def _identify(self, quorum: WriteQuorum, member: str, policy: ReplicationPolicy) -> None:
        """Learn an unknown member's identity and add it to the quorum's candidates.

        Retries stop after the same timeout that the quorum applies to any unresponsive member.
        """
        deadline = clock.monotonic() + UNRESPONSIVE_SECONDS
        try:
            request = StoreCopiesRequest(repository=self._repository.value, blobs=(), wait_seconds=0.0)
            while True:
                reply = await self._cluster.call(member, replica.copies, request)
                if not isinstance(reply, UnreachableMember):
                    break
                if clock.monotonic() >= deadline:
                    quorum.add_candidate(QuorumCandidate(member, reply.region), reply.reason)
                    return
                await asyncio.sleep(MIN_BACKOFF_SECONDS)

            known_members = await self._this_member.other_members()
            peers = {member: known_members[member]}
            for candidate, exclusion_reason in candidates(self._this_member, peers, policy, self._repository.value):
                quorum.add_candidate(candidate, exclusion_reason)
        finally:
            self._unidentified -= 1

    async def _request_copies(self, quorum: WriteQuorum, member: str, digests: Sequence[Digest]) -> None:
        # A request without blobs only checks that the member is alive, and must not wait behind the others.
        async with self._request_slots[member] if digests else nullcontext():
            await self._send_request(quorum, member, digests)

    async def _send_request(self, quorum: WriteQuorum, member: str, digests: Sequence[Digest]) -> None:
        sizes = {digest: self._blobs[digest].facts.size_bytes for digest in digests}
        wait_seconds = self._wait_seconds if digests else 0.0
        reply: StoreCopiesResponse | UnreachableMember
        if member == self._this_member.member:
            try:
                reply = await self._copy_holder.store_copies(self._repository, sizes, wait_seconds)
            except (StoreError, StateRejected, sqlite.Error) as error:
                reply = UnreachableMember(member, self._this_member.region, str(error))
        else:
            blobs = tuple((str(digest), size_bytes) for digest, size_bytes in sizes.items())
            request = StoreCopiesRequest(repository=self._repository.value, blobs=blobs, wait_seconds=wait_seconds)
            reply = await self._cluster.call(member, replica.copies, request)

        now = clock.monotonic()
        if isinstance(reply, UnreachableMember) or reply.denied:
            quorum.on_failure(member, digests, now, reply.reason, excluded=isinstance(reply, StoreCopiesResponse))
            return
        if self._store_regions.setdefault(reply.store_id, reply.region) != reply.region:
            reason = f"shares its store with region {self._store_regions[reply.store_id]}, so both count as one copy"
            quorum.on_failure(member, digests, now, reason, excluded=True)
            return

        stored_names = {*reply.stored}
        stored = [digest for digest in digests if str(digest) in stored_names]
        self._stored[reply.store_id].update(stored)
        progressed = bool(stored) or reply.received_bytes > self._downloaded_bytes.get(member, 0)
        self._downloaded_bytes[member] = reply.received_bytes
        quorum.on_response(member, digests, stored, now, progressed=progressed, reason=reply.reason)

    def _location_commands(self) -> list[RecordBlobs]:
        commands = list[RecordBlobs]()
        for store, digests in self._stored.items():
            unrecorded = [
                BlobDescriptor(digest, self._blobs[digest].facts.size_bytes)
                for digest in digests
                if store not in self._blobs[digest].locations
            ]
            for offset in range(0, len(unrecorded), MAX_BLOBS_PER_COMMAND):
                batch = tuple(unrecorded[offset : offset + MAX_BLOBS_PER_COMMAND])
                commands.append(RecordBlobs(self._repository, StoreId(store), batch, create_links=False))
        return commands


async def _wait_for_any(tasks: set[asyncio.Task[None]], seconds: float) -> set[asyncio.Task[None]]:
    """Wait until a task finishes or `seconds` have passed, and return the tasks that are still pending."""
    if not tasks:
        await asyncio.sleep(max(seconds, 0))
        return tasks
    done, pending = await asyncio.wait(tasks, timeout=max(seconds, 0), return_when=asyncio.FIRST_COMPLETED)
    for task in done:
        task.result()
    return pending


def _referenced_blobs(repository: RepositoryName, facts: ManifestFacts, txn: ReadTxn) -> dict[Digest, BlobRecord]:
    """Return all blobs that the manifest, its descendants and their referrers reference. Each manifest is read once.

    Raises:
        InvalidManifest: there are more blobs, manifests or references than a durable push supports.
    """
    digests = dict.fromkeys(facts.blobs)
    unread = list(dict.fromkeys(facts.manifests))
    manifests = set(unread)
    remaining = MAX_REFERENCES
    while unread:
        references = direct_references(txn, repository, unread.pop(), remaining + 1)
        remaining -= len(references.blobs) + len(references.manifests)
        digests.update(dict.fromkeys(references.blobs))
        unseen = set(references.manifests) - manifests
        unread += unseen
        manifests |= unseen
        if remaining < 0 or max(len(digests), len(manifests)) > MAX_IMAGE_BLOBS:
            raise InvalidManifest(
                f"the manifest references more than {MAX_IMAGE_BLOBS} blobs or manifests, or has more than "
                f"{MAX_REFERENCES} references to them, the limits for a push that must be stored in several regions"
            )

    records = {}
    for digest in digests:
        if blob_facts := txn.blob_metadata(digest):
            records[digest] = BlobRecord(blob_facts, tuple(txn.blob_locations(digest)))
    return records
