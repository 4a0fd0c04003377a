"""Blob upload sessions, from the first byte until the blob is recorded in the log.

A request locks an upload only while it runs, so any gateway of the node can serve the next request. Data is passed as
an async iterator. If the iterator raises because the client disconnected, the data received so far is kept and the
client can resume. `node.registry.upload_retries` handles the requests that a client sends again instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import Protocol

from consensus.model.names import Digest, RepositoryName
from consensus.model.parts import MIN_MULTIPART_BYTES
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.system import clock
from consensus.system.backlog import Backlog
from consensus.system.backoff import Backoff
from consensus.system.hold import remaining_hold
from node.errors import (
    ContentTooLarge,
    RuleViolated,
    TooManyUploads,
    UploadLengthMismatch,
    UploadOutOfOrder,
    UploadProgress,
    UploadUnknown,
)
from node.registry.checks import ContentChecks
from node.registry.intents.writer import IntentWriter
from node.registry.purposes import CONTINUATION, Requester
from node.registry.rules import Addition, ArrivingBlob
from node.registry.upload_ids import UploadIds, opener_of, split_offset
from node.registry.upload_retries import (
    BodyWriter,
    Chunks,
    ResentBytesDiffer,
    find_intended_ranges,
    read_ranges,
    resend_offsets,
    yield_if_stalled,
)
from node.storage.base import require_not_erased
from node.telemetry.waits import WaitReason, waiting
from replication.stores import BlobStore, StoreError, Upload, UploadBusy, UploadNotFound, UploadStore, owner_of

LOCK_WAIT_SECONDS = 5.0  # Long enough for a stalled request to release the upload.
FINISH_WAIT_SECONDS = 30.0  # A repeated final request may also have to wait for the first one to commit the blob.
KEEP_OPEN_SECONDS = 10.0  # How often a long upload keeps the write intent of its repository from ending.
MAX_LOCK_WAITERS = 256  # Per gateway. Further requests for a locked upload fail immediately.
MAX_UNCHECKED_BYTES = 1024 * 1024  # For a body up to this size, the free space is checked only when it is written.

_MIN_POLL_SECONDS = 0.01
_MAX_POLL_SECONDS = 0.25
_ROOM_POLL_SECONDS = 1.0  # The uploads that other gateways end are counted this often.

Mount = Callable[[Requester, RepositoryName, Digest, RepositoryName | None], Awaitable[bool]]


@dataclass(frozen=True, slots=True)
class ChunkRange:
    """The offset and length of an upload chunk, in bytes."""

    start: int
    length: int


@dataclass(frozen=True, slots=True)
class UploadLimits:
    """Limits on the number of open uploads (per node and per client) and on the size of a blob."""

    uploads: int
    uploads_per_client: int
    blob_bytes: int


class UploadListener(Protocol):
    """The listener of an upload that other stores copy while it arrives. It slows the client down to their speed."""

    async def on_growing(self, size_bytes: int) -> None:
        """Report the size of the upload, and wait until more may be read."""

    def on_committed(self, blob: BlobDescriptor) -> None:
        """Report that the upload has been committed as the given blob."""

    async def before_response(self) -> None:
        """Wait until the client may learn that the blob is stored."""


class UploadService:
    """The upload sessions of one node. Besides the errors listed, methods propagate store and log errors.

    A method with a `requester` calls `authorize_add` before it reads any data, and again as the size and the digest
    become known.
    """

    def __init__(  # noqa: PLR0913
        self,
        sessions: UploadStore,
        blobs: BlobStore,
        *,
        intents: IntentWriter,
        mount: Mount,
        upload_ids: UploadIds,
        limits: UploadLimits,
        checks: ContentChecks,
        writes: Backlog,
        listener_for: Callable[[RepositoryName, str, int], UploadListener | None] = lambda *_: None,
        check_accepting: Callable[[], None] = lambda: None,
        check_store: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the service. `mount` is `Registry.mount_blob`.

        `check_accepting` raises to refuse a new upload, and `check_store` raises to refuse any request to an upload.
        """
        self._sessions = sessions
        self._blobs = blobs
        self._intents = intents
        self._mount = mount
        self._upload_ids = upload_ids
        self._limits = limits
        self._checks = checks
        self._writes = writes
        self._listener_for = listener_for
        self._check_accepting = check_accepting
        self._check_store = check_store
        self._lock_waiters = 0

    async def wait_for_room(self, client: str, disconnected: asyncio.Future[None]) -> None:
        """Hold the request while the node or the client is at its limit of open uploads. Raises TooManyUploads."""
        self._check_store()
        owner = self._upload_ids.owner(client)
        if not await self._check_open_uploads(owner):
            return
        with waiting(WaitReason.UPLOAD):
            while refusal := await self._check_open_uploads(owner):
                if disconnected.done() or not remaining_hold():
                    raise refusal
                await asyncio.wait([disconnected], timeout=min(_ROOM_POLL_SECONDS, remaining_hold()))

    async def begin(
        self,
        requester: Requester,
        repository: RepositoryName,
        algorithm: str,
        *,
        client: str = "",
        digest: Digest | None = None,
        authorization: bytes | None = None,
    ) -> UploadProgress:
        """Start an empty upload that counts against the client's limit.

        `digest` is the blob that it may be for, and `authorization` the header of the request.

        Raises:
            RuleViolated: a quota is full, and does not count that blob yet.
            TooManyUploads: the node or the client has reached its limit.
            RegionDenied: a residency rule denies this region.
            StateUnconfirmed: this node is partitioned, so the upload could not be completed.
        """
        await self._authorize(requester, repository, ArrivingBlob(digest, 1, is_start=True))
        upload = await self._begin(repository, algorithm, client, authorization)
        await upload.suspend()
        return self._progress(repository, upload)

    async def append(
        self,
        requester: Requester,
        repository: RepositoryName,
        signed_id: str,
        chunks: Chunks,
        span: ChunkRange | None,
        *,
        declared_bytes: int = 0,
    ) -> UploadProgress:
        """Append data to an upload, except for any that it already has from a failed attempt.

        `declared_bytes` is the length of the data, or 0 if it is unknown.

        Raises:
            RuleViolated: the blob cannot fit in a quota. The upload has been removed.
            UploadUnknown: the upload does not exist.
            UploadBusy: another request is using the upload.
            UploadOutOfOrder: `span` neither starts at the upload's current offset nor repeats a failed request.
            UploadLengthMismatch: the data is longer or shorter than `span`.
            ContentTooLarge: the blob would exceed the size limit.
        """
        async with self._locked(repository, signed_id) as upload:
            if upload.is_committed:
                await self._checks.authorize_add(requester, Addition(repository))
                raise UploadUnknown

            body = self._body_writer(repository, upload, signed_id, span)
            is_received = False
            start = _start(upload, signed_id, span)
            chunks = await self._authorized(
                requester, repository, None, chunks, start=start, declared_bytes=declared_bytes
            )
            await self._require_space(start + declared_bytes - upload.offset)
            try:
                await self._receive(repository, upload, chunks, span, body=body)
                is_received = True
            finally:
                body.record(acknowledged=is_received)
            await upload.suspend()

        next_offset = body.stop if body.size_bytes else upload.offset
        return replace(self._progress(repository, upload), next_offset=next_offset)

    async def finish(
        self,
        requester: Requester,
        repository: RepositoryName,
        signed_id: str,
        chunks: Chunks,
        *,
        span: ChunkRange | None,
        digest: Digest,
        declared_bytes: int = 0,
    ) -> None:
        """Append the final data, if any, and add the blob to the repository.

        If the log is unavailable, the verified data is kept and a retry does not have to send it again. This method
        raises the same errors as `append`, and DigestMismatch if the data does not match `digest`.
        """
        try:
            async with self._locked(repository, signed_id, FINISH_WAIT_SECONDS) as upload:
                if upload.is_committed:  # An earlier attempt committed the upload, and this is the same data again.
                    await self._checks.authorize_add(requester, Addition(repository))
                    async with yield_if_stalled(upload, chunks) as watched_chunks:
                        await _discard(watched_chunks)
                    await self._commit(repository, upload, digest)
                    return

                body = self._body_writer(repository, upload, signed_id, span)
                start = _start(upload, signed_id, span)
                if declared_bytes:
                    chunks = await self._authorized(
                        requester, repository, digest, chunks, start=start, declared_bytes=declared_bytes
                    )
                    await self._require_space(start + declared_bytes - upload.offset)
                else:  # Usually there is no data, and the commit makes the only check.
                    chunks = self._within_quotas(
                        requester, repository, digest, chunks, start=start, allowed_bytes=start
                    )
                try:
                    await self._receive(repository, upload, chunks, span, body=body)
                finally:
                    body.record(acknowledged=False)
                await self._commit_as_intended(requester, repository, upload, digest)
        except (UploadUnknown, UploadNotFound) as error:
            await self._checks.authorize_add(requester, Addition(repository))
            self._upload_ids.verify(signed_id, repository)
            if not await self._mount(CONTINUATION, repository, digest, repository):
                raise UploadUnknown from error
            await _discard(chunks)  # The upload was already completed, but the response was lost.

    async def push(  # noqa: PLR0913
        self,
        requester: Requester,
        repository: RepositoryName,
        chunks: Chunks,
        digest: Digest,
        client: str = "",
        *,
        declared_bytes: int = 0,
        on_start: Callable[[str], None] | None = None,
        until_recorded: bool = False,
    ) -> None:
        """Upload a whole blob in one call. On failure the upload is removed. Errors are as for `begin` and `finish`.

        `on_start` is called with the signed ID of the upload. With `until_recorded`, the call uses no write intent, so
        the state has the blob when it returns. No other store follows such an upload.
        """
        chunks = await self._authorized(requester, repository, digest, chunks, start=0, declared_bytes=declared_bytes)
        await self._require_space(declared_bytes)
        upload = await self._begin(repository, digest.algorithm, client)
        if on_start:
            on_start(self._upload_ids.sign(upload.upload_id, repository))
        await self._fill_and_commit(repository, upload, chunks, digest, until_recorded=until_recorded)

    async def _fill_and_commit(
        self,
        repository: RepositoryName,
        upload: Upload,
        chunks: Chunks,
        digest: Digest,
        *,
        until_recorded: bool = False,
    ) -> None:
        try:
            body = self._body_writer(repository, upload, "", None)
            await self._receive(repository, upload, chunks, None, body=body, is_followed=not until_recorded)
            await self._commit(repository, upload, digest, until_recorded=until_recorded)
        except BaseException:
            await upload.abort()
            raise

    async def progress(self, repository: RepositoryName, signed_id: str) -> UploadProgress:
        """Return the upload's progress.

        Raises:
            UploadUnknown: the upload does not exist.
        """
        async with self._locked(repository, signed_id) as upload:
            progress = self._progress(repository, upload)
        if progress.offset == 1:  # `Range: 0-0` also stands for an empty upload, so the client stays at its own offset.
            _, url_offset = split_offset(signed_id)
            return replace(progress, next_offset=min(1, url_offset))
        return progress

    def verify_id(self, repository: RepositoryName, signed_id: str) -> str:
        """Verify a signed ID and return the store's ID for the upload, which may have ended.

        Raises:
            UploadUnknown: this node did not issue the ID for this repository.
        """
        return self._upload_ids.verify(signed_id, repository)

    async def cancel(self, repository: RepositoryName, signed_id: str) -> None:
        """Remove the upload and its data.

        Raises:
            UploadUnknown: the upload does not exist.
        """
        async with self._locked(repository, signed_id) as upload:
            await upload.abort()

    async def _begin(
        self, repository: RepositoryName, algorithm: str, client: str, authorization: bytes | None = None
    ) -> Upload:
        """Create an upload session, then check residency.

        The order matters. A full disk must be reported immediately, and with a full disk the state may never catch up.
        """
        self._check_store()
        owner = self._upload_ids.owner(client)
        if refusal := await self._check_open_uploads(owner):
            raise refusal

        may_wait = self._checks.may_wait(repository)
        upload = await self._sessions.begin(algorithm, f"{owner}-{opener_of(authorization)}", on_disk=may_wait)
        try:
            await self._checks.authorize_add(CONTINUATION, Addition(repository), linearizable=True)
            self._check_accepting()
        except BaseException:
            await upload.abort()
            raise
        return upload

    async def _check_open_uploads(self, owner: str) -> TooManyUploads | None:
        count = await self._sessions.count()
        if count.total() >= self._limits.uploads:
            return TooManyUploads(self._limits.uploads)
        if count[owner] >= self._limits.uploads_per_client:
            return TooManyUploads(self._limits.uploads_per_client, "a single client")
        return None

    async def _require_space(self, size_bytes: int) -> None:
        """Refuse new bytes that cannot fit on the disk before the client sends them. Raises StoreFull."""
        if size_bytes > MAX_UNCHECKED_BYTES:
            await self._sessions.require_space(size_bytes)

    @asynccontextmanager
    async def _locked(
        self, repository: RepositoryName, signed_id: str, wait_seconds: float | None = None
    ) -> AsyncIterator[Upload]:
        self._check_store()
        try:
            upload = await self._lock(self._upload_ids.verify(signed_id, repository), wait_seconds or LOCK_WAIT_SECONDS)
        except UploadNotFound as error:
            raise UploadUnknown from error
        try:
            yield upload
        except RuleViolated:
            await upload.abort()
            raise
        finally:
            await upload.suspend()

    async def _lock(self, upload_id: str, wait_seconds: float) -> Upload:
        """Lock an upload. A retry often arrives before the node has noticed that the first attempt has failed."""
        deadline = clock.monotonic() + wait_seconds
        backoff = Backoff(_MIN_POLL_SECONDS, _MAX_POLL_SECONDS)
        while True:
            try:
                return await self._sessions.resume(upload_id)
            except UploadBusy:
                if clock.monotonic() >= deadline or self._lock_waiters >= MAX_LOCK_WAITERS:
                    raise
            self._lock_waiters += 1
            try:
                await asyncio.sleep(backoff.next_delay())
            finally:
                self._lock_waiters -= 1

    def _body_writer(
        self, repository: RepositoryName, upload: Upload, signed_id: str, span: ChunkRange | None
    ) -> BodyWriter:
        """Decide where the body of a request may belong, and return its writer."""
        _, url_offset = split_offset(signed_id)
        start = span.start if span else url_offset
        failed_starts = [body.start for body in upload.bodies[-1:] if not body.acknowledged]
        if start > upload.offset or (span and start not in (upload.offset, *failed_starts)):
            raise UploadOutOfOrder(self._progress(repository, upload))
        if span and start + span.length > self._limits.blob_bytes:
            raise ContentTooLarge("a blob", self._limits.blob_bytes)

        offsets = [start] if span and start < upload.offset else resend_offsets(upload, start)
        return BodyWriter(upload, offsets, is_placed=span is not None, max_bytes=self._limits.blob_bytes)

    async def _authorize(self, requester: Requester, repository: RepositoryName, blob: ArrivingBlob) -> float:
        """Check a blob, and return the size in bytes up to which it needs no further check."""
        grant = await self._checks.authorize_add(requester, Addition(repository, arriving=blob))
        return grant.blob_bytes

    async def _authorized(
        self,
        requester: Requester,
        repository: RepositoryName,
        digest: Digest | None,
        chunks: Chunks,
        *,
        start: int,
        declared_bytes: int,
    ) -> Chunks:
        """Check the chunks that follow the first `start` bytes of a blob. The result raises once they cannot fit."""
        allowed_bytes = await self._authorize(requester, repository, ArrivingBlob(digest, start + declared_bytes))
        return self._within_quotas(requester, repository, digest, chunks, start=start, allowed_bytes=allowed_bytes)

    async def _within_quotas(
        self,
        requester: Requester,
        repository: RepositoryName,
        digest: Digest | None,
        chunks: Chunks,
        *,
        start: int,
        allowed_bytes: float,
    ) -> Chunks:
        """Yield the chunks, and check the blob again whenever it outgrows the size that was last allowed."""
        size_bytes = start
        async for chunk in chunks:
            size_bytes += len(chunk)
            if size_bytes > allowed_bytes:
                allowed_bytes = await self._authorize(requester, repository, ArrivingBlob(digest, size_bytes))
            yield chunk

    async def _receive(
        self,
        repository: RepositoryName,
        upload: Upload,
        chunks: Chunks,
        span: ChunkRange | None,
        *,
        body: BodyWriter,
        is_followed: bool = True,
    ) -> None:
        is_announced = not is_followed
        listener = None
        kept_open_at = clock.monotonic()
        async with yield_if_stalled(upload, chunks) as watched_chunks:
            async for chunk in watched_chunks:
                if span and body.size_bytes + len(chunk) > span.length:
                    raise UploadLengthMismatch(
                        f"the chunk is longer than the {span.length} bytes declared in Content-Range"
                    )
                try:
                    await body.write(chunk)
                except ResentBytesDiffer as error:
                    raise UploadOutOfOrder(self._progress(repository, upload)) from error
                if clock.monotonic() - kept_open_at > KEEP_OPEN_SECONDS:
                    await self._intents.keep_open(repository)
                    kept_open_at = clock.monotonic()
                if not is_announced and upload.offset >= MIN_MULTIPART_BYTES:  # Smaller blobs are quick to copy later.
                    is_announced = True
                    listener = self._listener(repository, upload, upload.offset)
                if listener:
                    await listener.on_growing(upload.offset)
        if span and body.size_bytes != span.length:
            raise UploadLengthMismatch(
                f"the chunk has {body.size_bytes} bytes, but Content-Range declares {span.length}"
            )

    async def _commit_as_intended(
        self, requester: Requester, repository: RepositoryName, upload: Upload, digest: Digest
    ) -> None:
        """Commit the upload or, if the digest shows that its requests were meant differently, a corrected copy."""
        is_doubtful = len(upload.bodies) > 1 and not await upload.has_digest(digest)
        ranges = await find_intended_ranges(upload, digest) if is_doubtful else None
        if ranges is None:
            await self._commit(repository, upload, digest, requester=requester)
            return

        await self._checks.authorize_add(requester, Addition(repository))
        corrected = await self._sessions.begin(digest.algorithm, owner_of(upload.upload_id))
        await self._fill_and_commit(repository, corrected, read_ranges(upload, ranges), digest)
        with suppress(StoreError):
            await upload.abort()

    async def _commit(
        self,
        repository: RepositoryName,
        upload: Upload,
        digest: Digest,
        *,
        requester: Requester = CONTINUATION,
        until_recorded: bool = False,
    ) -> None:
        """Check residency and quotas again, commit the upload, and record the blob in the log or as pending.

        A residency rule may have been added since the upload started. If one is added after this check, residency
        enforcement finds the blob in the log and removes it like any existing blob.
        """
        intent = None if until_recorded else await self._intents.stable_intent(repository, digest)
        addition = Addition(repository, arriving=ArrivingBlob(digest, upload.offset))
        async with self._checks.reserving(requester, addition):
            started = clock.monotonic()
            pending = self._intents.pending_writer(intent, repository)
            with self._writes.item():
                fact = await upload.commit(digest, pending.write if pending else None)
            # Without an intent, the copy can be made while the upload waits for the log.
            listener = None if until_recorded else self._listener(repository, upload, fact.size_bytes)
            if listener:
                listener.on_committed(fact)
            command = RecordBlobs(repository, self._blobs.store_id, (fact,))
            if pending and pending.record:
                self._intents.add(pending.record)
            elif until_recorded:
                await self._intents.record_now(command)
            else:
                with self._writes.item():
                    await self._intents.record(command, intent, repository, fact)

        await require_not_erased(self._blobs, digest, fact.size_bytes, started)
        self._check_accepting()  # The removal of this member may not wait for a blob that was recorded after it began.
        with suppress(StoreError):  # The blob is recorded. Upload expiry removes any leftovers.
            await upload.abort()
        if listener:
            await listener.before_response()

    def _listener(self, repository: RepositoryName, upload: Upload, size_bytes: int) -> UploadListener | None:
        return self._listener_for(repository, self._upload_ids.sign(upload.upload_id, repository), size_bytes)

    def _progress(self, repository: RepositoryName, upload: Upload) -> UploadProgress:
        signed_id = self._upload_ids.sign(upload.upload_id, repository)
        return UploadProgress(repository, signed_id, upload.upload_id, upload.offset, upload.offset)


def _start(upload: Upload, signed_id: str, span: ChunkRange | None) -> int:
    """Return the offset of a request's data in the blob, or 0 if the request may be sending earlier data again."""
    if span:
        return span.start
    _, url_offset = split_offset(signed_id)
    is_in_order = url_offset == upload.offset and all(body.acknowledged for body in upload.bodies)
    return upload.offset if is_in_order else 0


async def _discard(chunks: Chunks) -> None:
    async for _ in chunks:
        pass
