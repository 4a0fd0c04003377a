"""Copying content from one upstream into the registry.

Content enters as in a push: blobs through uploads, and a manifest after its blobs. Quotas, residency, durability, tag
rules, events and scans therefore apply without knowing about upstreams. Only an index may lack its platforms.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from contextvars import ContextVar
from functools import partial
from weakref import WeakValueDictionary

import msgspec
from cachetools import FIFOCache

from consensus.errors import DECODE_ERRORS, InvalidManifest
from consensus.model.manifest import parse_manifest
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.model.rules import COSIGN_SUFFIXES, attachment_subject
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.system.fair_queue import FairQueue
from consensus.system.tasks import task_group
from node.access import SystemCaller
from node.errors import RegistryError, TagConflict
from node.features.external.client.client import RegistryClient, RemoteManifest
from node.features.external.client.session import RegistrySession, RemoteError, guarded_client
from node.features.external.upstreams.kinds import ACTOR, UPSTREAM, UpstreamRoute
from node.features.external.upstreams.messages import EarlyContent
from node.features.security.admission.kinds import admission_policies
from node.management.services import Services
from node.registry.conditions import ANYTHING, Condition
from node.registry.manifest_push import ManifestPush
from node.registry.purposes import CONTINUATION, Purpose, Requester
from node.registry.rules import Addition, ArrivingBlob, limits_of
from node.telemetry.audit import AuditType

MAX_DOWNLOADS = 24  # Blobs per upstream. One share can have two thirds of them.
MAX_PARALLEL = 8  # The blobs, platforms or attachments of one manifest.
MAX_ATTACHMENTS = 100  # Per subject.
MAX_MANIFESTS = 1000  # Per job.
MAX_EARLY_BYTES = 128 * 1024  # A larger manifest does not fit in a reply, and is served only once it is stored.
MAX_TAGS = 100_000
MIN_BYTES_PER_SECOND = 10_000  # A slower download would keep its slot for too long.
MAX_CHECKED_BLOBS = 1000
RATE_LIMIT_SECONDS = 5.0  # How long a request waits for the end of a 429. Some clients, such as Trivy, never retry.
MAX_DELIVERED = 20_000  # The number of downloads that other repositories can share.

Publish = Callable[[EarlyContent], None]
FetchBlob = Callable[[RepositoryName, Digest], Awaitable[None]]

job_share = ContextVar("job_share", default="")  # The share of the client that started the current job.
log = logging.getLogger(__name__)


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

    def __init__(self, services: Services, route: UpstreamRoute, fetch_blob: FetchBlob) -> None:
        self.services = services
        self.route = route
        self.fetch_blob = fetch_blob
        self.unstored: dict[tuple[RepositoryName, Digest], RemoteManifest] = {}
        self._stack = AsyncExitStack()
        self._client: RegistryClient | None = None
        self._slots = FairQueue(MAX_DOWNLOADS)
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

    async def manifest(self, repository: RepositoryName, reference: Reference, publish: Publish) -> Digest | None:
        """Store or revalidate a manifest. Return its digest if the stored copy was already current.

        `publish` receives the manifest before its blobs are stored.
        """
        fetch = _ImageFetch(self, await self.client(), repository)
        return await fetch.store(reference, publish=publish)

    async def complete(self, repository: RepositoryName, digest: Digest) -> None:
        """Store the new attachments of a manifest, and any platforms that an admission policy needs."""
        fetch = _ImageFetch(self, await self.client(), repository)
        await fetch.complete(digest)

    async def tags(self, repository: RepositoryName) -> list[str]:
        """Return the upstream's tags in ASCII order."""
        client = await self.client()
        tags = await client.tags(self.remote_name(repository), MAX_TAGS)
        return sorted({tag.value for tag in tags})

    async def blob(self, repository: RepositoryName, digest: Digest, publish: Publish) -> None:
        """Add a blob to the repository, and download it unless this upstream has delivered it for another one.

        A digest alone must not give access to a blob. Only the bytes prove that the upstream has it, so a blob of any
        other origin is never shared. The upstream must also confirm that this repository has the blob.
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
            async with self._quota_turn(repository, digest), self._slots.turn(job_share.get()):
                try:
                    await self._download(client, repository, digest, download)
                except BaseException:
                    download.has_failed = True
                    del self._downloads[digest]
                    raise
                finally:
                    download.early = None

    def requester(self, purpose: Purpose) -> Requester:
        """Return the cache as the requester of a check. The client that caused a job needs only the permission pull."""
        return Requester(purpose, SystemCaller("upstream"), self.services.audit)

    def remote_name(self, repository: RepositoryName) -> RepositoryName:
        """Return the upstream's name for a repository."""
        name = self.route.remote_name(repository)
        if name is None:
            raise RemoteError("no longer provides this repository", 404)
        return name

    def _size_in_manifest(self, repository: RepositoryName, digest: Digest) -> int | None:
        """Return the size of a blob in a manifest that is being fetched, or None if no such manifest needs it."""
        for (name, _), manifest in self.unstored.items():
            if name == repository and digest in manifest.parsed.sizes:
                return manifest.parsed.sizes[digest]
        return None

    @asynccontextmanager
    async def _quota_turn(self, repository: RepositoryName, digest: Digest) -> AsyncIterator[None]:
        """Download blobs without a manifest one at a time per quota, so that each check counts the earlier ones."""
        async with AsyncExitStack() as stack:
            if self._size_in_manifest(repository, digest) is None:
                limits = self.services.state.read_blocking(lambda txn: limits_of(txn, repository.value))
                for quota in sorted(state.name for state in limits if state.limits.max_bytes is not None):
                    await stack.enter_async_context(self._quota_locks.setdefault(quota, asyncio.Lock()))
            yield

    async def _download(
        self, client: RegistryClient, repository: RepositoryName, digest: Digest, download: _Download
    ) -> None:
        declared_bytes, chunks = await client.blob(self.remote_name(repository), digest)
        size_in_manifest = self._size_in_manifest(repository, digest)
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

        async with aclosing(chunks):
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


class _ImageFetch:
    """The work of one job on the manifests of one repository."""

    def __init__(self, transfers: UpstreamTransfers, client: RegistryClient, repository: RepositoryName) -> None:
        self._transfers = transfers
        self._client = client
        self._repository = repository
        self._remote = transfers.remote_name(repository)
        self._read = transfers.services.read
        self._visited: set[Reference] = set()

    async def store(
        self, reference: Reference, *, publish: Publish = lambda _: None, is_whole: bool = False
    ) -> Digest | None:
        """Store a manifest with everything that it needs, or return its digest if it is stored and current.

        With `is_whole`, an index is stored with all of its entries, and a tag that the upstream lacks is not an error.
        """
        tag = reference if isinstance(reference, Tag) else None
        self._visited.add(reference)
        if len(self._visited) > MAX_MANIFESTS:
            raise RemoteError(f"has more than {MAX_MANIFESTS} platforms and attachments for one image")

        old, is_followed = await self._read(partial(self._look_up, reference))
        if old and not is_followed:
            return old.digest
        if tag and (old or is_whole):
            current = await self._client.resolve(self._remote, tag)
            if current is None or (old and current == old.digest):  # A tag that the upstream has deleted is kept.
                return old.digest if old else None
            if is_whole and current == attachment_subject(tag.value):  # GitLab reads `sha256-<hex>` as a digest.
                return None
            reference = current

        manifest = await self._get(reference)
        await self._authorize(manifest, tag)  # No client may get a manifest that its push is going to refuse.

        if len(manifest.content) <= MAX_EARLY_BYTES:
            early = EarlyContent(
                size_bytes=len(manifest.content),
                digest=str(manifest.digest),
                media_type=manifest.media_type,
                manifest=manifest.content,
            )
            publish(early)

        self._transfers.unstored[self._repository, manifest.digest] = manifest
        try:
            subject = attachment_subject(tag.value) if tag else None
            is_whole = is_whole or subject not in (None, manifest.digest)
            await self._store_references(manifest, old, is_whole=is_whole)
            await self._push(manifest, tag, old)
        finally:
            self._transfers.unstored.pop((self._repository, manifest.digest), None)
        return None

    async def complete(self, digest: Digest) -> None:
        """See `UpstreamTransfers.complete`."""
        manifest, _ = await self._read(partial(self._look_up, digest))
        needs_all = await self._read(self._needs_all_platforms)
        if manifest and needs_all:
            await _run_all(partial(self.store, child) for child in manifest.parsed.facts.manifests)
        await self._store_attachments(digest)

    async def _authorize(self, manifest: RemoteManifest, tag: Tag | None) -> None:
        tags = {tag: manifest.digest} if tag else {}
        manifest_sizes = {manifest.digest: len(manifest.content)}
        blob_sizes = {blob: manifest.parsed.sizes[blob] for blob in manifest.parsed.facts.blobs[:MAX_CHECKED_BLOBS]}
        addition = Addition(self._repository, tags, manifest_sizes, blob_sizes)
        requester = self._transfers.requester(Purpose.CACHE_IMAGE)
        await self._transfers.services.registry.checks.authorize_add(requester, addition, linearizable=True)

    async def _get(self, reference: Reference) -> RemoteManifest:
        if isinstance(reference, Digest):
            if unstored := self._transfers.unstored.get((self._repository, reference)):
                return unstored
            stored, _ = await self._read(partial(self._look_up, reference))
            if stored:
                return stored

        manifest = await self._client.manifest(self._remote, reference)
        if manifest is None:
            raise RemoteError("does not have this manifest", 404)
        return manifest

    async def _store_references(self, manifest: RemoteManifest, old: RemoteManifest | None, *, is_whole: bool) -> None:
        facts = manifest.parsed.facts
        blobs = await self._transfers.services.this_member.read_local(
            lambda txn: txn.missing(self._repository, facts.blobs, ())
        )
        children: Iterable[Digest] = facts.manifests
        if children and not is_whole and not await self._read(self._needs_all_platforms):
            # A tag must not move to an index whose platforms would fail to pull if the upstream then went down.
            children = await self._children_in_use(manifest, old)

        await _run_all(
            [
                partial(self._try_attachments, manifest.digest),
                *(partial(self._transfers.fetch_blob, self._repository, blob) for blob in blobs),
                *(partial(self.store, child, is_whole=True) for child in children),
            ]
        )

    async def _children_in_use(self, index: RemoteManifest, old: RemoteManifest | None) -> list[Digest]:
        """Return the entries of an index whose platforms are stored for the index that it replaces."""
        old_platforms = _platforms(old.content) if old else {}
        new_platforms = _platforms(index.content)
        absent = await self._transfers.services.this_member.read_local(
            lambda txn: txn.missing(self._repository, (), list(old_platforms))
        )
        used = {old_platforms[child] for child in old_platforms.keys() - absent}
        return [child for child in index.parsed.facts.manifests if new_platforms.get(child) in used]

    async def _try_attachments(self, subject: Digest) -> None:
        """Store the attachments before their subject, so that its first admission check finds its signatures."""
        try:
            await self._store_attachments(subject)
        except (RemoteError, RegistryError, InvalidManifest) as error:  # They are tried again at each revalidation.
            fields = {"upstream": self._transfers.route.name, "reason": f"the attachments of {subject}: {error}"}
            log.warning("upstream_fetch_failed", extra=fields)

    async def _store_attachments(self, subject: Digest) -> None:
        """Store as many attachments as possible, and then raise the first error."""
        failures = list[Exception]()

        async def store(reference: Reference) -> None:
            try:
                await self.store(reference, is_whole=True)
            except (RemoteError, RegistryError, InvalidManifest) as error:
                failures.append(error)

        referrers = None
        try:
            async with asyncio.timeout(3 * self._transfers.route.spec.timeout_seconds):
                referrers = await self._client.referrers(self._remote, subject)
        except RemoteError as error:
            failures.append(error)
        except TimeoutError:
            failures.append(RemoteError("sent an endless list"))
        if referrers and len(referrers) > MAX_ATTACHMENTS:
            failures.append(RemoteError(f"lists {len(referrers)} referrers, of which {MAX_ATTACHMENTS} are stored"))

        suffixes = (*COSIGN_SUFFIXES, "") if referrers is None else COSIGN_SUFFIXES  # "" lists the referrers.
        references: list[Reference] = []
        if subject.algorithm == "sha256":
            references += [Tag(f"sha256-{subject.hex}{suffix}") for suffix in suffixes]
        if referrers:
            references += referrers[:MAX_ATTACHMENTS]

        new = [reference for reference in references if reference not in self._visited]
        await _run_all(partial(store, reference) for reference in new)
        if failures:
            raise failures[0]

    async def _push(self, manifest: RemoteManifest, tag: Tag | None, old: RemoteManifest | None) -> None:
        if tag and not await self._read(lambda txn: self._transfers.route.follows(txn, self._repository, tag)):
            return
        condition = Condition(match=frozenset([old.digest])) if old else Condition(none_match=ANYTHING)
        tags = (tag,) if tag else ()
        push = ManifestPush(
            manifest.content,
            manifest.media_type,
            manifest.digest,
            tags,
            condition,
            ACTOR,
            sparse=True,
            waits_by_default=False,
        )
        with suppress(TagConflict):  # A client has set the tag in the meantime.
            await self._transfers.services.registry.push_manifest(self._repository, push)

    def _look_up(self, reference: Reference, txn: ReadTxn) -> tuple[RemoteManifest | None, bool]:
        """Return the stored manifest, and whether the upstream may replace it."""
        view = txn.resolve(self._repository, reference)
        found = txn.manifest(self._repository, view.digest) if view else None
        if found is None:
            return None, True

        view, content = found
        is_followed = isinstance(reference, Tag) and self._transfers.route.follows(txn, self._repository, reference)
        return RemoteManifest(view.digest, content, parse_manifest(content, view.media_type)), is_followed

    def _needs_all_platforms(self, txn: ReadTxn) -> bool:
        policies = admission_policies(txn).of(self._repository.value).values()
        return any(policy.vulnerabilities or policy.require_provenance or policy.expression for policy in policies)


async def _confirm_blob(client: RegistryClient, repository: RepositoryName, digest: Digest) -> bool:
    """Return whether the upstream serves a blob. Only a download, which any pull needs, can show that it does not."""
    with suppress(RemoteError):
        if await client.has_blob(repository, digest):
            return True
    return await client.serves_blob(repository, digest)


def _platforms(content: bytes) -> dict[Digest, tuple[str, ...]]:
    """Return the platform of each entry of an index. The result is empty for any other manifest."""
    with suppress(*DECODE_ERRORS, LookupError, TypeError, AttributeError):
        platforms = {}
        for entry in msgspec.json.decode(content)["manifests"]:
            digest = Digest.parse(entry["digest"])
            platform = entry.get("platform") or {}
            platforms[digest] = tuple(str(platform.get(name)) for name in ("os", "architecture", "variant"))
        return platforms
    return {}


async def _run_all(steps: Iterable[Callable[[], Awaitable[object]]]) -> None:
    """Run a few steps at a time. After a failure, start no more of them, and raise it."""
    remaining = iter(steps)

    async def work() -> None:
        for step in remaining:
            await step()

    async with task_group() as group:
        for _ in range(MAX_PARALLEL):
            group.create_task(work())
