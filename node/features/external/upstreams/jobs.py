"""The table of a node's requests to upstreams. Only its first gateway has one, so that no work is done twice.

A job that has started runs to its end even if its callers leave, but a queued download is dropped. A finished job stays
in the table for as long as its result is fresh.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from cachetools import FIFOCache
from msgspec.structs import replace

from consensus.errors import ConsensusError, InvalidManifest, LogBusy
from consensus.model.names import Digest, RepositoryName, parse_reference
from consensus.model.projects import project_of
from consensus.proposer import current_actor
from consensus.state.commands.base import Actor
from consensus.system import clock, entropy, sqlite
from consensus.system.fair_queue import FairQueue
from consensus.system.turns import may_take_more
from node.cluster.traffic import count_sent
from node.errors import (
    ContentTooLarge,
    RegionDenied,
    RegistryError,
    RuleViolated,
    StateUnconfirmed,
    UpstreamUnavailable,
)
from node.features.external.client.session import BlockedAtSource, RemoteError
from node.features.external.upstreams.batches import BatchedPolls
from node.features.external.upstreams.held import HeldManifest, HeldManifests
from node.features.external.upstreams.held_files import HeldFiles, Source
from node.features.external.upstreams.images import ImageFetch, as_early_content
from node.features.external.upstreams.kinds import ACTOR, UpstreamRoute, upstream_routes
from node.features.external.upstreams.messages import (
    MAX_CONTENT_BYTES,
    POLL_SECONDS,
    TAGS_PER_REPLY,
    EarlyContent,
    JobBatch,
    JobFailure,
    JobReply,
    JobRequest,
)
from node.features.external.upstreams.removal import remove_blocked
from node.features.external.upstreams.space import CacheSpace, NoRoom
from node.features.external.upstreams.transfer import UpstreamTransfers, job_share
from node.health.checks import Check
from node.health.effects import faults, public_reason
from node.http.errors import RequestError
from node.management.services import Services
from node.runtime.ipc import IpcClient
from node.runtime.ipc_calls import CallRequest, ipc_call
from replication.peers.messages import TransferCause, TransferReason
from replication.stores import DigestMismatch, StoreError, StoreFull

EARLY_SECONDS = 1.0  # Most small images are stored within this time, and their pulls then take the ordinary path.
MAX_JOBS = 12_288  # Per upstream, including the queued ones. One share can have two thirds of them.
MAX_LOOKUPS = 768  # The jobs for manifests, attachments and tags that run at a time, per upstream. Others wait.
MAX_REMEMBERED = 4096  # Finished downloads, and images that lack a blob.
ABANDONED_SECONDS = 15.0  # A queued download is dropped after this time without a caller, which may only be late.
MAX_FINISHED = 200_000  # Each tag of a list counts as one, and so do 256 bytes of a range.
MAX_LIST_SECONDS = 30.0
RANGE_SECONDS = 10.0  # How long the bytes of a range are reused.

_ERRORS = (RemoteError, RegistryError, RequestError, ConsensusError, StoreError, sqlite.Error, OSError)

log = logging.getLogger(__name__)


class _Key(NamedTuple):
    upstream: str
    stored_spec: bytes
    type: str
    repository: str
    reference: str
    is_lazy: bool
    byte_range: tuple[int, int] | None


@dataclass(eq=False, slots=True)
class _Job:
    route: UpstreamRoute
    share: str
    id: str = field(default_factory=entropy.new_uuid)
    started_at: float = field(default_factory=clock.monotonic)
    fresh_until: float = 0.0
    early: EarlyContent | None = None
    failure: JobFailure | None = None
    tags: list[str] = field(default_factory=list)
    content: bytes = b""
    size_bytes: int = 0  # Of a blob, if a manifest states it.
    is_queued: bool = False
    has_no_blocks: bool = False
    callers: int = 0
    changed: asyncio.Event = field(default_factory=asyncio.Event)  # Replaced after each change.
    task: asyncio.Task[None] = field(init=False)
    _drop_timer: asyncio.TimerHandle | None = None

    def notify(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()

    def publish(self, early: EarlyContent) -> None:
        self.early = early
        self.notify()

    @contextmanager
    def queued(self) -> Iterator[None]:
        """Mark a download as waiting for its turn."""
        self.is_queued = True
        self.notify()
        self._update_drop_timer()
        try:
            yield
        finally:
            self.is_queued = False
            self.notify()
            self._update_drop_timer()

    @contextmanager
    def wanted(self) -> Iterator[None]:
        """Count a caller that waits for the job."""
        self.callers += 1
        self._update_drop_timer()
        try:
            yield
        finally:
            self.callers -= 1
            self._update_drop_timer()

    def _update_drop_timer(self) -> None:
        if self._drop_timer:
            self._drop_timer.cancel()
        if self.is_queued and not self.callers:
            self._drop_timer = asyncio.get_running_loop().call_later(ABANDONED_SECONDS, self.task.cancel)


class UpstreamJobs:
    """The server side of `upstream_job`. Call `close` to end all jobs."""

    def __init__(self, services: Services, space: CacheSpace) -> None:
        self._services = services
        self._space = space
        self._held_files = HeldFiles(services.config.data)
        self._running: dict[_Key, _Job] = {}
        self._job_counts = defaultdict[str, Counter[str]](Counter)  # By upstream and share.
        self._lookups = defaultdict[str, FairQueue](lambda: FairQueue(MAX_LOOKUPS))  # By upstream.
        self._finished = FIFOCache[_Key, _Job](MAX_FINISHED, _size)
        # A response that has served the bytes of a download needs its result, even if the job has been repeated since.
        self._recent_downloads = FIFOCache[str, _Job](MAX_REMEMBERED)
        # The jobs that failed because of a blob. A client that already has the manifest may retry only that blob.
        self._incomplete = FIFOCache[tuple[str, str], set[JobRequest]](MAX_REMEMBERED)
        self._transfers: dict[tuple[str, bytes], UpstreamTransfers] = {}
        self._held: dict[Source, HeldManifests] = {}  # A pull in progress needs them after an edit too.
        self._batches = BatchedPolls(self._poll)

    async def restore_held(self) -> None:
        """Hold the manifests again that were held when the node stopped."""
        for source, repository, reference, manifest in await self._held_files.load():
            self._held_of(source).restore(repository, reference, manifest)

    @ipc_call()
    async def poll(self, request: JobRequest) -> JobReply:
        """Start or join a job, and return its state within the request's `poll_seconds`."""
        return await self._poll(request)

    @ipc_call()
    async def poll_batch(self, batch: JobBatch) -> dict[int, JobReply]:
        """Start to poll for several requests, and return some results within POLL_SECONDS."""
        return await self._batches.exchange(batch)

    async def _poll(self, request: JobRequest) -> JobReply:
        this_member = self._services.this_member
        reply = partial(JobReply, member=this_member.member, region=this_member.region)
        try:
            routes = await self._services.read(upstream_routes)
            obstacle = self._obstacle_to(request)
        except StateUnconfirmed as error:
            obstacle = str(error)
        if obstacle:
            return reply(is_done=True, failure=JobFailure(status=503, message=obstacle, is_member_fault=True))
        await self._close_unused(routes)

        route = next((route for route in routes if route.name == request.upstream), None)
        images = self._store_pulled_images(route, request) if route else []
        job = self._find(route, request) if route else None
        if job is None:
            reason = "is receiving too many requests" if route else "has just been deleted"
            status = 429 if route else 503
            failure = JobFailure(status=status, message=f"upstream {request.upstream} {reason}. Retry shortly.")
            return reply(is_done=True, failure=failure)

        with job.wanted():
            await _wait_for_result(job, request)
        if job.task.done() and not job.failure and not request.is_partial:
            await _wait_for_small_images(images)

        start = bisect_right(job.tags, request.after)
        content = job.content[request.offset : request.offset + MAX_CONTENT_BYTES]
        count_sent(TransferReason(TransferCause.PULL, request.repository), len(content))
        return reply(
            job=job.id,
            is_done=job.task.done(),
            failure=job.failure,
            fresh_seconds=max(0.0, job.fresh_until - clock.monotonic()),
            early=self._early_content(job, request),
            content=content,
            tags=tuple(job.tags[start : start + TAGS_PER_REPLY]),
            is_queued=job.is_queued,
            size_bytes=job.size_bytes,
            has_no_blocks=job.has_no_blocks,
        )

    async def close(self) -> None:
        """Cancel all jobs, and close the connections."""
        await self._batches.close()
        tasks = [job.task for job in self._running.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for transfers in self._transfers.values():
            await transfers.close()
        await self._held_files.close()

    def _obstacle_to(self, request: JobRequest) -> str:
        """Return the reason why this member cannot store the content of a new job, or ""."""
        if request.job or request.type in ("tags", "ping", "block"):
            return ""
        store_faults = faults(self._services.reported_checks(), [Check.STORE, Check.DISK])
        return public_reason(store_faults[0]) if store_faults else ""

    def _store_pulled_images(self, route: UpstreamRoute, request: JobRequest) -> list[_Job]:
        """Start the jobs that store the held images whose layer a client asks for."""
        if request.type != "blob" or request.job or request.byte_range:
            return []

        repository = RepositoryName(request.repository)
        images = self._transfers_of(route).pulled_images(repository, Digest.parse(request.reference))
        store = JobRequest(
            type="image", upstream=route.name, repository=request.repository, share=request.share, is_lazy=True
        )
        jobs = [self._find(route, replace(store, reference=str(digest))) for digest in images]
        return [job for job in jobs if job]

    def _early_content(self, job: _Job, request: JobRequest) -> EarlyContent | None:
        if not job.task.done():
            return job.early if request.accepts_early else None
        held = None if job.failure else self._held_manifest(job.route, request)
        if held is None:
            return None
        held.read_at = clock.monotonic()
        return as_early_content(held.manifest)

    def _held_manifest(self, route: UpstreamRoute, request: JobRequest) -> HeldManifest | None:
        if request.type != "manifest" or not request.is_lazy:
            return None
        held = self._transfers_of(route).held
        return held.get(RepositoryName(request.repository), parse_reference(request.reference))

    def _is_stored(self, request: JobRequest) -> bool:
        repository = RepositoryName(request.repository)
        reference = parse_reference(request.reference)
        return self._services.state.read_blocking(lambda txn: txn.resolve(repository, reference)) is not None

    def _find(self, route: UpstreamRoute, request: JobRequest) -> _Job | None:
        """Return the job that answers a request, and start one if necessary. Return None if too many are running."""
        if download := self._recent_downloads.get(request.job):
            return download

        key = _key(route, request)
        finished = self._finished.get(key)
        if finished and (finished.id == request.job or self._is_fresh(finished, request)):
            return finished

        if key not in self._running:
            counts = self._job_counts[route.name]
            if not may_take_more(counts[request.share], counts.total(), MAX_JOBS):
                return None
        return self._start(route, replace(request, job="", accepts_early=False))

    def _is_fresh(self, job: _Job, request: JobRequest) -> bool:
        if clock.monotonic() >= job.fresh_until:
            return False
        if request.type != "manifest":
            return True
        return self._held_manifest(job.route, request) is not None or self._is_stored(request)

    def _start(self, route: UpstreamRoute, request: JobRequest) -> _Job:
        key = _key(route, request)
        if key in self._running:
            return self._running[key]

        job = _Job(route, request.share or job_share.get())  # The blobs of an image use the share of its job.
        if request.type == "blob" and not request.byte_range:
            repository = RepositoryName(request.repository)
            job.size_bytes = (
                self._transfers_of(route).size_in_manifest(repository, Digest.parse(request.reference)) or 0
            )
        self._running[key] = job
        self._job_counts[route.name][job.share] += 1
        job.task = asyncio.create_task(self._run(job, route, request))
        job.task.add_done_callback(lambda _: self._retire(key, job))
        return job

    async def _run(self, job: _Job, route: UpstreamRoute, request: JobRequest) -> None:
        job_share.set(job.share)
        current_actor.set(Actor(ACTOR, share=f"cache:{project_of(request.repository)}"))
        try:
            has_own_queue = request.type in ("blob", "image")
            async with nullcontext() if has_own_queue else self._lookups[route.name].turn(job.share):
                job.fresh_until = job.started_at + await self._perform_unless_blocked(job, route, request)
        except _BlobFailed as error:
            job.failure = error.failure
            self._incomplete.setdefault((request.repository, error.digest), set()).add(request)
        except _ERRORS as error:
            job.failure = _describe(route, request, error)
            if job.failure.status != 404 and request.type != "block":
                log.warning("upstream_fetch_failed", extra={"upstream": route.name, "reason": job.failure.message})
        except BaseException:
            job.failure = JobFailure(status=503, message=f"the fetch from {route.name} was interrupted. Retry shortly.")
            raise
        finally:
            job.early = None

    async def _perform_unless_blocked(self, job: _Job, route: UpstreamRoute, request: JobRequest) -> float:
        try:
            return await self._perform(job, route, request)
        except BlockedAtSource:
            repository = RepositoryName(request.repository)
            reference = parse_reference(request.reference)
            self._transfers_of(route).held.remove(repository, reference)
            with suppress(*_ERRORS):  # The refusal holds without the deletion.
                await remove_blocked(self._services, repository, reference)
            raise

    async def _perform(self, job: _Job, route: UpstreamRoute, request: JobRequest) -> float:
        """Do the work, and return the number of seconds for which the result is fresh."""
        transfers = self._transfers_of(route)
        repository = RepositoryName(request.repository)
        ttl_seconds = route.spec.tag_ttl_seconds
        match request.type:
            case "manifest":
                images = await self._image_fetch(route, request)
                if unchanged := await images.fetch(parse_reference(request.reference), publish=job.publish):
                    self._find(route, replace(request, type="attachments", reference=str(unchanged), is_lazy=False))
                if self._held_manifest(route, request) and self._is_stored(request):
                    return 0.0  # The tag's stored image must be served again as soon as the upstream fails.
            case "image":
                images = await self._image_fetch(route, request)
                await images.store_held(Digest.parse(request.reference))
                return 0.0
            case "attachments":
                images = await self._image_fetch(route, request)
                await images.store_attachments(Digest.parse(request.reference))
            case "tags":
                job.tags = await transfers.tags(repository)
                return min(ttl_seconds, MAX_LIST_SECONDS)
            case "blob" if request.byte_range:
                is_downloading = _key(route, replace(request, byte_range=None)) in self._running
                if is_downloading:
                    digest = Digest.parse(request.reference)
                    job.content = await transfers.blob_range(repository, digest, *request.byte_range)
                return RANGE_SECONDS
            case "blob":
                await transfers.blob(repository, Digest.parse(request.reference), job.publish, job.queued)
                for waiting in self._incomplete.pop((request.repository, request.reference), ()):
                    self._find(route, waiting)
                return 0.0
            case "block":
                job.has_no_blocks = not await transfers.check_block(repository, Digest.parse(request.reference))
            case "ping":
                await transfers.ping()
                return 0.0
        return ttl_seconds

    async def _image_fetch(self, route: UpstreamRoute, request: JobRequest) -> ImageFetch:
        transfers = self._transfers_of(route)
        client = await transfers.client()
        return ImageFetch(transfers, client, RepositoryName(request.repository), is_lazy=request.is_lazy)

    def _transfers_of(self, route: UpstreamRoute) -> UpstreamTransfers:
        key = (route.name, route.stored)
        if key not in self._transfers:
            held = self._held_of(_source_of(route))
            fetch_blob = self._blob_fetcher(route)
            self._transfers[key] = UpstreamTransfers(self._services, route, fetch_blob, held, self._space)
        return self._transfers[key]

    def _held_of(self, source: Source) -> HeldManifests:
        if source not in self._held:
            self._held[source] = HeldManifests(self._held_files, source)
        return self._held[source]

    def _blob_fetcher(self, route: UpstreamRoute) -> Callable[[RepositoryName, Digest], Awaitable[None]]:
        async def fetch(repository: RepositoryName, digest: Digest) -> None:
            request = JobRequest(type="blob", upstream=route.name, repository=repository.value, reference=str(digest))
            job = self._start(route, request)
            with job.wanted():
                await asyncio.wait([job.task])
            if job.failure and job.failure.unstored_bytes:
                raise job.failure.error()
            if job.failure:  # The manifest exists, so a missing blob is a fault of the upstream.
                status = 503 if job.failure.status == 404 else job.failure.status
                raise _BlobFailed(str(digest), replace(job.failure, status=status))

        return fetch

    def _retire(self, key: _Key, job: _Job) -> None:
        del self._running[key]
        job.notify()
        counts = self._job_counts[key.upstream]
        counts[job.share] -= 1
        if not counts[job.share]:
            del counts[job.share]

        if key.type == "blob" and not key.byte_range:
            self._recent_downloads[job.id] = job
        self._finished.pop(key, None)
        self._finished[key] = job

    async def _close_unused(self, routes: list[UpstreamRoute]) -> None:
        outdated = self._transfers.keys() - {(route.name, route.stored) for route in routes}
        if not outdated:
            return

        running_routes = [job.route for job in self._running.values()]
        used = {(route.name, route.stored) for route in (*routes, *running_routes)}
        for source in self._held.keys() - set(map(_source_of, (*routes, *running_routes))):
            self._held.pop(source).clear()

        unused = [self._transfers.pop(key) for key in self._transfers.keys() - used]
        for transfers in unused:
            await transfers.close()


async def call_jobs(jobs: IpcClient, request: JobRequest) -> JobReply:
    """Pass a request to the gateway that runs this member's jobs.

    Raises:
        UpstreamUnavailable: that gateway does not respond.
    """
    return await _send(jobs, UpstreamJobs.poll.request(request), request.poll_seconds)


async def call_jobs_in_batch(jobs: IpcClient, batch: JobBatch) -> dict[int, JobReply]:
    """Do the same as `call_jobs` for a batch."""
    return await _send(jobs, UpstreamJobs.poll_batch.request(batch), POLL_SECONDS)


async def _send[R](jobs: IpcClient, request: CallRequest[R], poll_seconds: float) -> R:
    try:
        return await request.send(jobs, poll_seconds + 2 * POLL_SECONDS)
    except OSError as error:
        raise UpstreamUnavailable("the process that fetches from upstreams does not respond. Retry shortly.") from error


class _BlobFailed(RemoteError):
    def __init__(self, digest: str, failure: JobFailure) -> None:
        super().__init__(failure.message)
        self.digest = digest
        self.failure = failure


async def _wait_for_result(job: _Job, request: JobRequest) -> None:
    """Wait for up to `poll_seconds` until a job is done, or has anything else that the caller needs."""
    started_at = clock.monotonic()
    early_at = job.started_at + (0 if request.is_partial else EARLY_SECONDS)
    is_first_call = not request.job
    while not job.task.done():
        deadline = started_at + request.poll_seconds
        if request.accepts_early and job.early:
            deadline = min(deadline, early_at)
        has_left_queue = request.is_queued and not job.is_queued
        has_joined_queue = is_first_call and job.is_queued

        seconds = deadline - clock.monotonic()
        if seconds <= 0 or has_left_queue or has_joined_queue:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await job.changed.wait()


async def _wait_for_small_images(images: list[_Job]) -> None:
    """Give the images of a layer a moment, so that a small one is stored by the time that its pull ends."""
    for image in images:
        await asyncio.wait([image.task], timeout=max(0, image.started_at + EARLY_SECONDS - clock.monotonic()))


def _key(route: UpstreamRoute, request: JobRequest) -> _Key:
    """Return the identity of a job. An edit of the upstream outdates all results, but does not interrupt a download."""
    stored_spec = b"" if request.type == "blob" else route.stored
    subject = (request.type, request.repository, request.reference)
    return _Key(route.name, stored_spec, *subject, request.is_lazy, request.byte_range)


def _source_of(route: UpstreamRoute) -> Source:
    return route.name, route.spec.url, route.spec.prefix


def _size(job: _Job) -> int:
    size = 10 + len(job.tags) + len(job.content) // 256
    return min(size, MAX_FINISHED)  # The largest job must fit, because its caller polls for it.


def _status_for(error: RemoteError) -> int:
    """Return the status for a client. Clients retry after 503, so a permanent refusal becomes 403."""
    if error.status in (404, 429):
        return error.status
    is_refusal = 400 <= error.status < 500 and not error.is_transient
    return 403 if is_refusal else 503


def _describe(route: UpstreamRoute, request: JobRequest, error: Exception) -> JobFailure:
    status = 503
    reason = str(error)
    retry_seconds = 0
    match error:
        case RemoteError():
            status = _status_for(error)
            reason = f"upstream {route.name} {error}"
            retry_seconds = error.retry_seconds
        case LogBusy():
            status = 429
            retry_seconds = error.retry_seconds
        case TimeoutError():
            reason = f"upstream {route.name} did not respond in time"
        case DigestMismatch():
            reason = f"upstream {route.name} sent wrong bytes, which have the digest {error.actual}"
        case InvalidManifest():
            reason = f"upstream {route.name} sent an invalid manifest: {error}"
        case RuleViolated() | RegionDenied() | ContentTooLarge():
            status = 403
        case StoreError() | sqlite.Error() | OSError():
            reason = "the registry is out of storage space" if isinstance(error, StoreFull) else "its store has failed"

    name = request.repository
    if request.reference:
        separator = "@" if ":" in request.reference else ":"
        name += separator + request.reference
    message = f"cannot fetch {name}: {reason}" if name else reason
    return JobFailure(
        status=status,
        message=message,
        retry_seconds=retry_seconds,
        is_block=isinstance(error, BlockedAtSource),
        unstored_bytes=error.size_bytes if isinstance(error, NoRoom) else 0,
    )
