"""Serving a blob whose job is still queued or downloading. Another member's upload is read through a local copy."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from consensus.model.names import Digest, RepositoryName
from node.errors import BlobUnknown, ImageRefused, RegionDenied, UpstreamUnavailable
from node.features.external.upstreams.calls import JobCalls, current_share
from node.features.external.upstreams.messages import MAX_CONTENT_BYTES, MAX_RANGE_BYTES, JobReply, JobRequest
from node.management.hooks import HookContext
from node.registry.purposes import CONTINUATION
from node.registry.remote.unverified import UnverifiedDownload, UnverifiedReader
from node.storage.upload_tail import UploadTailReader, UploadTails
from replication.fetch.sources import TransferAborted
from replication.peers.messages import RemoteUpload, TransferCause, TransferReason
from replication.placement.scan import build_blob_request
from replication.stores import BlobReader, UploadNotFound


class _FollowedJob:
    """The state of one job, which all of a gateway's readers of its blob share. `started` is a reply from that job."""

    def __init__(self, context: HookContext, calls: JobCalls, request: JobRequest, started: JobReply) -> None:
        self._services = context.services()
        self._calls = calls
        self._request = request
        self._member = started.member
        self._early = started.early
        self._size_bytes = size_of(started)
        self._replicator = None if started.member == self._services.this_member.member else context.replicator
        directory = "upload-mirrors" if self._replicator else "uploads"
        self._uploads = UploadTails(context.config.data / directory, context.blobs)
        self.download = UnverifiedDownload(
            self._until_stored(started), self._open_upload, has_started=bool(started.early)
        )
        self.download.set_queued(is_queued=started.is_queued)

    def open(self, start: int, stop: int) -> UnverifiedReader:
        open_stored = partial(self._open_stored, stop=stop)
        return UnverifiedReader(
            self._size_bytes, range(start, stop), self.download, open_stored=open_stored, read_range=self._read_range
        )

    @property
    def _upload(self) -> RemoteUpload | None:
        if self._early is None:
            return None
        return RemoteUpload(self._member, self._early.repository, self._early.signed_upload_id, TransferCause.PULL)

    async def _until_stored(self, reply: JobReply) -> None:
        """Wait until the job has stored its blob, or raise TransferAborted."""
        while not reply.is_done:
            request = replace(self._request, job=reply.job, accepts_early=not self._early, is_queued=reply.is_queued)
            reply = await self._calls.poll_served_blob(self._member, request)
            self.download.set_queued(is_queued=reply.is_queued)
            if reply.early:
                self._early = reply.early
                self.download.start()

    async def _open_upload(self, offset: int) -> UploadTailReader | None:
        upload = self._upload
        if upload is None:
            return None
        with suppress(UploadNotFound):
            if self._replicator:
                upload_id = await self._replicator.locate_followed_upload(upload)
            else:
                upload_id = self._services.registry.uploads.verify_id(RepositoryName(upload.repository), upload.token)
            return await self._uploads.reader(upload_id, offset, 0)
        return None

    async def _open_stored(self, offset: int, *, stop: int) -> BlobReader:
        registry = self._services.registry
        repository = RepositoryName(self._request.repository)
        digest = Digest.parse(self._request.reference)
        store = self._services.this_member.store_id
        build = partial(build_blob_request, reason=TransferReason(TransferCause.PULL, repository.value))
        blob = await self._services.read(lambda txn: build(txn, digest, self._size_bytes, store))
        try:
            grant = await registry.checks.authorize_read(CONTINUATION, repository, blob=digest)
        except (BlobUnknown, ImageRefused, RegionDenied) as error:
            raise TransferAborted(str(error), digest) from error

        if self._replicator and self._upload:  # The fetcher continues where the copy ends.
            await self._replicator.adopt_upload(self._upload, blob)
        return await registry.open_blob(grant, self._size_bytes, offset, stop)

    async def _read_range(self, start: int, stop: int) -> bytes:
        """Return the first bytes of [start, stop) from the upstream, or none if it does not deliver them."""
        stop = min(stop, start + MAX_RANGE_BYTES)
        request = replace(self._request, byte_range=(start, stop), share=current_share())

        async def read_page(offset: int) -> bytes:
            with suppress(UpstreamUnavailable):
                reply = await self._calls.follow(self._member, replace(request, offset=offset))
                if isinstance(reply, JobReply):
                    return reply.content
            return b""

        pages = await asyncio.gather(*map(read_page, range(0, stop - start, MAX_CONTENT_BYTES)))
        content = b"".join(pages)
        return content if len(content) == stop - start else b""


class UnstoredBlobs:
    """The jobs whose blobs one gateway is serving."""

    def __init__(self, context: HookContext, calls: JobCalls) -> None:
        self._context = context
        self._calls = calls
        self._followed: dict[str, _FollowedJob] = {}  # By the id of the job.

    async def open(self, request: JobRequest, started: JobReply, start: int, stop: int) -> BlobReader:
        """Open the bytes [start, stop) of the blob of the job that has replied with `started`."""
        job = self._followed.get(started.job)
        if job is None:
            job = _FollowedJob(self._context, self._calls, request, started)
            job.download.on_unused = partial(self._followed.pop, started.job)
            self._followed[started.job] = job
        return job.open(start, stop)


def size_of(reply: JobReply) -> int:
    """Return the size of a job's blob, or 0 if it is not known yet."""
    return reply.early.size_bytes if reply.early else reply.size_bytes
