"""Copying images, with everything that belongs to them and with unchanged digests.

Content is written before the manifests that reference it, and tags are written last. An interrupted copy therefore
leaves no broken image, and repeating it transfers only what the target still lacks.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import Literal, NamedTuple, Protocol
from weakref import WeakValueDictionary

from consensus.model.manifest import is_opaque
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.model.rules import COSIGN_SUFFIXES
from consensus.model.tag_order import UNDATED
from consensus.system.backoff import Backoff, with_jitter
from consensus.system.tasks import run_all
from node.features.external.client.client import RemoteManifest
from node.features.external.client.push import UploadRefused, referrers_tag
from node.features.external.client.session import RemoteError

MAX_DEPTH = 16  # Of indexes within indexes, and of referrers of referrers.
MAX_MANIFESTS = 10_000  # Of one image with its descendants and referrers.
MAX_MANIFESTS_BYTES = 64 * 1024 * 1024  # The total size of those manifests.
BACKOFF_SECONDS = 0.5
MAX_BACKOFF_SECONDS = 120.0

Side = Literal["source", "target"]


class ImageSource(Protocol):
    """The place from which images are read, such as a `RegistryClient`. All methods raise RemoteError."""

    async def resolve(self, repository: RepositoryName, reference: Reference) -> Digest | None:
        """Return the digest of a manifest, or None if it does not exist."""

    async def manifest(self, repository: RepositoryName, reference: Reference) -> RemoteManifest | None:
        """Return a manifest that has been checked against its digest, or None if it does not exist."""

    async def blob(self, repository: RepositoryName, digest: Digest) -> tuple[int | None, AsyncGenerator[bytes]]:
        """Return a blob's size in bytes, if it is known, and its unverified content. A missing blob has status 404."""

    async def tags(self, repository: RepositoryName) -> list[Tag]:
        """Return all tags of a repository."""

    async def referrers(self, repository: RepositoryName, subject: Digest) -> list[Digest] | None:
        """Return the manifests that refer to `subject`, or None if the source has no referrers API."""


class ImageTarget(Protocol):
    """The place to which images are written, such as a `RegistryWriter`. All methods raise RemoteError."""

    async def resolve(self, repository: RepositoryName, reference: Reference) -> Digest | None:
        """Return the digest of a manifest, or None if it does not exist."""

    async def manifest(self, repository: RepositoryName, reference: Reference) -> RemoteManifest | None:
        """Return a verified manifest, or None. The source is not asked for it, which saves its rate limit."""

    async def has_blob(self, repository: RepositoryName, digest: Digest) -> bool:
        """Return whether the repository has the blob."""

    async def put_blob(
        self,
        repository: RepositoryName,
        digest: Digest,
        size_bytes: int,
        chunks: AsyncIterator[bytes],
        mount_from: RepositoryName | None = None,
    ) -> None:
        """Store a blob, unless `chunks` raises an error. They are not read if the blob can be mounted."""

    async def put_manifest(
        self,
        repository: RepositoryName,
        manifest: RemoteManifest,
        tag: Tag | None = None,
        *,
        replace: bool | Digest = True,
        time_ms: int | None = None,
    ) -> None:
        """Store a manifest, and set the tag.

        `replace` is True, False or the only digest that the tag may have now. A conflict is an error with status 412.
        `time_ms` is the source time of the tag (see `node.features.external.client.tag_times`).
        """

    async def link_referrer(self, repository: RepositoryName, manifest: RemoteManifest) -> None:
        """List a stored manifest among the referrers of its subject, in case `put_manifest` was interrupted."""


class TargetHistory(Protocol):
    """The changes of the target's clients, which a copy must not undo."""

    def may_move(self, repository: RepositoryName, tag: Tag, current: Digest) -> bool:
        """Return whether a tag that points to `current` may be moved, because an earlier copy has set it."""

    async def has_deleted(self, repository: RepositoryName, reference: Reference, digest: Digest) -> bool:
        """Return whether a copy of a tag or manifest would undo a deletion. Raises RemoteError."""


class CopyError(Exception):
    """A copy has failed because of `side`. The message is a sentence, and the other fields are as in RemoteError."""

    def __init__(self, side: Side, error: RemoteError) -> None:
        super().__init__(f"the {side} {error}")
        self.side = side
        self.status = error.status
        self.retry_seconds = error.retry_seconds
        self.is_transient = error.is_transient
        self.asks_for_pause = error.asks_for_pause


class TagCopy(NamedTuple):
    """A tag's digest in the source, its earlier digest in the target, and what the copy did about it."""

    digest: Digest
    previous: Digest | None
    action: Literal["created", "moved", "unchanged", "kept"]


@dataclass
class ImageCopy:
    """The result of one copy. `manifests` and `tags` include the image's descendants, referrers and cosign tags.

    `deleted` has the tags and manifests that were left out because the target has deleted them.
    """

    source: RepositoryName
    target: RepositoryName
    manifests: dict[Digest, RemoteManifest] = field(default_factory=dict)
    tags: dict[Tag, TagCopy] = field(default_factory=dict)
    deleted: list[Reference] = field(default_factory=list)
    _stored: set[Digest] = field(default_factory=set)
    _manifest_bytes: int = 0


TimeChooser = Callable[[ImageCopy, Tag], Awaitable[int]]


@dataclass
class CopyTotals:
    """The blobs that a copier has written so far. `bytes` grows during a transfer."""

    blobs: int = 0
    mounted_blobs: int = 0
    bytes: int = 0


class ImageCopier:
    """Copies images from one place to another. `copy` may be called concurrently.

    A copier remembers the source's tag lists and the target's blobs, so create a new one for each run or batch. It has
    at most `concurrency` operations in progress, and tries each up to `attempts` times. With `keep_tags`, it does not
    move a tag that exists in the target, unless `history` allows that. It does not copy what `history` reports as
    deleted. With `dry_run`, it reads no blobs and writes nothing. If the copy of an attachment fails, `may_skip` gets
    the source repository and the attachment, decides whether the image is tagged without it, and must then report that.
    """

    def __init__(
        self,
        source: ImageSource,
        target: ImageTarget,
        *,
        concurrency: int = 8,
        attempts: int = 1,
        keep_tags: bool = False,
        history: TargetHistory | None = None,
        dry_run: bool = False,
        may_skip: Callable[[RepositoryName, Reference, CopyError], bool] | None = None,
    ) -> None:
        self.source = source
        self.target = target
        self.totals = CopyTotals()
        self.keep_tags = keep_tags
        self.dry_run = dry_run
        self._history = history
        self._attempts = attempts
        self.may_skip = may_skip
        self._unlisted: set[RepositoryName] = set()
        self._slots = asyncio.Semaphore(concurrency)
        self._locks = WeakValueDictionary[object, asyncio.Lock]()
        self._tags: dict[RepositoryName, frozenset[Tag]] = {}
        self._blobs: set[tuple[RepositoryName, Digest]] = set()
        self._mount_from: dict[Digest, RepositoryName] = {}

    async def copy(
        self,
        source_repository: RepositoryName,
        reference: Reference,
        target_repository: RepositoryName,
        tags: Sequence[Tag] = (),
        choose_time: TimeChooser | None = None,
    ) -> ImageCopy:
        """Copy a manifest with its descendants, blobs, referrers and cosign tags, and then point `tags` at it.

        The references of a manifest that the target already has are checked too. Foreign layers are not copied.
        `choose_time` returns the source time of one of `tags`. Without it, the tags count as new in the target.

        Raises:
            CopyError: the copy is incomplete. The status is 404 if the source lacks the image or a part of it.
        """
        image = ImageCopy(source_repository, target_repository)
        digest = reference if isinstance(reference, Digest) else await self._resolve(image, reference)
        if digest is None:
            raise CopyError("source", RemoteError(f"has no tag {reference}", 404))
        await self._copy_image(image, digest, tags, depth=0, choose_time=choose_time)
        return image

    async def source_tags(self, repository: RepositoryName) -> frozenset[Tag]:
        """Return the tags that a source repository had when they were first needed. Raises CopyError."""
        async with self._lock(repository):
            if repository not in self._tags:
                found = await self.call("source", partial(self.source.tags, repository), ignore=404)
                self._tags[repository] = frozenset(found or ())
        return self._tags[repository]

    async def find_tags(self, repository: RepositoryName, tags: Sequence[Tag]) -> list[Tag]:
        """Return those of `tags` that exist in a source repository that has no list of tags. Raises CopyError.

        The copies from that repository then ask for each tag that an attachment could have.
        """
        self._unlisted.add(repository)
        return [tag for tag in tags if await self.call("source", partial(self.source.resolve, repository, tag))]

    async def ask_target[T](self, question: Callable[[], Awaitable[T]]) -> T | None:
        """Return the result of a read that could save a write, or None if the target refuses it. Raises CopyError.

        A policy can block reads, and some registries refuse them for missing content. If the login lacks access, the
        write fails as well.
        """
        try:
            return await self.call("target", question)
        except CopyError as error:
            if error.is_transient or not error.status:
                raise
            return None

    async def call[T](self, side: Side, operation: Callable[[], Awaitable[T]], *, ignore: int = -1) -> T | None:
        """Run an operation within the concurrency limit, and retry transient errors with exponential backoff.

        Return None if it fails with the status `ignore`, and raise CopyError for any other failure.
        """
        backoff = Backoff(BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
        async with self._slots:  # The slot stays occupied during a backoff, which reduces the load.
            while True:
                try:
                    return await operation()
                except (RemoteError, CopyError) as cause:
                    error = cause if isinstance(cause, CopyError) else CopyError(side, cause)
                if error.status == ignore:
                    return None

                delay = max(with_jitter(backoff.next_delay()), error.retry_seconds)
                if backoff.failures >= self._attempts or not error.is_transient:
                    raise error
                await asyncio.sleep(min(delay, MAX_BACKOFF_SECONDS))

    async def _copy_image(
        self, image: ImageCopy, digest: Digest, tags: Sequence[Tag], depth: int, choose_time: TimeChooser | None = None
    ) -> None:
        planned = await run_all(self._plan_tag(image, tag, digest) for tag in tags)
        image.tags.update(zip(tags, planned, strict=True))
        are_all_kept = bool(tags) and all(plan.action == "kept" for plan in planned)
        if are_all_kept:
            return
        if await self._leave_out_if_deleted(image, digest, tags):
            return

        changed = [tag for tag in tags if image.tags[tag].action in ("created", "moved")]
        attachments = await self._attachments(image, digest)
        # Setting a tag stores the manifest too. A manifest with referrers is stored earlier, because they may need it.
        visited = await self._copy_tree(image, digest, depth, store=bool(attachments or not changed))

        descendants = [subject for subject in visited if subject != digest]
        for found in await run_all(self._attachments(image, subject) for subject in descendants):
            attachments += found
        if visited:  # Otherwise, the first visit of this manifest copies its attachments.
            await run_all(self._copy_attachment(image, attachment, depth + 1) for attachment in attachments)

        if self.dry_run:
            return
        for tag in changed:
            time_ms = await choose_time(image, tag) if choose_time else None
            await self._set_tag(image, tag, time_ms)

    async def _leave_out_if_deleted(self, image: ImageCopy, digest: Digest, tags: Sequence[Tag]) -> bool:
        """Return whether the target has deleted a manifest or one of its tags, and record that in `image`.

        The children of an index are not checked, because a new index may share one with a deleted image.
        """
        if self._history is None:
            return False

        references: Sequence[Reference] = tags or [digest]
        for reference in references:
            if await self.call("target", partial(self._history.has_deleted, image.target, reference, digest)):
                image.deleted += references
                for tag in tags:
                    image.tags.pop(tag, None)
                return True
        return False

    async def _set_tag(self, image: ImageCopy, tag: Tag, time_ms: int | None) -> None:
        """Carry out the plan for a tag. With `keep_tags`, a client that has set the tag since the plan wins."""
        plan = image.tags[tag]
        if time_ms is None and self._history is not None:
            time_ms = UNDATED  # A later run recognizes a copied tag by its source time.

        put = partial(self.target.put_manifest, image.target, image.manifests[plan.digest])
        replace = (plan.previous or False) if self.keep_tags else True
        try:
            await self.call("target", partial(put, tag, replace=replace, time_ms=time_ms))
        except CopyError as error:
            if not (self.keep_tags and error.status == 412):
                raise
            await self.call("target", put)
            current = await self.ask_target(partial(self.target.resolve, image.target, tag))
            image.tags[tag] = TagCopy(plan.digest, current, "kept")

    async def _plan_tag(self, image: ImageCopy, tag: Tag, digest: Digest) -> TagCopy:
        previous = await self.ask_target(partial(self.target.resolve, image.target, tag))
        if previous is None:
            return TagCopy(digest, previous, "created")
        if previous == digest:
            return TagCopy(digest, previous, "unchanged")
        is_earlier_copy = self._history is not None and self._history.may_move(image.target, tag, previous)
        return TagCopy(digest, previous, "kept" if self.keep_tags and not is_earlier_copy else "moved")

    async def _attachments(self, image: ImageCopy, subject: Digest) -> list[Reference]:
        """Return the referrers of a manifest, and the cosign tags that it may have."""
        fallback = referrers_tag(subject)
        cosign_tags = [Tag(f"{fallback}{suffix}") for suffix in COSIGN_SUFFIXES]
        tags = {fallback, *cosign_tags} if image.source in self._unlisted else await self.source_tags(image.source)

        # A 404 for one subject says nothing about the others, so the source is asked about each of them.
        referrers = await self.call("source", partial(self.source.referrers, image.source, subject)) or []
        index = await self._read(image, fallback) if fallback in tags else None
        if index and index.digest != subject:  # GitLab reads the tag as a digest.
            referrers = [*referrers, *index.parsed.facts.manifests]
        return [*dict.fromkeys(referrers), *(tag for tag in cosign_tags if tag in tags)]

    async def _copy_attachment(self, image: ImageCopy, attachment: Reference, depth: int) -> None:
        tags = [attachment] if isinstance(attachment, Tag) else []
        try:
            if digest := await self._resolve(image, attachment):  # A fallback tag can list deleted referrers.
                await self._copy_image(image, digest, tags, depth)
        except CopyError as error:
            if not (self.may_skip and self.may_skip(image.source, attachment, error)):
                raise
            for tag in tags:
                image.tags.pop(tag, None)

    async def _copy_tree(self, image: ImageCopy, digest: Digest, depth: int, *, store: bool = True) -> list[Digest]:
        """Copy a manifest and its descendants, and return those that this copy has not visited before."""
        if depth > MAX_DEPTH:
            raise CopyError("source", RemoteError(f"has indexes or referrers that are nested over {MAX_DEPTH} deep"))

        visited = []
        async with self._lock((image.target, digest)):  # Digests cannot form a cycle, so this cannot deadlock.
            if digest not in image.manifests:
                descendants = await self._copy_references(image, digest, depth)
                visited = [digest, *descendants]
            if self.dry_run:
                return visited

            manifest = image.manifests[digest]
            if digest not in image._stored and store:
                await self.call("target", partial(self.target.put_manifest, image.target, manifest))
                image._stored.add(digest)
            elif digest in image._stored and manifest.parsed.facts.subject:
                await self.call("target", partial(self.target.link_referrer, image.target, manifest))
        return visited

    async def _copy_references(self, image: ImageCopy, digest: Digest, depth: int) -> list[Digest]:
        """Load a manifest, copy its blobs and descendants, and return the newly visited descendants."""
        manifest = await self._load(image, digest)
        parsed = manifest.parsed
        children = list(parsed.facts.manifests)
        if is_opaque(parsed.facts.media_type):
            children += parsed.optional

        blob_copies = [self._copy_blob(image, blob, parsed.sizes[blob]) for blob in parsed.facts.blobs]
        child_copies = [self._copy_child(image, digest, child, depth) for child in children]
        descendants = list[Digest]()
        for visited in await run_all([*blob_copies, *child_copies]):
            if visited:
                descendants += visited
        return descendants

    async def _load(self, image: ImageCopy, digest: Digest) -> RemoteManifest:
        manifest = await self.ask_target(partial(self.target.manifest, image.target, digest))
        if manifest:
            image._stored.add(digest)
        else:
            manifest = await self._read(image, digest)
        if manifest is None:
            raise CopyError("source", RemoteError(f"has no manifest {digest}", 404))

        image.manifests[digest] = manifest
        image._manifest_bytes += len(manifest.content)
        if len(image.manifests) > MAX_MANIFESTS or image._manifest_bytes > MAX_MANIFESTS_BYTES:
            limits = f"{MAX_MANIFESTS} manifests or {MAX_MANIFESTS_BYTES} bytes of manifests"
            raise CopyError("source", RemoteError(f"has an image with more than {limits}"))
        return manifest

    async def _copy_child(self, image: ImageCopy, parent: Digest, digest: Digest, depth: int) -> list[Digest]:
        """Copy an entry of an index, or a digest in an opaque manifest. `ParsedManifest` explains when it is a blob."""
        parsed = image.manifests[parent].parsed
        size_bytes = parsed.sizes.get(digest)
        is_declared_manifest = size_bytes is not None and digest not in parsed.ambiguous
        if is_declared_manifest or await self._resolve(image, digest):
            return await self._copy_tree(image, digest, depth + 1)

        if size_bytes is None:
            size_bytes = await self.call("source", partial(self._blob_size, image, digest), ignore=404)
        else:  # A sparse index can list a blob that only another repository has, and that the copy would share.
            await self.call("source", partial(self._blob_size, image, digest, size_bytes))
        if size_bytes is not None:
            await self._copy_blob(image, digest, size_bytes)
        return []

    async def _blob_size(self, image: ImageCopy, digest: Digest, declared_bytes: int | None = None) -> int:
        size_bytes, chunks = await self.source.blob(image.source, digest)
        await chunks.aclose()
        if declared_bytes is not None:
            return declared_bytes
        if size_bytes is None:
            raise RemoteError(f"does not declare the size of the blob {digest}")
        return size_bytes

    async def _copy_blob(self, image: ImageCopy, digest: Digest, size_bytes: int) -> None:
        """Copy a blob once, however many images need it.

        Only a blob that the source has delivered is mounted. Otherwise a source could name the digest of a private blob
        in the target, and so get it into another repository.
        """
        async with self._lock(digest):
            if (image.target, digest) in self._blobs:
                return
            if not await self.ask_target(partial(self.target.has_blob, image.target, digest)):
                await self.call("target", partial(self._transfer, image, digest, size_bytes))
                self._mount_from[digest] = image.target
            self._blobs.add((image.target, digest))

    async def _transfer(self, image: ImageCopy, digest: Digest, size_bytes: int) -> None:
        download = _Download(self.source, self.totals)
        mount_from = self._mount_from.get(digest)
        if self.dry_run:
            self.totals.bytes += 0 if mount_from else size_bytes
        else:
            try:
                await self._upload(image, digest, size_bytes, download, mount_from)
            except UploadRefused:
                download = _Download(self.source, self.totals)
                await self._upload(image, digest, size_bytes, download, mount_from)

        is_mounted = mount_from is not None and not download.received_bytes
        if is_mounted:
            self.totals.mounted_blobs += 1
        else:
            self.totals.blobs += 1

    async def _upload(
        self, image: ImageCopy, digest: Digest, size_bytes: int, download: _Download, mount_from: RepositoryName | None
    ) -> None:
        try:
            async with aclosing(download.chunks(image.source, digest, size_bytes)) as chunks:
                await self.target.put_blob(image.target, digest, size_bytes, chunks, mount_from)
        except RemoteError:  # The HTTP client reports a failed download as a failed upload.
            if download.error:
                raise CopyError("source", download.error) from None
            raise

    async def _resolve(self, image: ImageCopy, reference: Reference) -> Digest | None:
        return await self.call("source", partial(self.source.resolve, image.source, reference))

    async def _read(self, image: ImageCopy, reference: Reference) -> RemoteManifest | None:
        return await self.call("source", partial(self.source.manifest, image.source, reference))

    def _lock(self, key: object) -> asyncio.Lock:
        return self._locks.setdefault(key, asyncio.Lock())


@dataclass
class _Download:
    source: ImageSource
    totals: CopyTotals
    received_bytes: int = 0
    error: RemoteError | None = None

    async def chunks(self, repository: RepositoryName, digest: Digest, size_bytes: int) -> AsyncGenerator[bytes]:
        """Yield a blob. The last chunk is held back until the content is verified, so no target can commit it."""
        hasher = hashlib.new(digest.algorithm)
        held = b""
        try:
            _, chunks = await self.source.blob(repository, digest)
            async with aclosing(chunks):
                async for chunk in chunks:
                    hasher.update(chunk)
                    self.received_bytes += len(chunk)
                    self.totals.bytes += len(chunk)
                    if self.received_bytes > size_bytes:
                        break
                    if held and chunk:
                        yield held
                    held = chunk or held
            if self.received_bytes != size_bytes or hasher.hexdigest() != digest.hex:
                raise RemoteError(f"has wrong content for the blob {digest}")  # noqa: TRY301
        except RemoteError as error:
            self.error = RemoteError(f"has no blob {digest}", 404) if error.status == 404 else error
            raise self.error from None
        yield held
