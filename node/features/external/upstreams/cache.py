"""A gateway's side of the pull-through cache: which requests need an upstream, and how long they wait for it."""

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
from consensus.state.read.view import ManifestView, ReadTxn
from consensus.system import clock
from consensus.system.hold import HOLD_SECONDS, remaining_hold
from consensus.version import CACHED_BLOCKS_VERSION
from node.cluster.calls import peer_call
from node.errors import ManifestUnknown, UpstreamNotFound, UpstreamRefused, UpstreamUnavailable
from node.features.external.upstreams.background import running_background_work
from node.features.external.upstreams.batches import MemberCalls
from node.features.external.upstreams.calls import CallKey, JobCalls, StillFetching
from node.features.external.upstreams.direct import DirectReader, RouteClients
from node.features.external.upstreams.jobs import UpstreamJobs, call_jobs, call_jobs_in_batch
from node.features.external.upstreams.kinds import UpstreamRoute, route_of, routes_without_url, upstream_routes
from node.features.external.upstreams.messages import (
    POLL_SECONDS,
    TAGS_PER_REPLY,
    EarlyContent,
    JobBatch,
    JobBatchReply,
    JobReply,
    JobRequest,
    JobType,
)
from node.features.external.upstreams.space import CacheSpace, NoRoom
from node.features.external.upstreams.unstored import UnstoredBlobs, size_of
from node.features.security.admission.kinds import admission_policies
from node.management.hooks import GatewayHooks, HookContext
from node.management.services import Services
from node.metadata.lease_reads import is_stale_request
from node.registry.images.graph import ManifestReader
from node.registry.purposes import CONTINUATION
from node.registry.rules import Addition
from node.registry.upstreams import UnstoredBlob, UpstreamAccess
from node.runtime.ipc import IpcClient
from node.runtime.ipc_calls import serve_calls
from node.runtime.launch import UPSTREAM_SOCKET

REVALIDATE_SECONDS = 2.0  # How long a pull waits for the upstream if it can be served without it.
RETRY_SECONDS = 5.0  # How long such pulls then do not ask again.
MOVE_SECONDS = 15.0  # How long a pull of a tag that has moved waits for the new image to be stored.
MAX_COPIED_ENTRIES = 64  # The entries of an index that one request fetches in order to copy it.
OTHER_PRODUCT_SECONDS = 3600.0  # How long an upstream that is not a Meridian is not asked about blocks.
MAX_FRESH = 20_000


class _ManifestState(NamedTuple):
    is_stored: bool
    follows_upstream: bool
    has_policy: bool
    is_admission_enforced: bool
    needs_verdict: bool  # The digests of the manifest do not show whether an enforced policy refuses it.
    blocked_digests: list[str]

    def may_block(self, early: EarlyContent) -> bool:
        """Return whether a manifest is blocked or names a blocked one. It must then be stored, to get a verdict."""
        return any(digest == early.digest or digest.encode() in early.manifest for digest in self.blocked_digests)


class UpstreamCache(UpstreamAccess):
    """The implementation of `UpstreamAccess`."""

    def __init__(self, context: HookContext, jobs: IpcClient) -> None:
        self.jobs = jobs
        self._get_services = context.services
        self._state = context.state
        self._fresh_until = FIFOCache[CallKey, float](MAX_FRESH)
        self._calls = JobCalls(
            context.services, jobs, self._connect, lambda key, reply: self._remember(key, reply.fresh_seconds)
        )
        self._unstored = UnstoredBlobs(context, self._calls)
        self._skips_blocks_until: dict[str, float] = {}  # By the URL of the upstream.
        self.clients = RouteClients(context.services)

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

    def may_have_prefix(self, repository: RepositoryName, host: str) -> bool:
        """See `UpstreamAccess.may_have_prefix`."""
        route = self._route(repository)
        if route is None or route.is_docker_hub or host not in route.hosts:  # Docker Hub has no names of one part.
            return False
        return self._state.read_blocking(lambda txn: route.may_answer_for(txn, repository))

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
        route = route_of(txn, repository) if upstream_routes(txn) else None
        if route is None:
            return None
        if isinstance(reference, Tag):
            if not route.follows(txn, repository, reference):
                return None
            deadline = self._fresh_until.get(_key(route, "manifest", repository, reference))
        elif txn.cluster_version >= CACHED_BLOCKS_VERSION:
            checked_until = self._fresh_until.get(_key(route, "block", repository, reference), 0.0)
            deadline = max(checked_until, self._skips_blocks_until.get(route.spec.url, 0.0)) or None
        else:
            return None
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
                needs_verdict=any(policy.mode == "enforce" and policy.has_conditions for policy in policies),
                blocked_digests=[digest for policy in selecting for block in policy.blocks for digest in block.digests],
            )

        state = await self._services.read(read_state)
        early = await self._unstored_manifest(route, repository, reference, state, must_be_stored=must_be_stored)
        if early and state.may_block(early):
            judged = state._replace(has_policy=True, is_admission_enforced=True, needs_verdict=True)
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
        may_skip_storing = not (is_lazy or must_be_stored or state.needs_verdict)
        try:
            if not state.is_stored:
                reply = await self._calls.fetch(route, key, remaining_hold(), accepts_early=may_be_early)
            elif state.follows_upstream and isinstance(reference, Digest):
                await self._require_not_blocked(route, _key(route, "block", repository, reference))
            elif state.follows_upstream:
                reply = await self._refresh(route, key, may_be_early=may_be_early, raises_no_room=may_skip_storing)
        except UpstreamNotFound:
            raise ManifestUnknown(repository, reference) from None
        except NoRoom:
            if not may_skip_storing:
                raise
            unjudged = state._replace(has_policy=False, is_admission_enforced=False)
            return await self._unstored_manifest(route, repository, reference, unjudged, must_be_stored=False)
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
                    await self._calls.fetch(route, key, HOLD_SECONDS, accepts_early=False)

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
        try:
            reply = await self._calls.fetch(route, first_call, remaining_hold(), accepts_early=not must_be_stored)
        except UpstreamNotFound:
            return None
        except NoRoom as error:
            if must_be_stored or not self.clients.may_connect(route):
                raise
            return UnstoredBlob(
                error.size_bytes, partial(self._open_direct, route, repository, digest, error.size_bytes)
            )
        except StillFetching as error:
            if must_be_stored or error.reply is None or not size_of(error.reply):
                raise
            reply = error.reply  # The size is all that the head of the response needs.
        if reply.is_done:
            return None
        return UnstoredBlob(size_of(reply), partial(self._unstored.open, key.request, reply))

    async def _open_direct(  # noqa: PLR0917
        self, route: UpstreamRoute, repository: RepositoryName, digest: Digest, size_bytes: int, start: int, stop: int
    ) -> DirectReader:
        remote = route.remote_name(repository)
        assert remote, "the route selects the repository"
        client = await self.clients.of(route)
        return DirectReader(client, remote, digest, size_bytes, is_whole=stop - start == size_bytes)

    async def tags(self, repository: RepositoryName, after: str | None, limit: int, *, is_optional: bool) -> list[str]:
        """See `UpstreamAccess.tags`."""
        route = self._route(repository)
        if route is None:
            return []

        tags = list[str]()
        while len(tags) < limit:
            seconds = 2 * REVALIDATE_SECONDS if is_optional else remaining_hold()
            last_tag = tags[-1] if tags else (after or "")[:200]
            request = JobRequest(type="tags", upstream=route.name, repository=repository.value, after=last_tag)
            reply = await self._calls.fetch(
                route, CallKey(route.name, route.stored, request), seconds, accepts_early=False
            )
            tags += reply.tags
            if len(reply.tags) < TAGS_PER_REPLY:
                break
        return tags[:limit]

    async def ping(self, upstream: str) -> str:
        """See `UpstreamAccess.ping`."""
        for route in self._state.read_blocking(upstream_routes):
            if route.name == upstream:
                key = CallKey(route.name, route.stored, JobRequest(type="ping", upstream=upstream))
                reply = await self._calls.fetch(route, key, HOLD_SECONDS, accepts_early=False)
                return reply.member
        raise UpstreamUnavailable(f"upstream {upstream} has just been deleted")

    async def close(self) -> None:
        """Cancel the calls in progress."""
        await self._calls.close()
        await self.jobs.close()
        await self.clients.close()

    def _connect(self, member: str) -> MemberCalls:
        call = self._services.cluster.call
        return MemberCalls(partial(call, member, upstream_job), partial(call, member, upstream_job_batch))

    def _route(self, repository: RepositoryName) -> UpstreamRoute | None:
        if not self._state.read_resources(upstream_routes):
            return None
        return self._state.read_blocking(lambda txn: route_of(txn, repository))

    async def _refresh(
        self, route: UpstreamRoute, key: CallKey, *, may_be_early: bool, raises_no_room: bool = False
    ) -> JobReply | None:
        """Repeat a job if its result has expired. Return None if it is fresh, or if the job fails or takes too long.

        If a tag has moved, its new image is served early only after its download has had time to fail.
        """
        if clock.monotonic() < self._fresh_until.get(key.subject, 0) or is_stale_request():
            return None

        try:
            reply = await self._calls.fetch(route, key, REVALIDATE_SECONDS, accepts_early=True)
            if reply.is_done:
                return reply
            try:
                return await self._calls.fetch(route, key, min(MOVE_SECONDS, remaining_hold()), accepts_early=False)
            except StillFetching:
                if may_be_early:
                    return reply
                raise
        except UpstreamUnavailable as error:
            if raises_no_room and isinstance(error, NoRoom):
                raise
            self._remember(key, RETRY_SECONDS)
            return None

    async def _require_not_blocked(self, route: UpstreamRoute, key: CallKey) -> None:
        """Raise ImageRefused if an upstream that is a Meridian has blocked a stored manifest. Ask once for each TTL."""
        skipped_until = self._skips_blocks_until.get(route.spec.url, 0)
        if clock.monotonic() < max(skipped_until, self._fresh_until.get(key, 0)) or is_stale_request():
            return

        try:
            reply = await self._calls.fetch(route, key, REVALIDATE_SECONDS, accepts_early=False)
        except UpstreamRefused:
            self._remember(key, route.spec.tag_ttl_seconds)
        except UpstreamUnavailable:
            self._skips_blocks_until[route.spec.url] = clock.monotonic() + RETRY_SECONDS
        else:
            if reply.has_no_blocks:
                self._skips_blocks_until[route.spec.url] = clock.monotonic() + OTHER_PRODUCT_SECONDS

    def _remember(self, key: CallKey, seconds: float) -> None:
        self._fresh_until.pop(key.subject, None)
        if seconds and key.request.type in ("manifest", "attachments", "block"):
            self._fresh_until[key.subject] = clock.monotonic() + seconds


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

        # With containerd's `override_path`, the name has the prefix already. `k8s/pause` may have it, and `quay/clair`
        # may not. Such a name is taken to lack it, unless only the other repository exists.
        remote_name = route.remote_name(repository)
        name = route.cached_name(repository)
        if remote_name and "/" in remote_name.value:
            name = repository
        elif remote_name and not route.is_docker_hub and txn.has_repository(repository):
            name = name if name and txn.has_repository(name) else repository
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


def _key(route: UpstreamRoute, type_: JobType, repository: RepositoryName, reference: Reference) -> CallKey:
    request = JobRequest(type=type_, upstream=route.name, repository=repository.value, reference=str(reference))
    return CallKey(route.name, route.stored, request)


@peer_call("upstream-jobs", processing_seconds=lambda request: request.poll_seconds)
async def upstream_job(services: Services, request: JobRequest) -> JobReply:
    """Start or join a job for another member. Raises the same errors as `call_jobs`."""
    cache = services.registry.upstreams
    assert isinstance(cache, UpstreamCache)
    return await call_jobs(cache.jobs, request)


@peer_call("upstream-job-batches", processing_seconds=lambda _: POLL_SECONDS)
async def upstream_job_batch(services: Services, batch: JobBatch) -> JobBatchReply:
    """Do the same as `upstream_job` for a batch."""
    cache = services.registry.upstreams
    assert isinstance(cache, UpstreamCache)
    replies = await call_jobs_in_batch(cache.jobs, batch)
    return JobBatchReply(member=services.this_member.member, region=services.this_member.region, replies=replies)


def gateway_hooks(context: HookContext) -> GatewayHooks:
    """Create a gateway's cache. The first gateway also runs the node's jobs."""
    socket = Path(context.launch.runtime, UPSTREAM_SOCKET)
    cache = UpstreamCache(context, IpcClient(socket))

    async def start() -> None:
        if context.launch.number == 0:
            space = CacheSpace(context.services())
            jobs = UpstreamJobs(context.services(), space)
            context.stack.push_async_callback(jobs.close)
            await jobs.restore_held()
            await context.stack.enter_async_context(serve_calls(jobs, socket))
            context.stack.push_async_callback(cache.close)
            await context.stack.enter_async_context(running_background_work(context, cache.clients, space))
        else:
            context.stack.push_async_callback(cache.close)

    return GatewayHooks(upstreams=cache, on_start=start)
