"""Has the stores that a push will wait for follow each upload, and reads uploads no faster than they do.

The manifest then finds the copies done, or nearly so, and its client never waits long without a response. All of this
is best effort. After a failure the upload runs at full speed, and the manifest waits for whatever is missing.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Coroutine
from contextlib import nullcontext, suppress
from typing import Any

from cachetools import TTLCache
from msgspec.structs import replace

from consensus.errors import StateRejected
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.model.parts import MIN_MULTIPART_BYTES
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system import clock, sqlite, tracing
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.keeping import own_exclusion, read_contents
from node.registry.durability.targets import PushTargets, is_limited
from node.registry.durability.waiting_push import region_of, store_of
from node.registry.policy import PushWait, push_wait
from node.schemas.replication import KeepRequest, UnrecordedBlob, UploadPrefetchRequest, UploadPrefetchResponse
from replication.fetch.sources import BlobRequest
from replication.peers.messages import RemoteUpload, TransferCause, TransferReason
from replication.placement.planner import ClusterMember

MAX_FOLLOWED = 256  # Uploads per gateway.
MAX_FOLLOWED_PER_REPOSITORY = 64
LAG_SECONDS = 3.0  # The uploads of a repository may be ahead of their copies by what those receive in this time.
MIN_LAG_BYTES = 2 * 1024 * 1024
STALL_SECONDS = 5.0  # A copy that receives nothing for this long slows no upload down until it continues.
# The sockets can buffer about this much, so the client may already be waiting for the response. The pauses within any
# such part of an upload are therefore limited.
BUFFERED_BYTES = 12 * 1024 * 1024
MAX_PAUSE_SECONDS = 12.0
PROGRESS_SECONDS = 0.05  # The pause between two questions about the progress, while a client waits.
IDLE_PROGRESS_SECONDS = 0.5
IDLE_SECONDS = 10.0  # A gateway forgets an upload that has not grown for this long.
KEEP_SECONDS = 1.0
TARGETS_SECONDS = 120.0  # For this long, the queue of uploads expects a repository's copies to go to the same members.
MAX_REMEMBERED_TARGETS = 8192  # Repositories.
ADOPTION_SECONDS = 3.0  # The longest wait of a response until the members know which blob the upload has become.


@peer_call("upload-mirrors")
async def upload_mirrors(context: MemberContext, request: UploadPrefetchRequest) -> UploadPrefetchResponse:
    """Have the member follow an upload, or stop once that is committed. This name is a route label in metrics."""
    this_member = context.this_member
    upload = RemoteUpload(request.member, RepositoryName.parse(request.repository).value, request.upload_id)
    committed = None
    if blob := request.blob:
        sources = (StoreId(request.store_id),)
        reason = TransferReason(TransferCause.SECOND_COPY, upload.repository)
        committed = BlobRequest(Digest.parse(blob.digest), blob.size_bytes, sources, blob.parts, reason=reason)

    received_bytes = None
    if not this_member.read_blocking(lambda txn: own_exclusion(this_member.member, upload.repository, txn)):
        received_bytes = await this_member.follow_upload(upload, committed)
    return UploadPrefetchResponse(this_member.member, this_member.region, received_bytes is not None, received_bytes)


class _Backlog:
    """The uploads of one repository that are being followed, and the rate at which their copies grow."""

    def __init__(self) -> None:
        self.uploads: dict[str, FollowedUpload] = {}  # By signed id.
        self.has_waiters = asyncio.Event()
        self.progressed_at = clock.monotonic()
        self._changed = asyncio.Event()
        self._recent: deque[tuple[float, int]] = deque()  # The monotonic time and the bytes of each advance.
        self._recent_bytes = 0

    def advance(self, size_bytes: int) -> None:
        """Count bytes that a copy has received, and wake the waiters."""
        if size_bytes:
            self.progressed_at = clock.monotonic()
            self._recent.append((self.progressed_at, size_bytes))
            self._recent_bytes += size_bytes
        self._changed.set()

    def is_too_long(self) -> bool:
        """Return whether the copies would need more than LAG_SECONDS to catch up."""
        while self._recent and self._recent[0][0] < clock.monotonic() - LAG_SECONDS:
            self._recent_bytes -= self._recent.popleft()[1]
        lag_bytes = sum(upload.lag_bytes for upload in self.uploads.values())
        return lag_bytes > max(MIN_LAG_BYTES, self._recent_bytes)

    async def shorten(self, max_seconds: float) -> None:
        """Wait until the backlog is short, or `max_seconds` have passed."""
        deadline = clock.monotonic() + max_seconds
        while self.is_too_long() and clock.monotonic() < deadline:
            self.has_waiters.set()
            self._changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(min(KEEP_SECONDS, deadline - clock.monotonic())):
                    await self._changed.wait()


class FollowedUpload:
    """An upload and the progress of its copies. It is the `node.registry.uploads.UploadListener` of that upload."""

    def __init__(self, backlog: _Backlog) -> None:
        self.backlog = backlog
        self.size_bytes = 0
        self.grown_at = clock.monotonic()
        self.blob: BlobDescriptor | None = None
        self.received_bytes: dict[str, int] = {}  # By the members for which the client waits.
        self.adopted_by: set[str] = set()  # The members that know which blob the upload has become.
        self.is_adopted = asyncio.Event()  # It is set when all of them know, or when nobody follows any more.
        self._progressed_at = self.grown_at  # When the copies last grew, or were complete.
        self._pauses: deque[tuple[int, float]] = deque()  # The offset and the seconds of each recent pause.

    @property
    def lag_bytes(self) -> int:
        """The bytes that the slowest of those members lacks, or 0 if the copies have stalled."""
        return self._missing_bytes if clock.monotonic() - self._progressed_at < STALL_SECONDS else 0

    @property
    def _missing_bytes(self) -> int:
        return max(0, self.size_bytes - min(self.received_bytes.values(), default=self.size_bytes))

    async def on_growing(self, size_bytes: int) -> None:
        """Note the size of the upload, and wait while its copies are far behind."""
        started_at = clock.monotonic()
        if not self._missing_bytes:
            self._progressed_at = started_at
        self.size_bytes = size_bytes

        if self.backlog.is_too_long():
            while self._pauses and self._pauses[0][0] < size_bytes - BUFFERED_BYTES:
                self._pauses.popleft()
            allowed_seconds = MAX_PAUSE_SECONDS - sum(seconds for _, seconds in self._pauses)
            if allowed_seconds > 0:
                await self.backlog.shorten(allowed_seconds)
                self._pauses.append((size_bytes, clock.monotonic() - started_at))
        self.grown_at = clock.monotonic()

    def on_committed(self, blob: BlobDescriptor) -> None:
        """Note the blob that the upload has become."""
        self.blob = blob
        self.size_bytes = blob.size_bytes
        self.backlog.has_waiters.set()

    async def before_response(self) -> None:
        """Wait while the copies of this and of earlier uploads are far behind, and until they have the digest.

        A member that gets the manifest's request first would fetch the whole blob again.
        """
        await asyncio.sleep(0)  # The task of a small blob chooses its members first.
        await self.on_growing(self.size_bytes)
        if self.size_bytes >= MIN_MULTIPART_BYTES:
            with suppress(TimeoutError):
                async with asyncio.timeout(ADOPTION_SECONDS):
                    await self.is_adopted.wait()

    def on_adopted(self, member: str) -> None:
        """Note that a member knows which blob the upload has become."""
        self.adopted_by.add(member)
        if self.adopted_by.issuperset(self.received_bytes):
            self.is_adopted.set()

    def report(self, member: str, received_bytes: int) -> None:
        """Note the progress of a member's copy."""
        if member in self.received_bytes:
            added_bytes = max(0, received_bytes - self.received_bytes[member])
            self.received_bytes[member] += added_bytes
            if added_bytes:
                self._progressed_at = clock.monotonic()
            self.backlog.advance(added_bytes // len(self.received_bytes))


class UploadFollowers:
    """One gateway's implementation of `node.registry.service.UploadFollowing`. Close it."""

    def __init__(self, cluster: ClusterClient, targets: PushTargets) -> None:
        self._cluster = cluster
        self._this_member = cluster.this_member
        self._targets = targets
        self._backlogs: dict[str, _Backlog] = {}  # By repository.
        self._tasks: set[asyncio.Task[None]] = set()
        self.recent_targets = TTLCache[RepositoryName, list[str]](
            MAX_REMEMBERED_TARGETS, TARGETS_SECONDS, clock.monotonic
        )

    def listener_for(self, repository: RepositoryName, signed_id: str, wait: PushWait) -> FollowedUpload | None:
        """Start to have an upload followed, unless it already is. Return None if too many are."""
        backlog = self._backlogs.get(repository.value) or _Backlog()
        if upload := backlog.uploads.get(signed_id):
            return upload
        if len(self._tasks) >= MAX_FOLLOWED or len(backlog.uploads) >= MAX_FOLLOWED_PER_REPOSITORY:
            return None

        self._backlogs[repository.value] = backlog
        upload = backlog.uploads[signed_id] = FollowedUpload(backlog)
        self._start(self._follow(repository.value, signed_id, wait, tracing.traceparent()))
        return upload

    async def targets_for(self, repository: RepositoryName) -> list[str]:
        """Return the members that will probably follow an upload. The result may be TARGETS_SECONDS old."""
        names = self.recent_targets.get(repository)
        if names is None:
            wait = self._this_member.read_blocking(lambda txn: push_wait(txn, repository))
            chosen = await self._choose(repository.value, wait) if wait else []
            names = self.recent_targets[repository] = [member.name for member in chosen]
        return names

    def batch_while(self, has_waiting_uploads: Callable[[str], bool]) -> None:
        """Leave the small blobs of a repository to its manifest while the function returns true for it."""
        self._targets.has_waiting_uploads = has_waiting_uploads

    def full_targets(self) -> list[str]:
        """Return the members whose backlog of copies is full."""
        return [name for name, load in self._targets.loads.items() if load.backlog.is_full()]

    async def close(self) -> None:
        """Stop following."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work, name="follow upload")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _follow(self, repository: str, signed_id: str, wait: PushWait, parent: str) -> None:
        """Keep the copies of an upload going until they are complete. A member that fails is replaced by the next."""
        backlog = self._backlogs[repository]
        upload = backlog.uploads[signed_id]
        asked: set[str] = set()
        failed: set[str] = set()
        try:
            with tracing.child_span("announce upload", parent), suppress(StateRejected, sqlite.Error):
                while chosen := await self._choose(repository, wait, asked, failed):
                    asked.update(member.name for member in chosen)
                    self.recent_targets[RepositoryName(repository)] = sorted(asked - failed)
                    copies = (_Copy(self._cluster, repository, signed_id, upload, member) for member in chosen)
                    results = await asyncio.gather(*(map(self._run, copies)))
                    if all(results):
                        return
                    failed.update(member.name for member, is_done in zip(chosen, results, strict=True) if not is_done)
        finally:
            upload.is_adopted.set()
            del backlog.uploads[signed_id]
            backlog.advance(0)
            if not backlog.uploads:
                del self._backlogs[repository]

    async def _choose(
        self, repository: str, wait: PushWait, asked: Collection[str] = (), failed: Collection[str] = ()
    ) -> list[ClusterMember]:
        """Return the further members that the push will ask, unless a bandwidth limit holds their copies back."""
        layout = await self._targets.layout()
        candidates = self._targets.ranked(layout, repository)
        ranked = [member for member in candidates if member.reachable and member.name not in failed]
        chosen: dict[str, ClusterMember] = {}
        for domain in (region_of,) if wait.is_required else (region_of, store_of):
            if len(chosen) < wait.copies:
                chosen = {}
                for member in ranked:
                    chosen.setdefault(domain(member), member)

        own = self._this_member
        best = list(chosen.values())[: wait.copies]
        others = [member for member in best if member.store != own.store_id and member.name not in (own.member, *asked)]
        return [member for member in others if wait.is_required or not is_limited(layout, own.region, member.region)]

    async def _run(self, copy: _Copy) -> bool:
        """Drive one copy, and return False if its member has failed."""
        name = copy.member.name
        copy.upload.received_bytes[name] = 0
        try:
            has_responded = await copy.follow()
            if has_responded:
                with self._targets.loads[name].backlog.item():
                    has_responded = await copy.complete(self._targets)
        finally:
            copy.upload.received_bytes.pop(name, None)
        if not has_responded:
            self._targets.report_failure(name)
        return has_responded


class _Copy:
    """The requests to one member about one upload. The methods return False if the member has failed."""

    def __init__(
        self, cluster: ClusterClient, repository: str, signed_id: str, upload: FollowedUpload, member: ClusterMember
    ) -> None:
        self._cluster = cluster
        self._this_member = cluster.this_member
        self._repository = repository
        self._signed_id = signed_id
        self.upload = upload
        self.member = member

    async def follow(self) -> bool:
        """Have the member follow the upload until it is committed or idle."""
        upload = self.upload
        while upload.blob is None and clock.monotonic() - upload.grown_at < IDLE_SECONDS + MAX_PAUSE_SECONDS:
            upload.backlog.has_waiters.clear()
            reply = await self._announce(None)
            if isinstance(reply, UnreachableMember):
                return False
            if reply.received_bytes is None:  # The member follows too many uploads, or is of the previous release.
                upload.received_bytes.pop(self.member.name, None)
            upload.report(self.member.name, reply.received_bytes or 0)

            await asyncio.sleep(PROGRESS_SECONDS if upload.blob is None else 0)
            with suppress(TimeoutError):
                async with asyncio.timeout(IDLE_PROGRESS_SECONDS if upload.blob is None else 0):
                    await upload.backlog.has_waiters.wait()
        return True

    async def complete(self, targets: PushTargets) -> bool:
        """Have the member store the blob that the upload has become, for as long as that makes progress."""
        blob = self.upload.blob
        if blob is None:
            return True
        if blob.size_bytes < MIN_MULTIPART_BYTES and targets.copies_with_manifest(self.member, self._repository):
            return True
        if blob.size_bytes >= MIN_MULTIPART_BYTES:
            adoption = await self._announce(UnrecordedBlob.of(blob))  # The member keeps what it has received.
            if isinstance(adoption, UnreachableMember):
                return False
            self.upload.on_adopted(self.member.name)

        request = KeepRequest(
            ((str(blob.digest), blob.size_bytes),),
            "demand",
            repository=self._repository,
            unrecorded=(UnrecordedBlob.of(blob),),
            source_store=self._this_member.store_id,
        )
        started_at = clock.monotonic()
        sends_content = blob.size_bytes <= targets.max_sent_bytes(self.member)
        while clock.monotonic() - max(started_at, self.upload.backlog.progressed_at) < STALL_SECONDS:
            # The progress of a large blob paces the uploads, so it must be reported often.
            wait_seconds = KEEP_SECONDS if blob.size_bytes >= MIN_MULTIPART_BYTES else targets.poll_seconds
            async with targets.sending(blob.digest) if sends_content else nullcontext():
                contents = await read_contents(self._this_member, [blob.digest] if sends_content else [])
                reply = await targets.poll(self.member, replace(request, contents=contents, wait_seconds=wait_seconds))
            sends_content = False
            if isinstance(reply, UnreachableMember) or reply.has_store_failed:
                return False
            self.upload.report(self.member.name, blob.size_bytes if reply.stored else reply.received_bytes)
            if reply.stored or reply.reason:
                break
            await asyncio.sleep(PROGRESS_SECONDS)
        return True

    async def _announce(self, blob: UnrecordedBlob | None) -> UploadPrefetchResponse | UnreachableMember:
        request = UploadPrefetchRequest(
            member=self._this_member.member,
            store_id=self._this_member.store_id,
            repository=self._repository,
            upload_id=self._signed_id,
            blob=blob,
        )
        return await self._cluster.call(self.member.name, upload_mirrors, request)
