"""Makes copies at this member: it confirms, fetches or receives blobs, and reports its progress.

A push, a second copy, a drain, a removal and a residency rule all use the call `keep`. They differ only in the priority
and in how long they wait. `node.cluster.copy_records` records the result.

A member confirms a blob only if its own store has it, synced under its final name. Confirming touches the blob, which
protects it from garbage collection for an hour.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from itertools import batched
from typing import Any

import msgspec

from consensus.errors import DECODE_ERRORS, StateRejected
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.model.projects import project_of
from consensus.state.read.view import ReadTxn
from consensus.system import sqlite
from consensus.system.tasks import run_all, task_group
from consensus.system.timeouts import wait_for_event
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.members import members
from node.cluster.this_member import ThisMember
from node.cluster.traffic import count_received
from node.errors import ContentTooLarge
from node.http.errors import MalformedRequest
from node.storage.verification import verify_stored
from replication.copies.messages import KeepRequest, KeepResponse
from replication.copies.sending import MAX_SENT_BYTES
from replication.copies.targets import Reports
from replication.fetch.sources import BlobRequest, Priority, TransferError, message_batches
from replication.peers.directory import PeerError, PeerProtocolError
from replication.peers.messages import BlobBatchRequest, RemoteUpload, TransferCause, TransferReason, split_batch
from replication.placement.planner import Blob, ClusterMember, Exclusion, Layout
from replication.stores import DownloadStore, StoreError, StoreFailed, StoreFull
from replication.timing import LATE_SECONDS, RETRY_SECONDS, TICK_SECONDS

SENT_BATCH_PATH = "/meridian/peer/v1/sent-batches"
BATCH_SIZE = 100  # This many blobs are confirmed, and their fetches started, before any more are looked at.
MAX_COPY_REPOSITORIES = 64  # A copy belongs to a project if that many of the blob's repositories all do.
MIN_VERIFY_BYTES_PER_SECOND = 2_000_000  # The caller's timeout assumes this rate.
MAX_VERIFY_BYTES = 256 * 1024 * 1024  # In one request, unless it has only one blob.


def _processing_seconds(request: KeepRequest) -> float:
    verified_bytes = sum(size_bytes for _, size_bytes in request.blobs) if request.verify else 0
    seek_seconds = len(request.blobs) / 10 if request.verify else 0
    return request.wait_seconds + seek_seconds + verified_bytes / MIN_VERIFY_BYTES_PER_SECOND


@peer_call("keep", processing_seconds=_processing_seconds)
async def keep(context: MemberContext, request: KeepRequest) -> KeepResponse:
    """Return the only report on a request that is not streamed."""
    (report,) = [report async for report in keep_reports(context.this_member, request)]
    return report


def keep_reports(this_member: ThisMember, request: KeepRequest) -> Reports:
    """Report which of the blobs the member stores durably, and fetch the others. Raises InvalidName.

    If there are too many blobs to confirm in time, the reports list some, and the caller asks again for the rest.
    """
    if request.repository:
        RepositoryName.parse(request.repository)
    copy = _Keep(this_member, request)
    return copy.reports(copy.run(), is_streamed=request.is_streamed)


def store_batch(this_member: ThisMember, downloads: DownloadStore, body: AsyncIterator[bytes]) -> Reports:
    """Store the blobs of a batch that another member sends. Raises MalformedRequest and ContentTooLarge."""
    copy = _Copy(this_member)
    return copy.reports(copy.receive(downloads, body), is_streamed=True)


def own_exclusion(name: str, repository: str, txn: ReadTxn) -> Exclusion | None:
    """Return why a member takes no copies, for a repository or for any if that is ""."""
    layout = Layout(members(txn), policy=txn.policy().policy)
    member = layout.member(name)
    return layout.exclusion(member, [repository] if repository else []) if member else None


class _Copy:
    """The progress of one request. Its attributes are those of `KeepResponse`."""

    def __init__(self, this_member: ThisMember) -> None:
        self._this_member = this_member
        self._changed = asyncio.Event()
        self._stored = deque[Digest]()  # Threads append to it.
        self._received_bytes: dict[object, int] = {}  # By the fetch.
        self._reason = ""
        self._denied = False
        self._has_store_failed = False
        self._is_queued = False

    async def reports(self, work: Coroutine[Any, Any, None], *, is_streamed: bool) -> Reports:
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: self._changed.set())
        try:
            while is_streamed and not task.done():
                await wait_for_event(self._changed, TICK_SECONDS)
                self._changed.clear()
                if not task.done():
                    yield self._report(is_last=False)
            try:
                await task
            except (StoreError, TransferError) as error:
                self._fail(error)
            yield self._report(is_last=True)
        finally:
            task.cancel()

    async def receive(self, downloads: DownloadStore, chunks: AsyncIterator[bytes]) -> None:
        body = bytearray()
        async for chunk in chunks:
            body += chunk
            self._received_bytes[chunks] = len(body)
            if len(body) > 2 * MAX_SENT_BYTES:
                raise ContentTooLarge("a batch of blobs", 2 * MAX_SENT_BYTES)

        listing_end = body.find(b"\n")
        try:
            blobs = msgspec.json.decode(body[:listing_end], type=BlobBatchRequest).blobs
        except DECODE_ERRORS as error:
            raise MalformedRequest(f"the batch does not begin with the list of its blobs: {error}") from error
        contents = split_batch(blobs, body, listing_end + 1)
        del body

        allowed = {}
        denied = set(filter(self._is_excluded, {blob.reason.repository for blob in blobs}))
        for blob in blobs:
            digest = Digest.parse(blob.digest)
            count_received(blob.reason, len(contents.get(digest, b"")))
            if digest in contents and blob.reason.repository not in denied:
                allowed[digest] = contents[digest]

        async def store(digest: Digest, content: bytes) -> None:
            try:
                await downloads.store_whole(digest, content, lambda _: True)
                self._stored.append(digest)
            except StoreError as error:
                self._fail(error)

        await run_all(map(store, allowed, allowed.values(), strict=True))

    def _is_excluded(self, repository: str) -> bool:
        exclusion = self._this_member.read_blocking(partial(own_exclusion, self._this_member.member, repository))
        self._reason = self._reason or exclusion or ""
        return exclusion is not None

    def _fail(self, error: Exception) -> None:
        self._reason = self._reason or f"{type(error).__name__}: {error}"
        self._has_store_failed |= isinstance(error, StoreFull | StoreFailed)

    def _report(self, *, is_last: bool) -> KeepResponse:
        own = self._this_member
        stored = tuple(str(self._stored.popleft()) for _ in range(len(self._stored)))
        progress = (stored, sum(self._received_bytes.values()), self._reason, self._denied, self._has_store_failed)
        return KeepResponse(own.member, own.region, own.store_id, *progress, self._is_queued, is_last)


class _Keep(_Copy):
    def __init__(self, this_member: ThisMember, request: KeepRequest) -> None:
        super().__init__(this_member)
        self._request = request
        self._transfer_reason = TransferReason(request.cause, request.repository)
        self._sizes = {Digest.parse(text): size_bytes for text, size_bytes in request.blobs}
        self._missing = set(self._sizes)
        self._described = {Digest.parse(blob.digest): blob for blob in request.unrecorded}

    async def run(self) -> None:
        request = self._request
        self._denied = self._is_excluded(request.repository)
        if self._denied:
            return
        for digest in self._sizes if request.verify else ():
            await verify_stored(self._this_member.store, digest)

        deadline = asyncio.get_running_loop().time() + request.wait_seconds
        with suppress(TimeoutError):  # Confirming gets a few seconds, which the caller adds to its timeout.
            async with asyncio.timeout(max(request.wait_seconds, LATE_SECONDS)) as timeout, task_group() as group:
                if request.upload:
                    await self._follow(
                        RemoteUpload(request.upload.member, request.repository, request.upload.upload_id)
                    )
                for batch in batched(self._sizes, BATCH_SIZE, strict=False):
                    missing = await self._confirm(batch)
                    if missing and request.priority != "none":
                        group.create_task(self._fetch(missing))
                if request.wait_seconds:
                    timeout.reschedule(deadline)

    async def _follow(self, upload: RemoteUpload) -> None:
        replicator = self._this_member.replicator
        assert replicator
        if self._described:
            await replicator.adopt_upload(upload, self._describe(next(iter(self._described))))
            return
        async with aclosing(replicator.follow_upload(upload)) as updates:
            async for received_bytes in updates:
                self._received_bytes[upload] = received_bytes
                self._changed.set()
        self._reason = "the member does not follow the upload"

    async def _confirm(self, digests: Sequence[Digest]) -> list[Digest]:
        """Confirm the blobs that are stored, and return the others."""

        def on_stored(digest: Digest) -> None:
            self._missing.discard(digest)
            self._stored.append(digest)

        await self._this_member.confirm({digest: self._sizes[digest] for digest in digests}, on_stored)
        return [digest for digest in digests if digest in self._missing]

    async def _fetch(self, digests: Sequence[Digest]) -> None:
        """Fetch each blob as soon as it is known. This member may not have applied its record yet."""
        async with task_group() as group:
            while digests:
                fetches = {fetch.digest: fetch for fetch in await self._fetch_requests(digests)}
                for batch in message_batches(fetches.values()):
                    group.create_task(self._await_fetches(batch))
                digests = [digest for digest in digests if digest not in fetches and self._request.wait_seconds]
                await asyncio.sleep(RETRY_SECONDS if digests else 0)

    async def _await_fetches(self, fetches: list[BlobRequest]) -> None:
        assert self._this_member.replicator
        async with aclosing(self._this_member.replicator.fetch_copies(fetches)) as updates:
            async for progress in updates:
                await self._confirm(progress.stored)
                self._received_bytes[updates] = progress.received_bytes
                self._is_queued = progress.is_queued
                self._reason = self._reason or progress.reason
                self._has_store_failed |= progress.has_store_failed
                if not self._request.wait_seconds:
                    return
                if self._missing:  # Otherwise the last report follows at once.
                    self._changed.set()

    def _describe(self, digest: Digest) -> BlobRequest:
        blob = self._described[digest]
        return BlobRequest(digest, blob.size_bytes, (StoreId(self._request.source_store),), blob.parts)

    async def _fetch_requests(self, digests: Sequence[Digest]) -> list[BlobRequest]:
        """Describe the blobs as the request does if the log may lack them, and otherwise as the state does."""
        fetches = [self._describe(digest) for digest in digests if digest in self._described]
        if recorded := [digest for digest in digests if digest not in self._described]:
            fetches += (await self._this_member.blob_requests(recorded)).values()
        if self._request.priority == "demand":
            return [replace(fetch, reason=self._transfer_reason) for fetch in fetches]
        return await self._this_member.read_local(lambda txn: [self._as_background(txn, fetch) for fetch in fetches])

    def _as_background(self, txn: ReadTxn, fetch: BlobRequest) -> BlobRequest:
        reason = self._transfer_reason
        repositories = txn.repositories_with(fetch.digest, MAX_COPY_REPOSITORIES)
        if not reason.repository and len(set(map(project_of, repositories))) == 1:
            reason = TransferReason(reason.cause, repositories[0])
        return replace(fetch, priority=Priority.POLICY, reason=reason)


def require_own_store(member: ClusterMember, report: KeepResponse) -> KeepResponse:
    """Return the report. Raises PeerProtocolError if it is from another store than the member has published."""
    if member.store not in ("", report.store_id):
        raise PeerProtocolError("it has another store than it has published")
    return report


async def request_copies(
    cluster: ClusterClient, member: ClusterMember, request: KeepRequest
) -> KeepResponse | UnreachableMember:
    """Send a request that is not streamed to a member, which may be this one."""
    try:
        (reply,) = await cluster.call_each([member.name], keep, request)
        return require_own_store(member, reply) if isinstance(reply, KeepResponse) else reply
    except (PeerError, StateRejected, sqlite.Error) as error:  # The last two are failures of this member's own state.
        return UnreachableMember(member.name, member.region, str(error))


def blob_sizes(blobs: Sequence[Blob]) -> tuple[tuple[str, int], ...]:
    """Return the value of `KeepRequest.blobs`."""
    return tuple((str(blob.digest), blob.size_bytes) for blob in blobs)


async def verify_copies(
    cluster: ClusterClient, layout: Layout, stores_by_blob: Mapping[Blob, Sequence[str]]
) -> dict[Blob, set[str]]:
    """Have stores read their copies, and return the stores in which each blob is intact.

    Call this before another copy is given up. A store that finds its copy missing or corrupt starts to fetch it again.
    """
    intact = {blob: set[str]() for blob in stores_by_blob}

    async def verify_at(member: ClusterMember) -> None:
        blobs = [blob for blob, stores in stores_by_blob.items() if member.store in stores]
        for batch in verification_batches(blobs):
            request = KeepRequest(blob_sizes(batch), "background", verify=True, cause=TransferCause.REPAIR)
            reply = await request_copies(cluster, member, request)
            if isinstance(reply, UnreachableMember):
                return
            for blob in batch:
                if str(blob.digest) in reply.stored:
                    intact[blob].add(member.store)

    one_member_per_store = {member.store: member for member in layout.available}
    await run_all(map(verify_at, one_member_per_store.values()))
    return intact


def verification_batches(blobs: Sequence[Blob]) -> Iterator[list[Blob]]:
    """Divide blobs into batches that a store reads within seconds, in their order."""
    batch: list[Blob] = []
    size_bytes = 0
    for blob in blobs:
        if batch and (len(batch) == BATCH_SIZE or size_bytes + blob.size_bytes > MAX_VERIFY_BYTES):
            yield batch
            batch = []
            size_bytes = 0
        batch.append(blob)
        size_bytes += blob.size_bytes
    if batch:
        yield batch
