"""The replica side of a durable push: store and confirm copies of blobs for a push in any region.

A blob is confirmed only if this node's own store has it, verified and synced under its final name. Confirming a blob
touches its file, which protects it from garbage collection for an hour. By then the manifest is in the log or the push
has failed.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

from consensus.errors import StateRejected
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.model.projects import project_of
from consensus.system import clock, sqlite
from consensus.system.tasks import task_group
from node.cluster.calls import PeerCall, peer_call
from node.cluster.roles import limited_roles
from node.cluster.stores import is_leaving
from node.cluster.this_member import ThisMember
from node.metadata.watch import ANY_WRITE, StateWatch
from node.replicator.rpc import RangeComplete, RangeProgress
from node.runtime import threads
from node.schemas.replication import (
    StoreCopiesRequest,
    StoreCopiesResponse,
    UploadPrefetchRequest,
    UploadPrefetchResponse,
)
from node.storage.base import NodeStore
from replication.fetch.fetcher import MAX_TRANSFERS
from replication.fetch.sources import BlobRequest, TransferError
from replication.peers.messages import RemoteUpload
from replication.placement.rules import denied_regions
from replication.stores import StoreError

MAX_CONCURRENT_CONFIRMS = 4  # Applies both per request and across all requests.
# Minimum time allowed for confirming local blobs. The caller times out a few seconds after the wait that it requested.
CONFIRM_SECONDS = 3.0
FETCH_BATCH_SIZE = 100  # Once this many blobs are found missing, they are fetched before any more are checked.
MAX_GATEWAY_FETCHES = 4  # Across all requests to this gateway.
MAX_NODE_FETCHES = MAX_TRANSFERS // 3  # Across all gateways. This leaves half of a project's part for client pulls.


class CopyFetcher(Protocol):
    """The part of the replicator's interface that fetches blobs into this node's store."""

    def subscribe(self, request: BlobRequest, start: int, stop: int) -> AsyncGenerator[RangeProgress, None]:
        """Fetch a blob and yield progress messages.

        The last message reports that the bytes [start, stop) are verified. For an empty range, it reports that the
        whole blob is durable.

        Raises:
            TransferError: the blob could not be fetched.
            StoreError: the local store failed.
        """

    async def prefetch_upload(self, upload: RemoteUpload, blob: BlobRequest | None) -> bool:
        """Prefetch an upload on another node until it is committed as `blob`. Return False if it is not prefetched."""


class CopyHolder:
    """One gateway's handler for copy requests. The node's `gateways` processes share the fetch limit."""

    def __init__(
        self, this_member: ThisMember, blobs: NodeStore, replicator: CopyFetcher, watch: StateWatch, *, gateways: int
    ) -> None:
        self._watch = watch
        self._this_member = this_member
        self._blobs = blobs
        self._replicator = replicator
        self._confirm_slots = asyncio.Semaphore(MAX_CONCURRENT_CONFIRMS)
        self._fetch_slots = asyncio.Semaphore(max(1, min(MAX_GATEWAY_FETCHES, MAX_NODE_FETCHES // gateways)))

    async def store_copies(
        self, repository: RepositoryName, blobs: Mapping[Digest, int], wait_seconds: float
    ) -> StoreCopiesResponse:
        """Report which of `blobs` (digests with their sizes) are stored durably, and fetch the others.

        This waits up to `wait_seconds`, until every blob is stored or has failed. If there are too many blobs to
        confirm in time, the reply lists a subset, and the caller leaves those out of its next request.

        Raises:
            StoreError: the local store failed.
            StateRejected, sqlite.Error: the state database cannot be read.
        """
        this_member = self._this_member
        started_at = clock.monotonic()
        make_reply = partial(
            StoreCopiesResponse, member=this_member.member, region=this_member.region, store_id=this_member.store_id
        )
        if await self._is_excluded(repository):
            return make_reply(denied=True, reason="its role or a residency rule excludes this member")
        if await this_member.read_local(lambda txn: is_leaving(txn, this_member.member)):
            return make_reply(denied=True, reason="the member is being removed")

        missing = {*blobs}
        reasons = list[str]()
        unchecked = iter(blobs.items())
        with suppress(TimeoutError):
            async with asyncio.timeout(max(wait_seconds, CONFIRM_SECONDS)):
                while batch := await self._confirm_next(unchecked, missing):
                    remaining_seconds = started_at + wait_seconds - clock.monotonic()
                    if remaining_seconds > 0:
                        async with asyncio.timeout(remaining_seconds):
                            await self._fetch_all(project_of(repository.value), batch, missing, reasons)

        stored = tuple(str(digest) for digest in blobs if digest not in missing)
        downloaded = await this_member.received_bytes(missing) if missing else 0
        return make_reply(stored=stored, received_bytes=downloaded, reason=reasons[0] if reasons else "")

    async def prefetch_upload(self, upload: RemoteUpload, blob: BlobRequest | None) -> UploadPrefetchResponse:
        """Prefetch an upload on another node, unless the policy excludes this region for its repository.

        `blob` is set once the upload has been committed.
        """
        is_excluded = await self._is_excluded(RepositoryName.parse(upload.repository))
        is_prefetching = not is_excluded and await self._replicator.prefetch_upload(upload, blob)
        return UploadPrefetchResponse(
            member=self._this_member.member, region=self._this_member.region, mirroring=is_prefetching
        )

    async def _is_excluded(self, repository: RepositoryName) -> bool:
        this_member = self._this_member
        active, limited = await this_member.read_local(lambda txn: (txn.policy(), limited_roles(txn)))
        return this_member.member in limited or this_member.region in denied_regions(active.policy, repository.value)

    async def _confirm_next(self, unchecked: Iterator[tuple[Digest, int]], missing: set[Digest]) -> list[Digest]:
        """Check further blobs, remove the stored ones from `missing`, and return the next batch to fetch.

        Only a few are checked at a time, so that all requests progress.
        """
        batch: list[Digest] = []

        async def worker() -> None:
            while len(batch) < FETCH_BATCH_SIZE and (blob := next(unchecked, None)):
                digest, size_bytes = blob
                if await self._confirm(digest, size_bytes):
                    missing.discard(digest)
                else:
                    batch.append(digest)

        async with task_group() as group:
            for _ in range(MAX_CONCURRENT_CONFIRMS):
                group.create_task(worker())
        return batch

    async def _confirm(self, digest: Digest, size_bytes: int) -> bool:
        async with self._confirm_slots:
            return await threads.run(self._blobs.committers, partial(self._blobs.confirm, digest, size_bytes))

    async def _fetch_all(self, project: str, batch: list[Digest], missing: set[Digest], reasons: list[str]) -> None:
        """Fetch the blobs, and remove each from `missing` once it is stored. Failures are appended to `reasons`."""
        async with task_group() as group:
            try:
                async for request in self._requests_when_recorded(batch):
                    group.create_task(self._fetch(replace(request, project=project), missing, reasons))
            except (StateRejected, sqlite.Error) as error:
                reasons.append(f"{type(error).__name__}: {error}")

    async def _requests_when_recorded(self, digests: list[Digest]) -> AsyncIterator[BlobRequest]:
        """Yield the fetch request of each blob as soon as this member's state has the blob in a repository."""
        unknown = set(digests)
        changes = self._watch.subscribe(ANY_WRITE)
        while unknown:
            requests = await self._this_member.blob_requests([*unknown])
            for request in requests.values():
                yield request

            unknown -= requests.keys()
            if unknown:
                await changes.wait()

    async def _fetch(self, request: BlobRequest, missing: set[Digest], reasons: list[str]) -> None:
        """Fetch one blob, and remove it from `missing` once it is stored."""
        size_bytes = request.size_bytes
        try:
            # An empty range at the end of the blob completes only when the whole blob is verified and durable.
            progress = self._replicator.subscribe(request, size_bytes, size_bytes)
            async with self._fetch_slots, aclosing(progress) as messages:
                async for message in messages:
                    if isinstance(message, RangeComplete):
                        break
            if await self._confirm(request.digest, size_bytes):
                missing.discard(request.digest)
        except (TransferError, StoreError) as error:
            reasons.append(f"{type(error).__name__}: {error}")


@peer_call("copies", processing_seconds=lambda request: request.wait_seconds)
async def copies(holder: CopyHolder, request: StoreCopiesRequest) -> StoreCopiesResponse:
    """Store copies of blobs at the member, and return which ones it has stored."""
    blobs = {Digest.parse(text): size_bytes for text, size_bytes in request.blobs}
    return await holder.store_copies(RepositoryName.parse(request.repository), blobs, request.wait_seconds)


@peer_call("upload-mirrors")
async def upload_mirrors(holder: CopyHolder, request: UploadPrefetchRequest) -> UploadPrefetchResponse:
    """Announce an upload to the member, so that it can prefetch the data. This name is a route label in metrics."""
    upload = RemoteUpload(request.member, RepositoryName.parse(request.repository).value, request.upload_id)
    blob = None
    if completed := request.blob:
        locations = (StoreId(request.store_id),)
        project = project_of(upload.repository)
        blob = BlobRequest(
            Digest.parse(completed.digest), completed.size_bytes, locations, completed.parts, project=project
        )
    return await holder.prefetch_upload(upload, blob)


COPY_CALLS: tuple[PeerCall[CopyHolder, Any, Any], ...] = (copies, upload_mirrors)
