"""Copying the manifests of one upstream into the registry.

A manifest enters as in a push, after its blobs, and only an index may lack its platforms. A lazy fetch holds a manifest
instead of downloading its layers. The image is stored when a client asks for one of them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidManifest
from consensus.model.manifest import parse_manifest
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.model.rules import COSIGN_SUFFIXES, attachment_subject
from consensus.state.read.view import ReadTxn
from consensus.system.tasks import task_group
from node.errors import RegistryError, TagConflict
from node.features.external.client.client import RegistryClient, RemoteManifest
from node.features.external.client.session import BlockedAtSource, RemoteError
from node.features.external.upstreams.held import HeldManifest, layers_of
from node.features.external.upstreams.kinds import ACTOR
from node.features.external.upstreams.messages import MAX_CONTENT_BYTES, EarlyContent
from node.features.external.upstreams.space import NoRoom
from node.features.external.upstreams.transfer import Publish, UpstreamTransfers
from node.registry.conditions import ANYTHING, Condition
from node.registry.images.graph import ManifestReader
from node.registry.images.queries import ancestors
from node.registry.manifest_push import ManifestPush
from node.registry.purposes import Purpose
from node.registry.rules import Addition

MAX_PARALLEL = 8  # The blobs, platforms or attachments of one manifest.
MAX_ATTACHMENTS = 100  # Per subject.
MAX_INDEXES = 3  # Per platform, whose attachments it brings along. Others get theirs when they are revalidated.
MAX_MANIFESTS = 1000  # Per job.
MAX_CHECKED_BLOBS = 1000

log = logging.getLogger(__name__)


class ImageFetch:
    """The work of one job on the manifests of one repository. It raises RemoteError, and the errors of pushes."""

    def __init__(
        self, transfers: UpstreamTransfers, client: RegistryClient, repository: RepositoryName, *, is_lazy: bool
    ) -> None:
        self._transfers = transfers
        self._client = client
        self._repository = repository
        self._is_lazy = is_lazy
        self._remote = transfers.remote_name(repository)
        self._held = transfers.held
        self._read = transfers.services.read
        self._visited: set[Reference] = set()

    async def fetch(
        self, reference: Reference, *, publish: Publish = lambda _: None, is_whole: bool = False
    ) -> Digest | None:
        """Store or hold a manifest. Return its digest instead if it is stored and current, and clients pull it.

        `publish` receives the manifest before its blobs are stored. With `is_whole`, the manifest is never held, an
        index is stored with all of its entries, and a tag that the upstream lacks is not an error.
        """
        tag = reference if isinstance(reference, Tag) else None
        self._visited.add(reference)
        if len(self._visited) > MAX_MANIFESTS:
            raise RemoteError(f"has more than {MAX_MANIFESTS} platforms and attachments for one image")

        old, is_followed = await self._read(partial(self._look_up, reference))
        if old and not is_followed:
            return old.digest
        if tag and (old or is_whole or self._held.get(self._repository, tag)):
            current = await self._resolve(tag, is_stored=old is not None)
            if old and current in (None, old.digest):  # A tag that the upstream has deleted is kept.
                return None if await self._is_unused_index(old) else old.digest
            if is_whole and current in (None, attachment_subject(tag.value)):  # GitLab reads the tag as a digest.
                return None
            reference = current or tag

        manifest = await self._get(reference)
        await self._authorize(manifest, tag)  # No client may get a manifest that its push is going to refuse.

        fits_in_reply = len(manifest.content) <= MAX_CONTENT_BYTES
        if fits_in_reply:
            publish(as_early_content(manifest))

        subject = attachment_subject(tag.value) if tag else None
        is_whole = is_whole or subject not in (None, manifest.digest)
        may_hold = self._is_lazy and fits_in_reply and not is_whole
        if may_hold and await self._lacks_unwanted_layers(manifest, old):
            await self._hold(manifest, tag, old)
            return None

        try:
            await self._store(manifest, tag, old, is_whole=is_whole)
        except NoRoom:
            if not may_hold:
                raise
            self._held.add(self._repository, manifest, tag)
        return None

    async def store_held(self, digest: Digest) -> None:
        """Store a held manifest under its tags, and then the held indexes that contain it."""
        for reference in self._held.references(self._repository, digest):
            held = self._held.get(self._repository, reference)  # Storing a tag also stores the digest.
            if held and held.manifest.digest == digest:
                old, _ = await self._read(partial(self._look_up, reference))
                tag = reference if isinstance(reference, Tag) else None
                await self._store(held.manifest, tag, old if tag else None, is_whole=False)

        for part in await self._read(partial(self._with_indexes, digest)):
            for index in self._held.indexes_with(self._repository, part):
                await self.store_held(index.manifest.digest)

    async def _resolve(self, tag: Tag, *, is_stored: bool) -> Digest | None:
        """Return the upstream's digest for a tag. A tag that is only held stays as it is during an outage."""
        held = self._held.get(self._repository, tag)
        try:
            current = await self._client.resolve(self._remote, tag)
        except RemoteError as error:
            if is_stored and not isinstance(error, BlockedAtSource):
                self._transfers.failed_tag = (self._remote, tag)
            if is_stored or held is None or not error.is_transient:
                raise
            return held.manifest.digest

        if held and held.manifest.digest != current:
            self._held.remove(self._repository, tag)
        return current

    async def _lacks_unwanted_layers(self, manifest: RemoteManifest, old: RemoteManifest | None) -> bool:
        """Return whether storing the manifest would download layers that no client has asked for."""
        if manifest.parsed.facts.manifests:
            children = await self._children_in_use(manifest, old)
            await _run_all(partial(self.fetch, child) for child in children)
            if any(self._held.get(self._repository, child) for child in children):
                return True
            replaces_image = old is not None and not await self._is_unused_index(old)
            return replaces_image and await self._is_unused_index(manifest)

        held = self._held.get(self._repository, manifest.digest) or HeldManifest(manifest)
        # Clients may already have the manifest. Their requests for its layers must find it, so this does not wait.
        layers = layers_of(manifest)
        missing = self._transfers.services.state.read_blocking(lambda txn: txn.missing(self._repository, layers, ()))
        return not held.is_pulled(set(missing))

    async def _hold(self, manifest: RemoteManifest, tag: Tag | None, old: RemoteManifest | None) -> None:
        """Hold a manifest. It hides a stored image only if its config shows that the upstream delivers blobs."""
        if old:
            children = [self._held.get(self._repository, child) for child in manifest.parsed.facts.manifests]
            images = [manifest, *(child.manifest for child in children if child)]
            configs = [config for image in images for config in image.parsed.facts.blobs[:1]]
            missing = await self._missing(blobs=configs)
            with suppress(NoRoom):
                await _run_all(partial(self._transfers.fetch_blob, self._repository, config) for config in missing)
        self._held.add(self._repository, manifest, tag)

    async def _store(
        self, manifest: RemoteManifest, tag: Tag | None, old: RemoteManifest | None, *, is_whole: bool
    ) -> None:
        unstored = self._transfers.unstored
        unstored.setdefault(self._repository, {})[manifest.digest] = manifest
        try:
            await self._store_references(manifest, old, is_whole=is_whole)
            await self._push(manifest, tag, old)
        finally:
            unstored.get(self._repository, {}).pop(manifest.digest, None)
            if not unstored.get(self._repository):
                unstored.pop(self._repository, None)

    async def _is_unused_index(self, manifest: RemoteManifest) -> bool:
        """Return whether this is a lazy fetch of an index of which no platform has been pulled."""
        children = manifest.parsed.facts.manifests
        if not (self._is_lazy and children):
            return False

        def has_platform(txn: ReadTxn) -> bool:
            reader = ManifestReader(txn, self._repository)
            return any(part.kind != "index" for child in children for part in reader.with_descendants(child))

        return not await self._transfers.services.read_local(has_platform)

    async def _missing(self, blobs: Sequence[Digest] = (), manifests: Sequence[Digest] = ()) -> list[Digest]:
        read_local = self._transfers.services.read_local
        return await read_local(lambda txn: txn.missing(self._repository, blobs, manifests))

    async def _authorize(self, manifest: RemoteManifest, tag: Tag | None) -> None:
        tags = {tag: manifest.digest} if tag else {}
        manifest_sizes = {manifest.digest: len(manifest.content)}
        blob_sizes = {blob: manifest.parsed.sizes[blob] for blob in manifest.parsed.facts.blobs[:MAX_CHECKED_BLOBS]}
        addition = Addition(self._repository, tags, manifest_sizes, blob_sizes)
        requester = self._transfers.requester(Purpose.CACHE_IMAGE)
        await self._transfers.services.registry.checks.authorize_add(requester, addition, linearizable=True)

    async def _get(self, reference: Reference) -> RemoteManifest:
        if isinstance(reference, Digest):
            if unstored := self._transfers.unstored.get(self._repository, {}).get(reference):
                return unstored
            if held := self._held.get(self._repository, reference):
                return held.manifest
            stored, _ = await self._read(partial(self._look_up, reference))
            if stored:
                return stored

        manifest = await self._client.manifest(self._remote, reference)
        if manifest is None:
            raise RemoteError("does not have this manifest", 404)
        return manifest

    async def _store_references(self, manifest: RemoteManifest, old: RemoteManifest | None, *, is_whole: bool) -> None:
        facts = manifest.parsed.facts
        blobs = await self._missing(blobs=facts.blobs)
        blobs += await self._transfers.services.registry.find_unreachable(set(facts.blobs) - set(blobs))
        children: Iterable[Digest] = facts.manifests
        if children and not is_whole:
            # A tag must not move to an index whose platforms would fail to pull if the upstream then went down.
            children = await self._children_in_use(manifest, old)

        subjects = [manifest.digest]
        if self._is_lazy and not is_whole:  # The attachments of an index wait for the pull of one of its platforms.
            is_unused = not children and await self._is_unused_index(manifest)
            subjects = [] if is_unused else await self._read(partial(self._with_indexes, manifest.digest))

        await _run_all(
            [
                *(partial(self._try_attachments, subject) for subject in subjects),
                *(partial(self._transfers.fetch_blob, self._repository, blob) for blob in blobs),
                *(partial(self.fetch, child, is_whole=True) for child in children),
            ]
        )

    def _with_indexes(self, digest: Digest, txn: ReadTxn) -> list[Digest]:
        indexes = ancestors(txn, txn.repository_id(self._repository), [digest], only_indexes=True)
        return [digest, *indexes[:MAX_INDEXES]]

    async def _children_in_use(self, index: RemoteManifest, old: RemoteManifest | None) -> list[Digest]:
        """Return the entries of an index whose platforms are stored for the index that it replaces."""
        old_platforms = _platforms(old.content) if old else {}
        new_platforms = _platforms(index.content)
        absent = await self._missing(manifests=list(old_platforms))
        used = {old_platforms[child] for child in old_platforms.keys() - absent}
        return [child for child in index.parsed.facts.manifests if new_platforms.get(child) in used]

    async def _try_attachments(self, subject: Digest) -> None:
        """Store the attachments before their subject, so that its first admission check finds its signatures."""
        try:
            await self.store_attachments(subject)
        except (RemoteError, RegistryError, InvalidManifest) as error:  # They are tried again at each revalidation.
            fields = {"upstream": self._transfers.route.name, "reason": f"the attachments of {subject}: {error}"}
            log.warning("upstream_fetch_failed", extra=fields)

    async def store_attachments(self, subject: Digest) -> None:
        """Store as many new attachments of a manifest as possible, and then raise the first error."""
        failures = list[Exception]()

        async def store(reference: Reference) -> None:
            try:
                await self.fetch(reference, is_whole=True)
            except (RemoteError, RegistryError, InvalidManifest) as error:
                failures.append(error)

        referrers = None
        try:
            async with asyncio.timeout(3 * self._transfers.route.spec.timeout_seconds):
                await self._client.try_head(self._remote, subject)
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
            self._held.remove(self._repository, tag)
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
            self._held.remove(self._repository, manifest.digest)
        if tag:
            self._held.remove(self._repository, tag)

    def _look_up(self, reference: Reference, txn: ReadTxn) -> tuple[RemoteManifest | None, bool]:
        """Return the stored manifest, and whether the upstream may replace it."""
        view = txn.resolve(self._repository, reference)
        found = txn.manifest(self._repository, view.digest) if view else None
        if found is None:
            return None, True

        view, content = found
        is_followed = isinstance(reference, Tag) and self._transfers.route.follows(txn, self._repository, reference)
        return RemoteManifest(view.digest, content, parse_manifest(content, view.media_type)), is_followed


def as_early_content(manifest: RemoteManifest) -> EarlyContent:
    """Return a manifest that is not stored in the form in which a gateway receives it."""
    return EarlyContent(
        size_bytes=len(manifest.content),
        digest=str(manifest.digest),
        media_type=manifest.media_type,
        manifest=manifest.content,
    )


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
