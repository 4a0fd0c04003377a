"""Decides where a gateway reads a blob's data: in the node's store, through the replicator, or on another node.

A member whose store or replicator does not work streams from other nodes (`node.registry.remote.failover`). Callers
must authorize the read.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Protocol

from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.model.projects import project_of
from consensus.state.read.view import StateReader
from consensus.system.tasks import first_result
from consensus.system.timeouts import timeout_in_steps, wait_in_steps
from node.access import ReadGrant
from node.cluster.members import read_layout
from node.config.schema import NodeConfig
from node.errors import BlobNotOnNode
from node.health.checks import Check
from node.health.table import HealthTable
from node.http.errors import Overloaded
from node.metadata.lease_reads import ReadMode, read_options
from node.registry.integrity.reader import CheckedReader, CopyCheck
from node.registry.integrity.verifier import CorruptCopy, PullVerifier
from node.registry.remote import failover
from node.registry.remote.failover import FailoverReader, LocalSource, SharedWait
from replication.fetch.sources import BlobRequest, HoldersUnreachable, SourcesUnreachable
from replication.peers.messages import TransferCause, TransferReason
from replication.placement.scan import build_blob_request, is_denied
from replication.stores import BlobDenied, BlobNotFound, BlobReader, BlobStore, StoreFailed, StoreUnavailable

LOOKUP_SECONDS = 1.0  # How long a pull waits for a lookup that only decides on a prefetch.
POLL_SECONDS = 0.5  # The pause between looks at the health table, while a pull waits for a download.

log = logging.getLogger(__name__)


class RemoteBlobSource(Protocol):
    """Access to blobs that are stored on other nodes."""

    async def open(self, request: BlobRequest, start: int, stop: int) -> BlobReader:
        """Open a byte range of a remote blob through the replicator, as described in `BlobAccess.open`.

        Raises:
            TransferError: the blob could not be fetched.
            StoreError: the local store failed.
        """

    async def pass_through(self, request: BlobRequest, start: int, stop: int) -> BlobReader:
        """Open a byte range of a remote blob without this node's store and replicator.

        Raises:
            TransferError: the blob could not be fetched.
            StoreFull: the blob cannot be verified without storing it.
        """

    def is_replicator_unresponsive(self) -> bool:
        """Return whether the replicator has stopped responding."""

    async def until_replicator_unresponsive(self) -> None:
        """Keep checking the replicator, and return once it has stopped responding."""

    def prefetch(self, requests: Sequence[BlobRequest]) -> None:
        """Start fetching blobs that clients will probably pull soon. Some of them may already be local."""

    def is_prefetch_requested(self, digest: Digest) -> bool:
        """Return whether the blob was recently passed to `prefetch`."""

    def other_stores(self, digest: Digest, recorded: Collection[StoreId]) -> set[StoreId]:
        """Return the other stores that have a recorded or cached copy of the blob."""

    async def can_fetch(self, digest: Digest, size_bytes: int, recorded: Collection[StoreId]) -> bool:
        """Return whether a reachable member confirms that it has the blob."""

    def record_pull(self, repository: RepositoryName, digest: Digest) -> None:
        """Record that a client pulled the blob, whether or not it is local. Pulls are used to predict later pulls."""


class BlobAccess:
    """One gateway's access to the data of blobs. `remote` is None on a standalone node, which has only its store.

    Without a `verifier`, stored copies are not checked.
    """

    def __init__(
        self,
        views: StateReader,
        blobs: BlobStore,
        remote: RemoteBlobSource | None,
        health: HealthTable,
        node: NodeConfig,
        *,
        verifier: PullVerifier | None,
    ) -> None:
        self._verifier = verifier
        self._views = views
        self._blobs = blobs
        self._remote = remote
        self._health = health
        self._node = node
        self._store = LocalSource(partial(health.has_reported_failure, Check.STORE), _hedge_delay)
        self._stuck = SharedWait(self._until_stuck)

    async def open(self, grant: ReadGrant, size_bytes: int, start: int, stop: int) -> BlobReader:
        """Open the bytes [start, stop) of a blob for sequential reading. The caller closes the reader.

        A blob that is not local is fetched from another node, and the reader is returned as soon as the first bytes are
        available. Its `read` then waits for more data, and raises TransferError if the fetch or the verification fails.
        It also raises that error if a stored copy turns out to be corrupt.

        Raises:
            BlobNotOnNode: the blob is not local and this node is standalone.
            TransferError: the blob could not be fetched.
            StoreError: the store failed, and no other node can deliver the blob.
        """
        digest = grant.digest
        try:
            return await self._open_checked(grant, size_bytes, start, stop)
        except BlobNotFound as error:
            if self._remote is None:
                raise BlobNotOnNode(digest) from None
            is_corrupt = isinstance(error, CorruptCopy)

        pass_through = partial(self._pass_through, self._remote, grant, size_bytes)
        if is_corrupt:  # The replicator would report that the store already has the blob.
            return await pass_through(start, stop)

        request = self._request(grant, size_bytes)
        replicator = LocalSource(self._remote.is_replicator_unresponsive, self._stuck.wait)
        try:
            download = partial(self._remote.open, request, start, stop)
            reader = await replicator.run(download, partial(pass_through, start, stop), _close)
        except SourcesUnreachable as error:
            names = self._views.read_blocking(partial(read_layout, {})).names_of(request.sources)
            if not names:
                raise
            raise HoldersUnreachable(
                f"blob {digest} is stored on {', '.join(sorted(names))} and could not be fetched from there. "
                "If that node or its store is down, retry when it is back. If it is gone, push the image again.",
                digest,
            ) from error
        return FailoverReader(reader, replicator, pass_through, stop)

    def note_download(self, digest: Digest, size_bytes: int, client: str) -> None:
        """See `PullVerifier.note_download`."""
        if self._verifier:
            self._verifier.note_download(digest, size_bytes, client)

    async def open_for_member(self, digest: Digest) -> BlobReader:
        """Open a blob in this node's store for another member.

        A failing store refuses at once if another one has the blob, so that the member uses that source.

        Raises:
            BlobNotFound: the blob is not in the store.
            Overloaded, StoreFailed: the store does not work.
        """

        async def refuse_if_stored_elsewhere() -> BlobReader:
            if self._is_stored_elsewhere(digest):
                raise Overloaded(f"the blob store of member {self._node.name} is failing. Use another source.")
            raise SourcesUnreachable("no other store is known to have the blob", digest)

        return await self._store.run(partial(self._blobs.open, digest), refuse_if_stored_elsewhere, _close)

    async def redirect_url(self, grant: ReadGrant, size_bytes: int, presign: Callable[[Digest], Awaitable[str]]) -> str:
        """Return the blob's URL in the bucket, or "" if the gateway must send the blob itself.

        The client does not wait for the check of a large object, whose result only serves its retry.

        Raises:
            StoreFailed: the bucket of a standalone node failed.
        """

        async def check_and_presign() -> str:
            url = await presign(grant.digest)
            if self._verifier:
                with closing(await self._blobs.open(grant.digest)) as reader:
                    await self._check(grant, reader, size_bytes, is_whole=False)
            return url

        if self._remote is None:
            with suppress(BlobNotFound):
                return await check_and_presign()
        elif not self._store.has_failed():
            with suppress(BlobNotFound, StoreFailed, TimeoutError):
                async with timeout_in_steps(failover.HEDGE_SECONDS):
                    return await check_and_presign()
        return ""

    async def is_missing(self, digest: Digest) -> bool:
        """Return whether the store promptly reports that it lacks the blob."""
        if self._store.has_failed():
            return False
        try:
            async with asyncio.timeout(LOOKUP_SECONDS):
                await self._blobs.stat(digest)
        except BlobNotFound:
            return True
        except StoreFailed, TimeoutError:
            pass
        return False

    async def is_available(self, digest: Digest, size_bytes: int) -> bool:
        """Return whether the blob is stored locally or another node confirms that it has it.

        A partitioned node cannot accept a push that would repair the blob, so there any known copy counts.

        Raises:
            StoreUnavailable: this node's store is unavailable, and no other one can deliver the blob.
        """
        is_stored = partial(self._is_stored, digest, size_bytes)
        remote = self._remote
        if remote is None:
            return await is_stored() or self._is_stored_elsewhere(digest)

        async def is_reachable() -> bool:
            options = read_options.get()
            traces = options.traces if options else ()
            is_partitioned = any(trace.mode in (ReadMode.STALE, ReadMode.REFUSED) for trace in traces)
            if is_partitioned and self._is_stored_elsewhere(digest):
                return True
            return await remote.can_fetch(digest, size_bytes, self._recorded_locations(digest))

        async def require_reachable() -> bool:
            if not await is_reachable():
                raise SourcesUnreachable("no other store that has the blob is reachable", digest)
            return True

        return await self._store.run(is_stored, require_reachable) or await is_reachable()

    def require_writable(self) -> None:
        """Raise Overloaded if this node is a member whose store has failed its check, or as `require_fetchable`."""
        self.require_fetchable()
        if self._remote and self._health.has_reported_fault(Check.STORE):
            raise Overloaded(
                f"the blob store of member {self._node.name} in region {self._node.region} is failing, so it accepts "
                "no uploads. Push to another region, or retry later."
            )

    def require_fetchable(self) -> None:
        """Raise Overloaded if no other member can fetch from this one, so that a push goes elsewhere."""
        if self._health.has_reported_fault(Check.PEER_API):
            raise Overloaded(
                f"no other member can reach the peer API of member {self._node.name} in region {self._node.region}, "
                "so it accepts no pushes. Push to another region, or retry later."
            )

    async def _until_stuck(self) -> None:
        """Return once a download cannot be expected to continue, because of the replicator or of the store."""

        async def until_store_fault() -> None:
            while True:
                await asyncio.sleep(POLL_SECONDS)
                if self._health.has_reported_fault(Check.STORE):
                    return

        assert self._remote
        await first_result(self._remote.until_replicator_unresponsive(), until_store_fault())

    async def _open_checked(self, grant: ReadGrant, size_bytes: int, start: int, stop: int) -> BlobReader:
        """Open the stored copy, and have it checked if that is due. Raises BlobNotFound if it is missing or corrupt."""
        is_whole = stop - start == size_bytes
        check: CopyCheck | None = None

        async def open_stored() -> BlobReader:
            nonlocal check
            stored = await self._open_stored(grant.digest, size_bytes)
            try:
                check = await self._check(grant, stored, size_bytes, is_whole=is_whole)
            except BaseException:
                stored.close()
                raise
            return stored

        if self._remote is None:
            reader = await open_stored()
        else:
            pass_through = partial(self._pass_through, self._remote, grant, size_bytes)
            first = await self._store.run(open_stored, partial(pass_through, start, stop), _close)
            reader = FailoverReader(first, self._store, pass_through, stop)
        return CheckedReader(reader, check, follows_check=is_whole) if check else reader

    async def _check(
        self, grant: ReadGrant, stored: BlobReader, size_bytes: int, *, is_whole: bool
    ) -> CopyCheck | None:
        if self._verifier is None:
            return None

        def repair() -> None:
            if self._remote:
                self._remote.prefetch([self._request(grant, size_bytes, TransferCause.REPAIR)])

        project = project_of(grant.repository.value)
        return await self._verifier.check(grant.digest, stored, project, is_whole=is_whole, repair=repair)

    async def _open_stored(self, digest: Digest, size_bytes: int) -> BlobReader:
        reader = await self._blobs.open(digest)
        if reader.size_bytes == size_bytes:
            return reader
        reader.close()
        log.error(
            "blob_size_mismatch", extra={"digest": str(digest), "bytes": reader.size_bytes, "expected": size_bytes}
        )
        raise BlobNotFound(str(digest))

    async def _pass_through(
        self, remote: RemoteBlobSource, grant: ReadGrant, size_bytes: int, start: int, stop: int
    ) -> BlobReader:
        digest = grant.digest
        if self._views.read_blocking(lambda txn: is_denied(txn, self._node.region, digest)):
            raise BlobDenied(f"a residency rule does not allow {digest} in region {self._node.region}")

        return await remote.pass_through(self._request(grant, size_bytes), start, stop)

    def _request(self, grant: ReadGrant, size_bytes: int, cause: TransferCause = TransferCause.PULL) -> BlobRequest:
        build = partial(build_blob_request, reason=TransferReason(cause, grant.repository.value))
        return self._views.read_blocking(lambda txn: build(txn, grant.digest, size_bytes, self._blobs.store_id))

    async def _is_stored(self, digest: Digest, size_bytes: int) -> bool:
        try:
            return await self._blobs.stat(digest) == size_bytes
        except StoreUnavailable:
            raise
        except BlobNotFound, StoreFailed:  # A file that cannot be examined counts as missing.
            return False

    def _is_stored_elsewhere(self, digest: Digest) -> bool:
        recorded = self._recorded_locations(digest)
        if self._remote is None:
            return any(store != self._blobs.store_id for store in recorded)
        return bool(self._remote.other_stores(digest, recorded))

    def _recorded_locations(self, digest: Digest) -> Sequence[StoreId]:
        return self._views.read_blocking(lambda txn: txn.blob_locations(digest))


async def _hedge_delay() -> None:
    await wait_in_steps(asyncio.get_running_loop().create_future(), failover.HEDGE_SECONDS)


def _close(reader: BlobReader) -> None:
    reader.close()
