"""Starts the copies of each upload, and reads uploads no faster than those copies grow.

The small blobs of a repository are sent together. A large one is fetched by the other member while it arrives. The
manifest then finds the copies done, or nearly so, and its client never waits long without a response. A member that
fails is replaced by the next. If none is left, the upload runs at full speed, and the manifest asks for the rest.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import ExitStack, aclosing, suppress
from functools import partial

from cachetools import TTLCache
from msgspec.structs import replace

from consensus.errors import StateRejected
from consensus.model.names import Digest, RepositoryName
from consensus.model.parts import MIN_MULTIPART_BYTES
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system import clock, sqlite, tracing
from consensus.system.tasks import TaskSet, run_all, task_group
from consensus.system.timeouts import wait_for_event
from replication.copies.messages import MAX_STREAM_SECONDS, FollowedUpload, KeepRequest, PushWait, UnrecordedBlob
from replication.copies.sending import SendQueue
from replication.copies.targets import Target, Targets, choose_targets, is_limited
from replication.peers.directory import PeerError
from replication.peers.messages import BatchedBlob, TransferCause, TransferReason
from replication.timing import BUSY_SECONDS, LATE_SECONDS, RECHECK_SECONDS, SCAN_SECONDS, STALL_SECONDS, TICK_SECONDS

MAX_TASKS = 1024  # Per gateway. Each copies one large upload, or the small ones that arrived together.
MAX_REPOSITORY_UPLOADS = 256
MAX_REMEMBERED_TARGETS = 8192  # Repositories.
LINGER_SECONDS = 0.5  # Small blobs wait for their manifest for at most this long, unless they are enough for a batch.
MARK_SECONDS = 0.01  # The pause between two reads of another gateway's mark in shared memory.
MIN_LAG_BYTES = 2 * 1024 * 1024
# The sockets can buffer about this much, so the client may already be waiting for the response. The pauses within any
# such part of an upload are therefore limited.
BUFFERED_BYTES = 12 * 1024 * 1024
MAX_PAUSE_SECONDS = 12.0


class RepositoryUploads:
    """The uploads of one repository that are being copied, and the rate at which their copies grow."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.uploads: dict[str, CopiedUpload] = {}  # By signed id.
        self.lingering: list[CopiedUpload] = []
        self.is_awaited = asyncio.Event()  # A manifest waits for the lingering uploads.
        self._changed = asyncio.Event()
        self._recent: deque[tuple[float, int]] = deque()  # The monotonic time and the bytes of each advance.
        self._recent_bytes = 0

    def advance(self, size_bytes: int) -> None:
        """Count bytes that a copy has received, and wake the waiters."""
        self._recent.append((clock.monotonic(), size_bytes))
        self._recent_bytes += size_bytes
        self._changed.set()

    def is_far_behind(self) -> bool:
        """Return whether the copies would need more than LATE_SECONDS to catch up."""
        while self._recent and self._recent[0][0] < clock.monotonic() - LATE_SECONDS:
            self._recent_bytes -= self._recent.popleft()[1]
        lag_bytes = sum(upload.lag_bytes for upload in self.uploads.values())
        return lag_bytes > max(MIN_LAG_BYTES, self._recent_bytes)

    async def catch_up(self, max_seconds: float) -> None:
        """Wait until the copies are not far behind, or `max_seconds` have passed."""
        deadline = clock.monotonic() + max_seconds
        while self.is_far_behind() and clock.monotonic() < deadline:
            self._changed.clear()
            await wait_for_event(self._changed, min(TICK_SECONDS, deadline - clock.monotonic()))


class CopiedUpload:
    """An upload and the progress of its copies. It is the `node.registry.uploads.UploadListener` of that upload."""

    def __init__(self, repository: RepositoryUploads, signed_id: str, on_blob: Callable[[CopiedUpload], None]) -> None:
        self.repository = repository
        self.signed_id = signed_id
        self.size_bytes = 0
        self.blob: BlobDescriptor | None = None
        self.received_bytes: dict[str, int] = {}  # By the members for which the client waits.
        self.grown = asyncio.Event()
        self.committed = asyncio.Event()
        self.ended = asyncio.Event()
        self._on_blob = on_blob
        self._progressed_at = clock.monotonic()  # When the copies last grew, or were complete.
        self._pauses: deque[tuple[int, float]] = deque()  # The offset and the seconds of each recent pause.

    @property
    def lag_bytes(self) -> int:
        """The bytes that the slowest of those members lacks, or 0 if the copies have stalled."""
        return self._missing_bytes if clock.monotonic() - self._progressed_at < BUSY_SECONDS else 0

    @property
    def _missing_bytes(self) -> int:
        return max(0, self.size_bytes - min(self.received_bytes.values(), default=self.size_bytes))

    async def on_growing(self, size_bytes: int) -> None:
        """Note the size of the upload, and wait while its copies are far behind."""
        started_at = clock.monotonic()
        if not self._missing_bytes:
            self._progressed_at = started_at
        self.size_bytes = size_bytes
        self.grown.set()

        if self.repository.is_far_behind():
            while self._pauses and self._pauses[0][0] < size_bytes - BUFFERED_BYTES:
                self._pauses.popleft()
            allowed_seconds = MAX_PAUSE_SECONDS - sum(seconds for _, seconds in self._pauses)
            if allowed_seconds > 0:
                await self.repository.catch_up(allowed_seconds)
                self._pauses.append((size_bytes, clock.monotonic() - started_at))

    def on_committed(self, blob: BlobDescriptor) -> None:
        """Note the blob that the upload has become."""
        self.blob = blob
        self.size_bytes = blob.size_bytes
        self.committed.set()
        self._on_blob(self)

    async def before_response(self) -> None:
        """Wait while the copies of this and of earlier uploads are far behind."""
        await self.on_growing(self.size_bytes)

    async def until_committed_or_idle(self) -> None:
        """Return when the upload is a blob, or has not grown for a while, as when another gateway has taken it over."""
        size_bytes = None
        while self.blob is None and self.size_bytes != size_bytes:
            size_bytes = self.size_bytes
            await wait_for_event(self.committed, STALL_SECONDS + MAX_PAUSE_SECONDS)

    def report(self, member: str, received_bytes: int) -> None:
        """Note the progress of a member's copy, for which the client waits from now on."""
        added_bytes = received_bytes - self.received_bytes.setdefault(member, 0)
        if added_bytes > 0:
            self.received_bytes[member] = received_bytes
            self._progressed_at = clock.monotonic()
            self.repository.advance(added_bytes // len(self.received_bytes))


class UploadCopier:
    """The copies of one gateway's uploads. `wait_of` returns what the pushes to a repository wait for. Close it."""

    def __init__(self, targets: Targets, wait_of: Callable[[RepositoryName], PushWait | None]) -> None:
        self._targets = targets
        self._own = targets.members.own
        self._wait_of = wait_of
        self._repositories: dict[str, RepositoryUploads] = {}
        self._by_digest: dict[Digest, CopiedUpload] = {}
        self._queues: dict[str, SendQueue] = {}  # By member.
        self._tasks = TaskSet()
        self.recent_targets = TTLCache[RepositoryName, list[str]](MAX_REMEMBERED_TARGETS, SCAN_SECONDS, clock.monotonic)

    def listener_for(self, name: RepositoryName, signed_id: str, size_bytes: int) -> CopiedUpload | None:
        """Start to copy an upload, unless that has begun. A small one must be committed at once.

        Return None if its push will not wait for copies, or too many uploads are being copied.
        """
        repository = self._repositories.get(name.value) or RepositoryUploads(name.value)
        if upload := repository.uploads.get(signed_id):
            return upload
        wait = self._wait_of(name)
        if wait is None or len(self._tasks) >= MAX_TASKS or len(repository.uploads) >= MAX_REPOSITORY_UPLOADS:
            return None

        self._repositories[name.value] = repository
        upload = repository.uploads[signed_id] = CopiedUpload(repository, signed_id, self._on_blob)
        if size_bytes >= MIN_MULTIPART_BYTES:
            self._tasks.start(self._copy([upload], wait, partial(self._have_fetched, upload)))
        else:
            repository.lingering.append(upload)
            if len(repository.lingering) == 1:
                self._tasks.start(self._send_together(repository, wait))
        return upload

    async def until_copied(self, digests: Collection[Digest], deadline: float) -> None:
        """Wait until no gateway of this node is copying one of the blobs, or until a monotonic time."""
        own = [self._by_digest[digest] for digest in digests if digest in self._by_digest]
        for upload in own:
            if upload in upload.repository.lingering:
                upload.repository.is_awaited.set()
        marks = self._targets.marks
        elsewhere = [digest for digest in digests if digest not in self._by_digest]
        elsewhere = [digest for digest in elsewhere if marks.is_marked(f"copying {digest}")]
        for digest in elsewhere:
            marks.mark(f"awaited {digest}", TICK_SECONDS)

        with suppress(TimeoutError):
            async with asyncio.timeout(deadline - clock.monotonic()):
                for upload in own:
                    await upload.ended.wait()
                while any(marks.is_marked(f"copying {digest}") for digest in elsewhere):  # noqa: ASYNC110
                    await asyncio.sleep(MARK_SECONDS)

    async def targets_for(self, repository: RepositoryName) -> list[str]:
        """Return the members that will probably get the copies of an upload. The result may be a minute old."""
        names = self.recent_targets.get(repository)
        if names is None:
            wait = self._wait_of(repository)
            chosen = choose_targets(await self._targets.layout(), self._own, repository.value, wait) if wait else []
            names = self.recent_targets[repository] = [member.name for member in chosen]
        return names

    def full_targets(self) -> list[str]:
        """Return the members whose backlog of copies is full."""
        return [name for name, target in self._targets.by_name.items() if target.backlog.is_full()]

    async def close(self) -> None:
        """Stop copying."""
        await self._tasks.cancel()
        await run_all(queue.close() for queue in self._queues.values())

    def _on_blob(self, upload: CopiedUpload) -> None:
        """Tell the manifests at all gateways that the copy of an upload's blob is on its way, or has ended."""
        if upload.blob is None:
            return
        digest = upload.blob.digest
        self._targets.marks.mark(f"copying {digest}", 0 if upload.ended.is_set() else STALL_SECONDS)
        if upload.ended.is_set():
            self._by_digest.pop(digest, None)
        else:
            self._by_digest[digest] = upload

    async def _send_together(self, repository: RepositoryUploads, wait: PushWait) -> None:
        uploads = repository.lingering
        due_at = clock.monotonic() + LINGER_SECONDS
        enough_bytes = min([MIN_MULTIPART_BYTES, *(queue.enough_bytes for queue in self._queues.values())])
        while not await wait_for_event(repository.is_awaited, MARK_SECONDS) and clock.monotonic() < due_at:
            blobs = [upload.blob for upload in uploads if upload.blob]
            is_awaited = any(self._targets.marks.is_marked(f"awaited {blob.digest}") for blob in blobs)
            if is_awaited or sum(blob.size_bytes for blob in blobs) >= enough_bytes:
                break

        repository.lingering = []
        repository.is_awaited.clear()
        await self._copy(uploads, wait, partial(self._send, uploads))

    async def _copy(
        self, uploads: Sequence[CopiedUpload], wait: PushWait, copy_to: Callable[[Target], Awaitable[bool]]
    ) -> None:
        """Call `copy_to` for each member that the push needs. If it returns False, call it for the next member."""
        repository = uploads[0].repository
        asked: set[str] = set()
        failed: set[str] = set()

        async def try_target(target: Target) -> None:
            is_done = False
            with suppress(PeerError):
                is_done = await copy_to(target)
            for upload in uploads:
                upload.received_bytes.pop(target.member.name, None)
            if not is_done:
                failed.add(target.member.name)

        try:
            with tracing.child_span("copy upload", tracing.traceparent()), suppress(StateRejected, sqlite.Error):
                failures = None
                while failures != len(failed):
                    failures = len(failed)
                    chosen = choose_targets(await self._targets.layout(), self._own, repository.name, wait, failed)
                    self.recent_targets[RepositoryName(repository.name)] = [member.name for member in chosen]
                    further = [member for member in chosen if member.name not in asked]
                    asked.update(member.name for member in further)
                    await run_all(try_target(self._targets.of(member)) for member in further)
        finally:
            for upload in uploads:
                upload.ended.set()
                self._on_blob(upload)
                del repository.uploads[upload.signed_id]
            repository.advance(0)
            if not repository.uploads:
                del self._repositories[repository.name]

    async def _send(self, uploads: Sequence[CopiedUpload], target: Target) -> bool:
        """Send small blobs, unless the link has a bandwidth limit. The member then fetches them for the manifest."""
        members = self._targets.members
        member = target.member
        if not members.can_send() or is_limited(await self._targets.layout(), self._own, member):
            return True

        queue = self._queues.get(member.name) or SendQueue(target, members.link(member))
        self._queues[member.name] = queue
        reason = TransferReason(TransferCause.SECOND_COPY, uploads[0].repository.name)
        blobs = {upload: upload.blob for upload in uploads if upload.blob}
        results = queue.send([BatchedBlob.of(blob.digest, blob.size_bytes, reason) for blob in blobs.values()])

        with ExitStack() as backlog:
            for upload in blobs:
                upload.report(member.name, 0)
                backlog.enter_context(target.backlog.item())
            for (upload, blob), is_stored in zip(blobs.items(), results, strict=True):
                if not await is_stored:
                    return False
                upload.report(member.name, blob.size_bytes)
        for blob in blobs.values():
            target.mark_copied(blob.digest)
        return True

    async def _have_fetched(self, upload: CopiedUpload, target: Target) -> bool:
        """Have a member follow a large upload, and then store its blob."""
        request = KeepRequest(
            (),
            "demand",
            upload.repository.name,
            MAX_STREAM_SECONDS,
            is_streamed=True,
            source_store=self._own.store,
            upload=FollowedUpload(self._own.name, upload.signed_id),
        )
        upload.report(target.member.name, 0)
        async with task_group() as group:
            following = group.create_task(self._have_followed(upload, target, request))
            await upload.until_committed_or_idle()
            is_done = True
            if blob := upload.blob:
                sizes = ((str(blob.digest), blob.size_bytes),)
                request = replace(request, blobs=sizes, unrecorded=(UnrecordedBlob.of(blob),))
                with target.backlog.item():
                    is_done = await self._have_stored(upload, blob, target, request)
            following.cancel()
        return is_done

    async def _have_followed(self, upload: CopiedUpload, target: Target, request: KeepRequest) -> None:
        """Report the member's progress. While it does not follow the upload, the client does not wait for it."""
        name = target.member.name
        while upload.blob is None:
            async with aclosing(target.keep(request)) as reports:
                async for report in reports:
                    if not report.reason:
                        upload.report(name, report.received_bytes)
                    elif upload.blob is None:
                        upload.received_bytes.pop(name, None)
            if name not in upload.received_bytes:
                upload.grown.clear()
                await upload.grown.wait()
            await asyncio.sleep(RECHECK_SECONDS)

    async def _have_stored(
        self, upload: CopiedUpload, blob: BlobDescriptor, target: Target, request: KeepRequest
    ) -> bool:
        """Wait for the copy for as long as the member is busy. Return False if the member reports a failure."""
        patient_until = clock.monotonic() + BUSY_SECONDS
        while True:
            async with aclosing(target.keep(request)) as reports:
                async for report in reports:
                    upload.report(target.member.name, blob.size_bytes if report.stored else report.received_bytes)
                    self._on_blob(upload)
                    if report.stored:
                        target.mark_copied(blob.digest)
                    has_stalled = clock.monotonic() > patient_until and not target.is_busy
                    if report.stored or report.reason or has_stalled:
                        return bool(report.stored) or not report.reason
            await asyncio.sleep(RECHECK_SECONDS)
