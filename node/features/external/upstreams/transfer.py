"""Copying the blobs of one upstream into the registry.

A blob enters through an upload, as in a push. Quotas, residency and durability therefore apply without knowing about
upstreams.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from contextvars import ContextVar
from functools import partial
from weakref import WeakValueDictionary

from cachetools import FIFOCache

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.system import clock
from consensus.system.fair_queue import FairQueue
from consensus.system.hold import HOLD_SECONDS
from node.access import SystemCaller
from node.features.external.client.client import RegistryClient, RemoteManifest
from node.features.external.client.session import RegistrySession, RemoteError, guarded_client
from node.features.external.upstreams.held import HeldManifests, layers_of
from node.features.external.upstreams.kinds import ACTOR, UPSTREAM, UpstreamRoute
from node.features.external.upstreams.messages import EarlyContent
from node.features.external.upstreams.space import CacheSpace
from node.management.services import Services
from node.registry.purposes import CONTINUATION, Purpose, Requester
from node.registry.rules import Addition, ArrivingBlob, limits_of
from node.telemetry.audit import AuditType
from replication.fetch.queue import BlobQueue, WhileWaiting

MAX_DOWNLOADS = 48  # Per upstream. One share can have two thirds of them. A download also waits for the log.
MAX_RANGES = 24  # The same for ranges.
MAX_TAGS = 100_000
MIN_BYTES_PER_SECOND = 10_000  # A slower download would keep its slot for too long.
UNKNOWN_SIZE_BYTES = 16 * 1024 * 1024  # The size by which a blob without a manifest is queued.
RATE_LIMIT_SECONDS = HOLD_SECONDS  # How long a request waits for the end of a pause. Trivy never retries a 429.
MAX_DELIVERED = 20_000  # The number of downloads that other repositories can share.

Publish = Callable[[EarlyContent], None]
FetchBlob = Callable[[RepositoryName, Digest], Awaitable[None]]

job_share = ContextVar("job_share", default="")  # The share of the client that started the current job.


class _Download:
    """The lock on the download of one digest, and the upload that its holder is writing."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.early: EarlyContent | None = None
        self.listeners: list[Publish] = []
        self.has_failed = False


class UpstreamTransfers:
    """The transfers from one version of an upstream. `fetch_blob` runs `blob` as a job that callers share.

    All methods raise RemoteError, and the errors of pushes.
    """

    def __init__(
        self, services: Services, route: UpstreamRoute, fetch_blob: FetchBlob, held: HeldManifests, space: CacheSpace
    ) -> None:
        self._space = space
        self.services = services
        self.route = route
        self.fetch_blob = fetch_blob
        self.unstored: dict[RepositoryName, dict[Digest, RemoteManifest]] = {}  # The manifests that are being stored.
        self.held = held
        self.failed_tag: tuple[RepositoryName, Tag] | None = None  # The latest stored one that could not be checked.
        self._stack = AsyncExitStack()
        self._client: RegistryClient | None = None
        self._queue = BlobQueue(MAX_DOWNLOADS)
        self._range_slots = FairQueue(MAX_RANGES)
        self._downloads = WeakValueDictionary[Digest, _Download]()
        self._delivered = FIFOCache[Digest, RepositoryName](MAX_DELIVERED)  # The repository that each blob went into.
        self._quota_locks = WeakValueDictionary[str, asyncio.Lock]()

    async def client(self) -> RegistryClient:
        """Return the client, which is created on first use."""
        if self._client is None:
            spec = await self.services.keyring.decrypt_spec(UPSTREAM, self.route.name, self.route.stored)
            if self._client is None:
                http = guarded_client(self.services.config, spec)
                self._stack.push_async_callback(http.close)
                self._client = RegistryClient(RegistrySession(http, spec, rate_limit_seconds=RATE_LIMIT_SECONDS))
        return self._client

    async def close(self) -> None:
        """Close the connections."""
        await self._stack.aclose()

    async def ping(self) -> None:
        """Check the upstream's login, and repeat the request that has last failed for a cached tag. Raises RemoteError.

        A page that announces maintenance, or a proxy that refuses everything, passes the first check.
        """
        client = await self.client()
        await client.ping()
        if self.failed_tag:
            await client.resolve(*self.failed_tag)
            self.failed_tag = None

    async def check_block(self, repository: RepositoryName, digest: Digest) -> bool:
        """Raise BlockedAtSource if the upstream has blocked a manifest. Return False if it is not a Meridian."""
        client = await self.client()
        remote = self.remote_name(repository)
        if not await client.is_meridian(remote):
            return False
        await client.resolve(remote, digest)
        return True

    async def tags(self, repository: RepositoryName) -> list[str]:
        """Return the upstream's tags in ASCII order."""
        client = await self.client()
        tags = await client.tags(self.remote_name(repository), MAX_TAGS)
        return sorted({tag.value for tag in tags})

    async def blob(
        self, repository: RepositoryName, digest: Digest, publish: Publish, while_queued: WhileWaiting
    ) -> None:
        """Add a blob to the repository, and download it unless this upstream has delivered it for another one.

        A digest alone must not give access to a blob. Only the bytes prove that the upstream has it, so a blob of any
        other origin is never shared. The upstream must also confirm that this repository has the blob. If the download
        has to wait for its turn, it does so in a block of `while_queued`.
        """
        client = await self.client()
        mount = partial(self.services.registry.mount_blob, self.requester(Purpose.MOUNT), repository, digest)
        if await mount(repository):
            return

        download = self._downloads.setdefault(digest, _Download())
        is_shared = download.lock.locked() or digest in self._delivered
        if is_shared and not await _confirm_blob(client, self.remote_name(repository), digest):
            raise RemoteError("does not have this blob", 404)

        download.listeners.append(publish)
        if download.early:
            publish(download.early)

        async with download.lock:
            if download.has_failed:  # Clients may have read some of its bytes, so they must not continue with another.
                raise RemoteError("did not deliver the blob, which was being fetched for another repository")
            source = self._delivered.get(digest) if is_shared else None
            if source and await mount(source):
                return
            async with self._quota_turn(repository, digest):
                size_bytes = self.size_in_manifest(repository, digest) or UNKNOWN_SIZE_BYTES
                place = await self._queue.acquire(job_share.get(), size_bytes, while_queued)
                try:
                    await self._download(client, repository, digest, download)
                except BaseException:
                    download.has_failed = True
                    del self._downloads[digest]
                    raise
                finally:
                    download.early = None
                    self._queue.leave(place)

    async def blob_range(self, repository: RepositoryName, digest: Digest, start: int, stop: int) -> bytes:
        """Return the unverified bytes [start, stop) of a blob, or none if the upstream does not serve ranges."""
        client = await self.client()
        async with self._range_slots.turn(job_share.get()), asyncio.timeout(3 * self.route.spec.timeout_seconds):
            return await client.blob_range(self.remote_name(repository), digest, start, stop)

    def pulled_images(self, repository: RepositoryName, layer: Digest) -> list[Digest]:
        """Record a client's request for a layer, and return the held images that are now known to be pulled."""
        images = self.held.want(repository, layer)
        if not images:
            return []

        layers = list({digest for image in images for digest in layers_of(image.manifest)})
        missing = set(self.services.state.read_blocking(lambda txn: txn.missing(repository, layers, ())))
        return [image.manifest.digest for image in images if image.is_pulled(missing)]

    def requester(self, purpose: Purpose) -> Requester:
        """Return the cache as the requester of a check. The client that caused a job needs only the permission pull."""
        return Requester(purpose, SystemCaller("upstream"), self.services.audit)

    def remote_name(self, repository: RepositoryName) -> RepositoryName:
        """Return the upstream's name for a repository."""
        name = self.route.remote_name(repository)
        if name is None:
            raise RemoteError("no longer provides this repository", 404)
        return name

    def size_in_manifest(self, repository: RepositoryName, digest: Digest) -> int | None:
        """Return the size of a blob in a manifest that is held or being stored, or None if there is no such one."""
        manifests = list(self.unstored.get(repository, {}).values())
        manifests += [held.manifest for held in self.held.listing(repository, digest)]
        for manifest in manifests:
            if digest in manifest.parsed.sizes:
                return manifest.parsed.sizes[digest]
        return None

    @asynccontextmanager
    async def _quota_turn(self, repository: RepositoryName, digest: Digest) -> AsyncIterator[None]:
        """Download blobs without a manifest one at a time per quota, so that each check counts the earlier ones."""
        async with AsyncExitStack() as stack:
            if self.size_in_manifest(repository, digest) is None:
                limits = self.services.state.read_blocking(lambda txn: limits_of(txn, repository.value))
                for quota in sorted(state.name for state in limits if state.limits.max_bytes is not None):
                    await stack.enter_async_context(self._quota_locks.setdefault(quota, asyncio.Lock()))
            yield

    async def _download(
        self, client: RegistryClient, repository: RepositoryName, digest: Digest, download: _Download
    ) -> None:
        declared_bytes, chunks = await client.blob(self.remote_name(repository), digest)
        size_in_manifest = self.size_in_manifest(repository, digest)
        size_bytes = size_in_manifest or declared_bytes or 0
        requester = self.requester(Purpose.CACHE_BLOB if size_in_manifest is None else Purpose.CACHE_IMAGE)
        grace_until = clock.monotonic() + 3 * self.route.spec.timeout_seconds

        async def authorize(least_bytes: int) -> float:
            addition = Addition(repository, arriving=ArrivingBlob(digest, least_bytes))
            allowance = await self.services.registry.checks.authorize_add(requester, addition)
            return allowance.blob_bytes

        async def counted(allowed_bytes: float) -> AsyncIterator[bytes]:
            received_bytes = 0
            async for chunk in chunks:
                received_bytes += len(chunk)
                if size_bytes > 0 and received_bytes > size_bytes:
                    raise RemoteError(f"sent more than the {size_bytes} bytes of the blob")
                if clock.monotonic() > grace_until + received_bytes / MIN_BYTES_PER_SECOND:
                    raise RemoteError(f"sent the blob at less than {MIN_BYTES_PER_SECOND} bytes per second")
                if received_bytes > allowed_bytes:
                    allowed_bytes = await authorize(received_bytes)
                yield chunk

        def on_start(signed_id: str) -> None:
            download.early = EarlyContent(
                size_bytes=size_bytes, repository=repository.value, signed_upload_id=signed_id
            )
            for publish in download.listeners:
                publish(download.early)

        async with aclosing(chunks), self._space.reserve(size_bytes):
            uploads = self.services.registry.uploads
            client_key = f"{ACTOR}/{self.route.name}"
            body = counted(await authorize(size_bytes))
            listener = on_start if size_bytes else None
            await uploads.push(
                CONTINUATION,
                repository,
                body,
                digest,
                client_key,
                declared_bytes=size_bytes,
                on_start=listener,
                until_recorded=True,
            )

        detail = f"from upstream {self.route.name}"
        self.services.audit(AuditType.BLOB_PUSHED, ACTOR, "", repository.value, digest=str(digest), detail=detail)
        self._delivered[digest] = repository


async def _confirm_blob(client: RegistryClient, repository: RepositoryName, digest: Digest) -> bool:
    """Return whether the upstream serves a blob. Only a download, which any pull needs, can show that it does not."""
    with suppress(RemoteError):
        if await client.has_blob(repository, digest):
            return True
    return await client.serves_blob(repository, digest)
