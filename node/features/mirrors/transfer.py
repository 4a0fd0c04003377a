"""The source and the target between which a mirror copies, and the execution of a plan."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from weakref import WeakValueDictionary

from consensus.model.manifest import parse_manifest
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from node.controllers import ControllerContext
from node.distribution.client import RemoteManifest, pull_scope
from node.distribution.copy import ImageCopier
from node.distribution.push import RegistryWriter
from node.distribution.session import RegistrySession, RemoteError
from node.features.mirrors.kind import Mirror
from node.features.mirrors.plan import ImageSkipped, MirroredTag, MirrorPlan, own_digest, plan_tag
from replication.stores import StoreError

CONCURRENT_REQUESTS = 4  # For one image.


@dataclass(frozen=True)
class PlannedSource:
    """An `ImageSource` over this member's state and blobs. It shows only the tags and referrers of one plan."""

    context: ControllerContext
    plan: MirrorPlan

    async def resolve(self, repository: RepositoryName, reference: Reference) -> Digest | None:
        """See `ImageSource.resolve`."""
        if isinstance(reference, Tag):
            return self.plan.tags.get(reference)
        return reference if await self.context.read(lambda txn: txn.resolve(repository, reference)) else None

    async def manifest(self, repository: RepositoryName, reference: Reference) -> RemoteManifest | None:
        """See `ImageSource.manifest`."""
        digest = await self.resolve(repository, reference)
        if digest is None or (found := await self.context.read(lambda txn: txn.manifest(repository, digest))) is None:
            return None
        return RemoteManifest(digest, found[1], parse_manifest(found[1], found[0].media_type))

    async def blob(self, repository: RepositoryName, digest: Digest) -> tuple[int, AsyncGenerator[bytes]]:
        """See `ImageSource.blob`. A blob that is stored elsewhere is fetched first, and kept as a cached copy."""
        if (found := await self.context.read(lambda txn: txn.blob(repository, digest))) is None:
            raise RemoteError(f"has no blob {digest}", 404)
        return found.size_bytes, self._chunks(digest)

    async def tags(self, repository: RepositoryName) -> list[Tag]:
        """See `ImageSource.tags`."""
        return [*self.plan.tags]

    async def referrers(self, repository: RepositoryName, subject: Digest) -> list[Digest]:
        """See `ImageSource.referrers`."""
        return self.plan.referrers.get(subject, [])

    async def _chunks(self, digest: Digest) -> AsyncGenerator[bytes]:
        try:
            await self.context.cluster.local.fetch([digest])
            async with aclosing(self.context.cluster.local.stream_blob(digest)) as chunks:
                async for chunk in chunks:
                    yield chunk
        except StoreError as error:
            raise RemoteError(f"cannot read a blob: {error}") from None


class MirrorTarget(RegistryWriter):
    """The target of one mirror. It changes a tag only to the value that the tag has here at that moment."""

    def __init__(self, context: ControllerContext, spec: Mirror, session: RegistrySession) -> None:
        super().__init__(session)
        self._context, self._spec = context, spec
        self._tag_locks = WeakValueDictionary[MirroredTag, asyncio.Lock]()

    async def reconcile(self, item: MirroredTag) -> None:
        """Make the target agree with the current state of a tag and of its image's attachments.

        Raises:
            CopyError, RemoteError: the target or a member that stores a blob has failed.
            ImageSkipped, TooLarge, InvalidName: the image, or a part of it, cannot be mirrored.
            LogUnavailable: this member cannot confirm that its state is current.
        """
        plan = await self._context.read(partial(plan_tag, self._spec, item))
        if plan.deletable:
            await self._delete_tag(item, plan.deletable)
        elif plan.tags:
            copier = ImageCopier(PlannedSource(self._context, plan), self, concurrency=CONCURRENT_REQUESTS)
            target = self._spec.target_of(item.repository)
            # A tag is written last, so it proves that its image is complete. Nothing proves that for a referrer.
            resolve = partial(self.resolve, target)
            found = {tag: await copier.call("target", partial(resolve, tag), ignore=403) for tag in plan.tags}
            if plan.referrers or found != plan.tags:
                await copier.copy(item.repository, plan.tags[item.tag], target, [item.tag])
        if plan.withheld:
            raise plan.withheld

    async def put_manifest(
        self, repository: RepositoryName, manifest: RemoteManifest, tag: Tag | None = None, *, replace: bool = True
    ) -> None:
        """See `ImageTarget.put_manifest`. A tag that has changed meanwhile is left to the event of that change."""
        if tag is None:
            await super().put_manifest(repository, manifest)
            return
        item = MirroredTag(RepositoryName(repository.value[len(self._spec.prefix) :].removeprefix("/")), tag)
        async with self._tag_locks.setdefault(item, asyncio.Lock()):  # Several images can share a cosign tag.
            await self._context.metadata.sync()
            if await self._context.read(partial(own_digest, item)) == manifest.digest:
                await super().put_manifest(repository, manifest, tag, replace=replace)

    async def _delete_tag(self, item: MirroredTag, digests: frozenset[str]) -> None:
        """Delete a tag by name, because deleting its manifest would also delete the target's other tags of it."""
        target = self._spec.target_of(item.repository)
        async with self._tag_locks.setdefault(item, asyncio.Lock()):
            if str(await self.resolve(target, item.tag)) not in digests:
                return
            await self._context.metadata.sync()
            if await self._context.read(lambda txn: txn.resolve(*item)):
                return
            path, scope = f"/v2/{target}/manifests/{item.tag}", f"{pull_scope(target)},delete"
            async with self.session.request("DELETE", path, scope) as response:
                if response.status in (400, 405):
                    raise ImageSkipped("the tag was deleted, but the target does not support deleting tags")
                await self.session.require(response, 200, 202, 204, 404)
