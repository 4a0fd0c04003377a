"""The durability gate, which delays a manifest push until enough stores have its blobs, within limits."""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

from consensus.errors import InvalidManifest
from consensus.model.manifest import ManifestFacts
from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import project_of
from consensus.model.shares import project_share
from consensus.state.commands.intents import PendingBlob
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.system.fair_queue import FairQueue
from consensus.system.hold import turn_within_hold
from node.cluster.this_member import ThisMember
from node.errors import NodeBusy, WriteQuorumNotMet
from node.registry.manifest_push import ManifestPush, PushCopies
from node.runtime.fair_share import PerClientUsage
from node.schemas.replication import MAX_IMAGE_BLOBS
from node.telemetry import metrics
from replication.copies.messages import PushWait
from replication.copies.targets import Targets
from replication.copies.uploads import UploadCopier
from replication.copies.waiting_push import CopiesMissing, PushedBlob, TargetsBusy, WaitingPush
from replication.placement.queries import direct_references

ONE_COPY = "some layers are in only one store until they have been copied"
MAX_WAITING = 384  # The pushes of a gateway that ask for copies at once. One share can have two thirds.
# Their total manifest size. The rest of the manifest buffer is left for pushes that do not wait.
MAX_WAITING_BYTES = 32 * 1024 * 1024
MAX_WAITING_BLOBS = 4 * MAX_IMAGE_BLOBS  # Each takes about 1 KB of memory. A small index can reference very many.
MAX_REFERENCES = 5 * MAX_IMAGE_BLOBS  # Per push. A blob or manifest counts once for each manifest that references it.
MAX_INLINE_BLOBS = 64  # Looking up this many on the event loop is faster than passing the work to a thread.

log = logging.getLogger(__name__)


class _Capacity:
    """A guard on the memory of waiting pushes, with a total limit and a per-client limit."""

    def __init__(self, limit: int, client_limit: int) -> None:
        self._limit = limit
        self._client_limit = client_limit
        self._usage = PerClientUsage()
        self.used = 0

    @contextmanager
    def reserve(self, client: str, count: int, unit: str) -> Iterator[None]:
        """Reserve `count` units for the duration of the block. Raises NodeBusy if a limit would be exceeded."""
        if self.used + count > self._limit:
            raise NodeBusy(f"too many {unit} are waiting for copies in other regions. Retry shortly.")
        if self._usage.get(client) + count > self._client_limit:
            raise NodeBusy(f"too many {unit} from this client are waiting for copies in other regions. Retry shortly.")
        self.used += count
        self._usage.add(client, count)
        try:
            yield
        finally:
            self.used -= count
            self._usage.subtract(client, count)


class DurabilityGate:
    """One gateway's implementation of `node.registry.manifest_push.CopyWaiter`."""

    def __init__(self, this_member: ThisMember, targets: Targets, uploads: UploadCopier) -> None:
        self._this_member = this_member
        self._uploads = uploads
        self._targets = targets
        self._pushes = FairQueue(MAX_WAITING)
        self._bytes = _Capacity(MAX_WAITING_BYTES, MAX_WAITING_BYTES // 4)
        self._blobs = _Capacity(MAX_WAITING_BLOBS, MAX_WAITING_BLOBS // 2)

    async def ensure_copies(
        self,
        repository: RepositoryName,
        push: ManifestPush,
        facts: ManifestFacts,
        wait: PushWait,
        pending: Sequence[PendingBlob],
    ) -> PushCopies:
        """Wait until enough stores have the manifest's blobs, as `CopyWaiter.ensure_copies` describes."""
        started_at = clock.monotonic()
        outcome = "failed"
        try:
            copies = await self._wait_within_capacity(repository, push, facts, wait, pending)
            outcome = "one_copy" if copies.warning else "stored"
        except InvalidManifest as error:
            if wait.is_required:
                raise
            outcome = "one_copy"
            copies = PushCopies(warning=f"{ONE_COPY}: {error}")
        except TargetsBusy:
            raise NodeBusy(
                "the second copy of the layers is waiting behind those of other pushes. Retry the push."
            ) from None
        except CopiesMissing as error:
            reasons = {entry.member: entry.reason for entry in error.missing}
            refusal = WriteQuorumNotMet(wait.copies, str(error), error.missing)
            fields = {"repository": repository.value, "copies": wait.copies, "reason": str(refusal), "members": reasons}
            log.warning("push_quorum_failed", extra=fields)
            outcome = "no_quorum"
            raise refusal from None
        finally:
            metrics.DURABLE_PUSH_WAIT_SECONDS.labels(outcome).observe(clock.monotonic() - started_at)

        if copies.warning:
            log.info("push_has_one_copy", extra={"repository": repository.value, "reason": copies.warning})
        return copies

    async def _wait_within_capacity(
        self,
        repository: RepositoryName,
        push: ManifestPush,
        facts: ManifestFacts,
        wait: PushWait,
        pending: Sequence[PendingBlob],
    ) -> PushCopies:
        # A project decides how long its own rule makes pushes wait, so all of its clients count as one.
        project = project_share(project_of(repository.value))
        account = project if wait.is_project_rule else push.client
        refusal = NodeBusy("too many pushes are waiting for copies in other regions. Retry shortly.")
        with self._bytes.reserve(account, len(push.content), "manifest bytes"):
            async with turn_within_hold(self._pushes, account, refusal):
                blobs = await self._find_blobs(repository, facts, pending)
                with self._blobs.reserve(account, len(blobs), "blobs"):
                    waiter = WaitingPush(self._targets, self._uploads, repository.value, wait, blobs)
                    reason = await (waiter.require_copies() if wait.is_required else waiter.try_second_copy())
        return PushCopies(waiter.new_copies, f"{ONE_COPY}: {reason}" if reason else "", waiter.complete_regions)

    async def _find_blobs(
        self, repository: RepositoryName, facts: ManifestFacts, pending: Sequence[PendingBlob]
    ) -> dict[Digest, PushedBlob]:
        this_member = self._this_member
        uploads = [record for record in pending if record.source is None]  # The log has a blob that is mounted.
        unrecorded = {
            record.blob.digest: PushedBlob(record.blob.size_bytes, frozenset([record.store]), record.blob)
            for record in uploads
        }
        find = partial(_referenced_blobs, repository, facts, unrecorded)
        is_quick = not facts.manifests and len(facts.blobs) <= MAX_INLINE_BLOBS
        return this_member.read_blocking(find) if is_quick else await this_member.read_local(find)


def _referenced_blobs(
    repository: RepositoryName, facts: ManifestFacts, unrecorded: Mapping[Digest, PushedBlob], txn: ReadTxn
) -> dict[Digest, PushedBlob]:
    """Return the blobs of a manifest, its descendants and their referrers. Raises InvalidManifest for too many."""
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

    records = dict(unrecorded)
    for digest in digests:
        if digest not in records and (blob_facts := txn.blob_metadata(digest)):
            records[digest] = PushedBlob(blob_facts.size_bytes, frozenset(txn.blob_locations(digest)))
    return records
