"""A gateway's side of the pull-through cache.

One member at a time fetches from an upstream, so that the upstream sees each request once. Every gateway ranks the
members in the same way, and uses the first one that responds and can store the content.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from cachetools import FIFOCache
from msgspec.structs import replace

from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.proposer import current_actor
from consensus.state.read.view import ManifestView, ReadTxn
from consensus.system import clock
from node.cluster.calls import peer_call
from node.cluster.client import UnreachableMember
from node.errors import BlobUnknown, ManifestUnknown, RegionDenied, UpstreamNotFound, UpstreamUnavailable
from node.features.external.upstreams.jobs import UpstreamJobs, call_jobs
from node.features.external.upstreams.kinds import UpstreamRoute, route_of, routes_without_url, upstream_routes
from node.features.external.upstreams.messages import (
    MAX_CONTENT_BYTES,
    MAX_RANGE_BYTES,
    POLL_SECONDS,
    TAGS_PER_REPLY,
    EarlyContent,
    JobReply,
    JobRequest,
    JobType,
)
from node.features.security.admission.kinds import admission_policies
from node.management.hooks import GatewayHooks, HookContext
from node.management.services import Services
from node.metadata.lease_reads import is_stale_request
from node.registry.images.graph import ManifestReader
from node.registry.purposes import CONTINUATION
from node.registry.remote.unverified import UnverifiedReader
from node.registry.rules import Addition
from node.registry.upstreams import UnstoredBlob, UpstreamAccess
from node.runtime.ipc import IpcClient
from node.runtime.ipc_calls import serve_calls
from node.runtime.launch import UPSTREAM_SOCKET
from node.storage.upload_tail import UploadTailReader, UploadTails
from replication.fetch.sources import TransferAborted
from replication.peers.messages import RemoteUpload, TransferCause, TransferReason
from replication.placement.scan import build_blob_request
from replication.stores import BlobReader, UploadNotFound

REVALIDATE_SECONDS = 2.0  # How long a pull waits for the upstream if it can be served without it.
RETRY_SECONDS = 5.0  # How long such pulls then do not ask again, and how long an unreachable member is avoided.
MOVE_SECONDS = 15.0  # How long a pull of a tag that has moved waits for the new image to be stored.
MANIFEST_SECONDS = 25.0  # How long a request waits for a job that has not failed.
BLOB_SECONDS = 120.0  # The same for a blob that can be served before it is stored.
MAX_MISSED_REPLIES = 4  # A blob that is being served is cut off after this many failed calls in a row to its job.
MAX_COPIED_ENTRIES = 64  # The entries of an index that one request fetches in order to copy it.
MAX_FRESH = 20_000
MAX_SHARED_CALLS = 2000


class _Key(NamedTuple):
    """A request to one version of an upstream."""

    upstream: str
    stored_spec: bytes
    request: JobRequest

    @property
    def subject(self) -> _Key:
        """The key of the same content, however it is fetched."""
        return self._replace(request=replace(self.request, is_lazy=False))


class _ManifestState(NamedTuple):
    is_stored: bool
    follows_upstream: bool
    has_policy: bool
    is_admission_enforced: bool
    blocked_digests: list[str]

    def may_block(self, early: EarlyContent) -> bool:
        """Return whether a manifest is blocked or names a blocked one. It must then be stored, to get a verdict."""
        return any(digest == early.digest or digest.encode() in early.manifest for digest in self.blocked_digests)


class _StillFetching(UpstreamUnavailable):
    pass


class UpstreamCache(UpstreamAccess):
    """The implementation of `UpstreamAccess`."""

    def __init__(self, context: HookContext, jobs: IpcClient) -> None:
        self.jobs = jobs
        self._get_services = context.services
        self._state = context.state
        self._replicator = context.replicator
        self._uploads = UploadTails(context.config.data / "uploads", context.blobs)
        self._prefetches = UploadTails(context.config.data / "upload-mirrors", context.blobs)
        self._fresh_until = FIFOCache[_Key, float](MAX_FRESH)
        self._calls: dict[_Key, asyncio.Task[JobReply]] = {}
        self._unreachable_until: dict[str, float] = {}

    @property
    def _services(self) -> Services:
        return self._get_services()

    def is_cached(self, repository: RepositoryName, txn: ReadTxn | None = None) -> bool:
        """See `UpstreamAccess.is_cached`."""
        route = self._route(repository) if txn is None else route_of(txn, repository)
        return route is not None

    def for_host(self, repository: RepositoryName, host: str, reference: Reference | None) -> RepositoryName | None:
        """See `UpstreamAccess.for_host`."""
        return self._state.read_blocking(partial(_for_host, repository, host, reference))

    def official_image(self, repository: RepositoryName) -> RepositoryName:
        """See `UpstreamAccess.official_image`."""
        official = self._state.read_blocking(partial(_official_image, repository)) if self.has_default() else None
        return official or repository

    def has_default(self) -> bool:
        """See `UpstreamAccess.has_default`."""
        return any(route.spec.default or route.is_docker_hub for route in self._state.read_resources(upstream_routes))

    def by_default(self, txn: ReadTxn, repository: RepositoryName) -> RepositoryName:
        """See `UpstreamAccess.by_default`."""
        if official := _official_image(repository, txn):
            return official

        default = next((route for route in upstream_routes(txn) if route.spec.default), None)
        if default is None or route_of(txn, repository) or txn.has_repository(repository):
            return repository

        cached = default.cached_name(repository)
        if cached and default.may_answer_for(txn, repository) and _keeps_policies(txn, repository, cached):
            return cached
        return repository

    def fresh_until(self, txn: ReadTxn, repository: RepositoryName, reference: Reference) -> int | None:
        """See `UpstreamAccess.fresh_until`."""
        if not isinstance(reference, Tag):
            return None
        route = route_of(txn, repository)
        if route is None or not route.follows(txn, repository, reference):
            return None

        deadline = self._fresh_until.get(_key(route, "manifest", repository, reference))
        return 0 if deadline is None else clock.cluster_ms() + int(1000 * (deadline - clock.monotonic()))

    async def manifest(
        self, repository: RepositoryName, reference: Reference, *, must_be_stored: bool
    ) -> tuple[ManifestView, bytes] | None:
        """See `UpstreamAccess.manifest`."""
        route = self._route(repository)
        if route is None:
            return None

        def read_state(txn: ReadTxn) -> _ManifestState:
            selecting = admission_policies(txn).of(repository.value).values()
            policies = [policy for policy in selecting if policy.concerns(txn, repository)]
            return _ManifestState(
                is_stored=txn.resolve(repository, reference) is not None,
                follows_upstream=self.fresh_until(txn, repository, reference) is not None,
                has_policy=bool(policies),
                is_admission_enforced=any(policy.mode == "enforce" for policy in policies),
                blocked_digests=[digest for policy in selecting for block in policy.blocks for digest in block.digests],
            )

        state = await self._services.read(read_state)
        early = await self._unstored_manifest(route, repository, reference, state, must_be_stored=must_be_stored)
        if early and state.may_block(early):
            judged = state._replace(has_policy=True, is_admission_enforced=True)
            early = await self._unstored_manifest(route, repository, reference, judged, must_be_stored=must_be_stored)
        if early is None:
            return None
        return ManifestView(Digest.parse(early.digest), early.media_type, early.size_bytes, 0), early.manifest

    async def _unstored_manifest(
        self,
        route: UpstreamRoute,
        repository: RepositoryName,
        reference: Reference,
        state: _ManifestState,
        *,
        must_be_stored: bool,
    ) -> EarlyContent | None:
        """Fetch or refresh a manifest, and return it if it may be served before its image is stored."""
        key = _key(route, "manifest", repository, reference)
        is_lazy = not (must_be_stored or state.has_policy)  # A policy judges only stored images.
        key = key._replace(request=replace(key.request, is_lazy=is_lazy))
        may_be_early = not state.is_admission_enforced
        reply = None
        if not state.is_stored:
            try:
                reply = await self._fetch(route, key, MANIFEST_SECONDS, accepts_early=may_be_early)
            except UpstreamNotFound:
                raise ManifestUnknown(repository, reference) from None
        elif state.follows_upstream:
            reply = await self._refresh(route, key, may_be_early=may_be_early)
        return reply.early if reply else None

    async def store_whole(self, repository: RepositoryName, reference: Reference) -> None:
        """See `UpstreamAccess.store_whole`."""
        route = self._route(repository)
        if route is None:
            return

        def find_absent(txn: ReadTxn) -> list[str]:
            root = txn.resolve(repository, reference)
            return ManifestReader(txn, repository).absent_entries(root.digest) if root else []

        async def store(part: Reference) -> None:
            with suppress(ManifestUnknown, UpstreamNotFound):  # The copy names the manifest that is missing.
                if await self.manifest(repository, part, must_be_stored=True):
                    key = _key(route, "manifest", repository, part)
                    await self._fetch(route, key, MANIFEST_SECONDS, accepts_early=False)

        await store(reference)
        requested = set[str]()
        while len(requested) < MAX_COPIED_ENTRIES:
            absent = set(await self._services.read_local(find_absent)) - requested
            if not absent:
                return
            entries = sorted(absent)[:MAX_COPIED_ENTRIES]
            requested.update(entries)
            await asyncio.gather(*(store(Digest.parse(entry)) for entry in entries))

    async def attachments(self, repository: RepositoryName, digest: Digest) -> None:
        """See `UpstreamAccess.attachments`."""
        if route := self._route(repository):
            await self._refresh(route, _key(route, "attachments", repository, digest), may_be_early=False)

    async def blob(
        self, repository: RepositoryName, digest: Digest, *, must_be_stored: bool, is_partial: bool
    ) -> UnstoredBlob | None:
        """See `UpstreamAccess.blob`."""
        route = self._route(repository)
        if route is None:
            return None

        await self._services.registry.checks.authorize_add(CONTINUATION, Addition(repository), linearizable=True)
        key = _key(route, "blob", repository, digest)
        first_call = key._replace(request=replace(key.request, is_partial=is_partial))
        with suppress(UpstreamNotFound):
            seconds = MANIFEST_SECONDS if must_be_stored else BLOB_SECONDS
            reply = await self._fetch(route, first_call, seconds, accepts_early=not must_be_stored)
            if reply.early and not reply.is_done:
                return UnstoredBlob(reply.early.size_bytes, partial(self._open_unstored, key.request, reply))
        return None

    async def tags(self, repository: RepositoryName, after: str | None, limit: int, *, is_optional: bool) -> list[str]:
        """See `UpstreamAccess.tags`."""
        route = self._route(repository)
        if route is None:
            return []

        seconds = 2 * REVALIDATE_SECONDS if is_optional else MANIFEST_SECONDS
        tags = list[str]()
        while len(tags) < limit:
            last_tag = tags[-1] if tags else (after or "")[:200]
            request = JobRequest(type="tags", upstream=route.name, repository=repository.value, after=last_tag)
            reply = await self._fetch(route, _Key(route.name, route.stored, request), seconds, accepts_early=False)
            tags += reply.tags
            if len(reply.tags) < TAGS_PER_REPLY:
                break
        return tags[:limit]

    async def ping(self, upstream: str) -> str:
        """See `UpstreamAccess.ping`."""
        for route in self._state.read_blocking(upstream_routes):
            if route.name == upstream:
                key = _Key(route.name, route.stored, JobRequest(type="ping", upstream=upstream))
                reply = await self._fetch(route, key, MANIFEST_SECONDS, accepts_early=False)
                return reply.member
        raise UpstreamUnavailable(f"upstream {upstream} has just been deleted")

    async def close(self) -> None:
        """Cancel the calls in progress."""
        tasks = list(self._calls.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.jobs.close()

    def _route(self, repository: RepositoryName) -> UpstreamRoute | None:
        if not self._state.read_resources(upstream_routes):
            return None
        return self._state.read_blocking(lambda txn: route_of(txn, repository))

    async def _refresh(self, route: UpstreamRoute, key: _Key, *, may_be_early: bool) -> JobReply | None:
        """Repeat a job if its result has expired. Return None if it is fresh, or if the job fails or takes too long.

        If a tag has moved, its new image is served early only after its download has had time to fail.
        """
        if clock.monotonic() < self._fresh_until.get(key.subject, 0) or is_stale_request():
            return None

        try:
            reply = await self._fetch(route, key, REVALIDATE_SECONDS, accepts_early=True)
            if reply.is_done:
                return reply
            try:
                return await self._fetch(route, key, MOVE_SECONDS, accepts_early=False)
            except _StillFetching:
                if may_be_early:
                    return reply
                raise
        except UpstreamUnavailable:
            self._remember(key, RETRY_SECONDS)
            return None

    async def _fetch(self, route: UpstreamRoute, key: _Key, seconds: float, *, accepts_early: bool) -> JobReply:
        """Return the reply of a job that has succeeded or has early content. Concurrent requests share the calls.

        Raises:
            UpstreamUnavailable: the job has failed, or has no result after `seconds`.
        """
        request = replace(key.request, accepts_early=accepts_early, share=current_actor.get().share)
        call_key = key._replace(request=request)
        task = self._calls.get(call_key)
        if task is None:
            if len(self._calls) >= MAX_SHARED_CALLS:
                raise UpstreamUnavailable("too many requests are waiting for upstreams. Retry shortly.")
            task = asyncio.create_task(self._poll(route, request))
            self._calls[call_key] = task
            task.add_done_callback(partial(self._on_reply, key, call_key))

        finished, _ = await asyncio.wait([task], timeout=seconds)
        if not finished:
            name = request.repository or "a response"
            raise _StillFetching(f"{name} is still being fetched from upstream {route.name}. Retry shortly.")

        reply = task.result()
        if reply.failure:
            raise reply.failure.error()
        return reply

    def _on_reply(self, key: _Key, call_key: _Key, task: asyncio.Task[JobReply]) -> None:
        del self._calls[call_key]
        if task.cancelled() or task.exception():
            return

        reply = task.result()
        if reply.is_done and not reply.failure:
            self._remember(key, reply.fresh_seconds)

    def _remember(self, key: _Key, seconds: float) -> None:
        self._fresh_until.pop(key.subject, None)
        if seconds and key.request.type in ("manifest", "attachments"):
            self._fresh_until[key.subject] = clock.monotonic() + seconds

    async def _poll(self, route: UpstreamRoute, request: JobRequest) -> JobReply:
        members = self._state.read_blocking(lambda txn: route.members(txn, request.repository))
        if members is None:
            members = [self._services.this_member.member]

        reason = "its regions have no member that may store this repository"
        own_reason = ""  # If this member has no quorum, that also explains why the others are unreachable.
        now = clock.monotonic()
        for member in sorted(members, key=lambda name: self._unreachable_until.get(name, 0) > now):
            try:
                reply = await self._follow(member, request)
            except UpstreamUnavailable as error:
                reason = f"member {member}: {error}"
            else:
                if isinstance(reply, UnreachableMember):
                    reason = f"member {member} is unreachable ({reply.reason})"
                elif reply.failure and reply.failure.is_member_fault:
                    reason = f"member {member}: {reply.failure.message}"
                else:
                    return reply

            self._unreachable_until[member] = clock.monotonic() + RETRY_SECONDS
            if member == self._services.this_member.member:
                own_reason = reason
        raise UpstreamUnavailable(f"no member can fetch from upstream {route.name}: {own_reason or reason}")

    async def _call(self, member: str, request: JobRequest) -> JobReply | UnreachableMember:
        if member == self._services.this_member.member:
            return await call_jobs(self.jobs, request)
        return await self._services.cluster.call(member, upstream_job, request)

    async def _follow(self, member: str, request: JobRequest) -> JobReply | UnreachableMember:
        """Call a member until its job is done or has early content."""
        while True:
            reply = await self._call(member, request)
            if isinstance(reply, UnreachableMember) or reply.is_done or reply.early:
                return reply
            request = replace(request, job=reply.job)

    async def _call_with_retries(self, member: str, request: JobRequest) -> JobReply:
        """Call the job of a blob that is being served. A late reply does not mean that its download has failed.

        Raises:
            TransferAborted: MAX_MISSED_REPLIES calls have failed.
        """
        for _ in range(MAX_MISSED_REPLIES):
            try:
                reply = await self._call(member, request)
            except UpstreamUnavailable as error:
                reason = str(error)
                continue
            if isinstance(reply, JobReply):
                return reply
            reason = f"member {member} is unreachable ({reply.reason})"
        raise TransferAborted(reason, Digest.parse(request.reference))

    async def _wait_until_stored(self, member: str, request: JobRequest) -> None:
        """Wait until the job that `request` names has stored its blob, or raise TransferAborted."""
        digest = Digest.parse(request.reference)
        while True:
            reply = await self._call_with_retries(member, request)
            if reply.failure:
                raise TransferAborted(reply.failure.message, digest)
            if reply.job != request.job:  # Another download cannot verify the bytes that have been sent.
                raise TransferAborted("the download from the upstream has restarted", digest)
            if reply.is_done:
                return

    async def _read_range(self, member: str, request: JobRequest, start: int, stop: int) -> bytes:
        """Return the first bytes of [start, stop) from the upstream, or none if it does not deliver them."""
        stop = min(stop, start + MAX_RANGE_BYTES)
        request = replace(request, byte_range=(start, stop), share=current_actor.get().share)

        async def read_page(offset: int) -> bytes:
            with suppress(UpstreamUnavailable):
                reply = await self._follow(member, replace(request, offset=offset))
                if isinstance(reply, JobReply):
                    return reply.content
            return b""

        pages = await asyncio.gather(*map(read_page, range(0, stop - start, MAX_CONTENT_BYTES)))
        content = b"".join(pages)
        return content if len(content) == stop - start else b""

    async def _open_unstored(self, request: JobRequest, started: JobReply, start: int, stop: int) -> BlobReader:
        """Open a blob that a job is downloading. Another member's upload is read through this node's copy of it."""
        early = started.early
        assert early
        registry = self._services.registry
        repository = RepositoryName(request.repository)
        digest = Digest.parse(request.reference)
        upload = RemoteUpload(started.member, early.repository, early.signed_upload_id, TransferCause.PULL)
        replicator = None if started.member == self._services.this_member.member else self._replicator

        async def open_upload() -> UploadTailReader | None:
            with suppress(UploadNotFound):
                if replicator:
                    return await self._prefetches.reader(await replicator.locate_prefetched_upload(upload), start, 0)
                upload_id = registry.uploads.verify_id(RepositoryName(upload.repository), upload.token)
                return await self._uploads.reader(upload_id, start, 0)
            return None

        async def open_stored(offset: int) -> BlobReader:
            store = self._services.this_member.store_id
            build = partial(build_blob_request, reason=TransferReason(TransferCause.PULL, repository.value))
            blob = await self._services.read(lambda txn: build(txn, digest, early.size_bytes, store))
            try:
                grant = await registry.checks.authorize_read(CONTINUATION, repository, blob=digest)
            except (BlobUnknown, RegionDenied) as error:
                raise TransferAborted(str(error), digest) from error
            if replicator:  # The fetcher continues where the copy ends.
                await replicator.prefetch_upload(upload, blob)
            return await registry.open_blob(grant, early.size_bytes, offset, stop)

        stored = self._wait_until_stored(started.member, replace(request, job=started.job))
        read_range = partial(self._read_range, started.member, request)
        return UnverifiedReader(
            early.size_bytes,
            range(start, stop),
            stored,
            open_upload=open_upload,
            open_stored=open_stored,
            read_range=read_range,
        )


def _for_host(
    repository: RepositoryName, host: str, reference: Reference | None, txn: ReadTxn
) -> RepositoryName | None:
    """Prefer a pushed repository that was declared to answer for the host, if it exists, to a cache."""
    declared = list(_answering(routes_without_url(txn), repository, host, txn))
    for _, name in declared:
        if txn.has_repository(name):
            return name

    for route, name in _answering(upstream_routes(txn), repository, host, txn):
        was_pushed = isinstance(reference, Tag) and not route.follows(txn, name, reference)
        return None if was_pushed else name
    return next((name for _, name in declared), None)


def _answering(
    routes: list[UpstreamRoute], repository: RepositoryName, host: str, txn: ReadTxn
) -> Iterator[tuple[UpstreamRoute, RepositoryName]]:
    """Yield the upstreams that answer for `host/repository`, each with the name of its repository here."""
    for route in routes:
        if host not in route.hosts:
            continue

        # With containerd's `override_path`, the name has the prefix already. `docker/dockerfile` does not.
        remote_name = route.remote_name(repository)
        has_prefix = remote_name is not None and "/" in remote_name.value
        name = repository if has_prefix else route.cached_name(repository)
        if name and route.may_answer_for(txn, name):
            yield route, name


def _keeps_policies(txn: ReadTxn, requested: RepositoryName, cached: RepositoryName) -> bool:
    """Return whether each enforcing policy of the requested name also selects the repository that would answer."""
    policies = admission_policies(txn)
    kept = policies.of(cached.value)
    return all(name in kept or policy.mode != "enforce" for name, policy in policies.of(requested.value).items())


def _official_image(repository: RepositoryName, txn: ReadTxn) -> RepositoryName | None:
    for route in upstream_routes(txn):
        if official := route.official_image(repository):
            is_unused = not txn.has_repository(repository)
            return official if is_unused and _keeps_policies(txn, repository, official) else None
        if route.remote_name(repository):  # This upstream takes precedence over the remaining ones.
            return None
    return None


def _key(route: UpstreamRoute, type_: JobType, repository: RepositoryName, reference: Reference) -> _Key:
    request = JobRequest(type=type_, upstream=route.name, repository=repository.value, reference=str(reference))
    return _Key(route.name, route.stored, request)


@peer_call("upstream-jobs", processing_seconds=lambda _: POLL_SECONDS)
async def upstream_job(services: Services, request: JobRequest) -> JobReply:
    """Start or join a job for another member. Raises the same errors as `call_jobs`."""
    cache = services.registry.upstreams
    assert isinstance(cache, UpstreamCache)
    return await call_jobs(cache.jobs, request)


def gateway_hooks(context: HookContext) -> GatewayHooks:
    """Create a gateway's cache. The first gateway also runs the node's jobs."""
    socket = Path(context.launch.runtime, UPSTREAM_SOCKET)
    cache = UpstreamCache(context, IpcClient(socket))

    async def start() -> None:
        if context.launch.number == 0:
            jobs = UpstreamJobs(context.services())
            context.stack.push_async_callback(jobs.close)
            await context.stack.enter_async_context(serve_calls(jobs, socket))
        context.stack.push_async_callback(cache.close)

    return GatewayHooks(upstreams=cache, on_start=start)
