"""The source and the target between which a mirror copies, and the execution of a plan."""

from __future__ import annotations

import asyncio
import dataclasses
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from itertools import chain
from weakref import WeakValueDictionary

from consensus.model.manifest import parse_manifest
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from node.access import ReadGrant
from node.errors import ImageRefused
from node.features.external.client.client import RemoteManifest, pull_scope
from node.features.external.client.copy import CopyError, ImageCopier
from node.features.external.client.push import RegistryWriter
from node.features.external.client.session import RegistrySession, RemoteError
from node.features.external.mirrors import queries
from node.features.external.mirrors.kinds import Mirror
from node.features.external.mirrors.names import name_problem
from node.features.external.mirrors.plan import ImageSkipped, MirroredTag, MirrorPlan, own_digest, plan_tag
from node.features.security.admission.stored import StoredVerdicts
from node.management.controllers import ControllerContext
from node.registry.checks import ContentDestination
from node.registry.purposes import Purpose
from replication.stores import StoreError

CONCURRENT_REQUESTS = 4  # For one image.
MAX_ATTACHMENT_ERRORS = 3  # An attachment that gets this many responses with status 500 counts as refused.
MAX_FAILED_ATTACHMENTS = 10_000


def _authorizer(context: ControllerContext, spec: Mirror) -> Callable[..., Awaitable[ReadGrant]]:
    """Return `ContentChecks.authorize_read` with a mirror as its requester and destination."""
    checks = dataclasses.replace(context.checks, admission=StoredVerdicts(context.read_local))
    destination = ContentDestination(spec.region, name=spec.target)
    return partial(checks.authorize_read, context.requester(Purpose.MIRROR), destination=destination)


class PlannedSource:
    """An `ImageSource` over this member's state and blobs. It shows only the tags and referrers of one plan."""

    def __init__(self, context: ControllerContext, spec: Mirror, plan: MirrorPlan) -> None:
        self.context = context
        self.plan = plan
        self._authorize = _authorizer(context, spec)

    async def authorize_plan(self, mirrored: MirroredTag) -> None:
        """Check the image before anything is sent, and remove blocked attachments from the plan.

        Raises:
            ImageRefused, RegionDenied: the image must not be copied.
        """
        image = self.plan.tags[mirrored.tag]
        await self._authorize(mirrored.repository, manifest=image, tag=mirrored.tag.value, dry_run=True)

        attachments = set(chain(self.plan.tags.values(), *self.plan.referrers.values())) - {image}
        for attachment in attachments:
            try:
                await self._authorize(mirrored.repository, manifest=attachment, dry_run=True)
            except ImageRefused as error:
                self.plan.withhold(attachment, error, is_pending=error.is_pending)

    async def resolve(self, repository: RepositoryName, reference: Reference) -> Digest | None:
        """See `ImageSource.resolve`."""
        if isinstance(reference, Tag):
            return self.plan.tags.get(reference)
        found = await self.context.read_local(lambda txn: txn.resolve(repository, reference))
        return reference if found else None

    async def manifest(self, repository: RepositoryName, reference: Reference) -> RemoteManifest | None:
        """See `ImageSource.manifest`."""
        digest = await self.resolve(repository, reference)
        if digest is None:
            return None
        found = await self.context.read_local(lambda txn: txn.manifest(repository, digest))
        if found is None:
            return None

        await self._authorize(repository, manifest=digest)
        view, content = found
        return RemoteManifest(digest, content, parse_manifest(content, view.media_type))

    async def blob(self, repository: RepositoryName, digest: Digest) -> tuple[int, AsyncGenerator[bytes]]:
        """See `ImageSource.blob`. A blob that is stored elsewhere is fetched first, and kept as a cached copy."""
        found = await self.context.read_local(lambda txn: txn.blob(repository, digest))
        if found is None:
            raise RemoteError(f"has no blob {digest}", 404)
        grant = await self._authorize(repository, blob=digest)
        return found.size_bytes, self._chunks(grant)

    async def tags(self, repository: RepositoryName) -> list[Tag]:
        """See `ImageSource.tags`."""
        return [*self.plan.tags]

    async def referrers(self, repository: RepositoryName, subject: Digest) -> list[Digest]:
        """See `ImageSource.referrers`."""
        return self.plan.referrers.get(subject, [])

    async def _chunks(self, grant: ReadGrant) -> AsyncGenerator[bytes]:
        try:
            await self.context.this_member.fetch([grant.digest], grant.repository.value)
            async with aclosing(self.context.this_member.stream_blob(grant)) as chunks:
                async for chunk in chunks:
                    yield chunk
        except StoreError as error:
            raise RemoteError(f"cannot read a blob: {error}") from None


class MirrorTarget(RegistryWriter):
    """The target of one mirror. It changes a tag only to the value that the tag has here at that moment."""

    requires_tag_times = False
    remembered_subjects = 0  # A mirror runs for weeks, in which the target can lose a referrer.

    def __init__(self, context: ControllerContext, spec: Mirror, session: RegistrySession) -> None:
        super().__init__(session)
        self._context = context
        self._spec = spec
        self._authorize = _authorizer(context, spec)
        self._tag_locks = WeakValueDictionary[MirroredTag, asyncio.Lock]()
        self._attachment_errors = Counter[Digest]()

    async def reconcile(self, mirrored: MirroredTag) -> None:
        """Make the target agree with the current state of a tag and of its image's attachments.

        Raises:
            CopyError, RemoteError: the target or a member that stores a blob has failed.
            ImageSkipped, TooLarge: the image, or a part of it, cannot be mirrored.
            ImageRefused, RegionDenied: an admission policy or a residency rule forbids the copy.
            LogUnavailable: this member cannot confirm that its state is current.
        """
        plan = await self._context.read_local(partial(plan_tag, self._spec, mirrored))
        name = self._spec.target_name(mirrored.repository.value)
        if problem := name_problem(self._spec.host_names[0], name):
            if plan.tags:
                raise ImageSkipped(problem)
        elif plan.deletable:
            await self._delete_tag(mirrored, RepositoryName(name), plan.deletable)
        elif plan.tags:
            await self._copy_image(mirrored, RepositoryName(name), plan)
        if plan.withheld:
            raise plan.withheld

    async def put_manifest(
        self,
        repository: RepositoryName,
        manifest: RemoteManifest,
        tag: Tag | None = None,
        *,
        replace: bool | Digest = True,
        time_ms: int | None = None,
    ) -> None:
        """See `ImageTarget.put_manifest`. A tag that has changed meanwhile is left to the event of that change.

        The manifest is authorized again, because its verdict may have changed while its blobs were being sent.
        """
        source = RepositoryName(self._spec.source_name(repository.value))
        if tag is None:
            await self._authorize(source, manifest=manifest.digest, dry_run=True)
            await super().put_manifest(repository, manifest)
            return

        mirrored = MirroredTag(source, tag)
        async with self._tag_locks.setdefault(mirrored, asyncio.Lock()):  # Several images can share a cosign tag.
            await self._context.metadata.sync()
            if await self._context.read_local(partial(own_digest, mirrored)) == manifest.digest:
                await self._authorize(source, manifest=manifest.digest, tag=tag.value, dry_run=True)
                time_ms = await self._context.read_local(lambda txn: queries.tag_time(txn, source, tag))
                await super().put_manifest(repository, manifest, tag, replace=replace, time_ms=time_ms)

    async def _copy_image(self, mirrored: MirroredTag, target: RepositoryName, plan: MirrorPlan) -> None:
        source = PlannedSource(self._context, self._spec, plan)
        await source.authorize_plan(mirrored)
        copier = ImageCopier(
            source, self, concurrency=CONCURRENT_REQUESTS, may_skip=partial(self._skip_if_refused, plan)
        )

        # A tag is written last, so it proves that its image is complete. Nothing proves that for a referrer.
        found = {tag: await copier.ask_target(partial(self.resolve, target, tag)) for tag in plan.tags}
        if found == plan.tags and not plan.referrers:
            return

        try:
            await copier.copy(mirrored.repository, plan.tags[mirrored.tag], target, [mirrored.tag])
        except ImageRefused as error:  # If only an attachment is now blocked, the next plan leaves it out.
            raise ImageRefused(error.reason, is_pending=True) from error

    def _skip_if_refused(self, plan: MirrorPlan, _: RepositoryName, reference: Reference, error: CopyError) -> bool:
        """Note in the plan that the target refuses an attachment. Return False for any other failure."""
        if error.side != "target":
            return False
        attachment = plan.tags[reference] if isinstance(reference, Tag) else reference
        if error.status == 500:
            if len(self._attachment_errors) >= MAX_FAILED_ATTACHMENTS:
                self._attachment_errors.clear()
            self._attachment_errors[attachment] += 1

        keeps_failing = error.status == 500 and self._attachment_errors[attachment] >= MAX_ATTACHMENT_ERRORS
        if error.is_transient and not keeps_failing:
            return False
        plan.report_missing(attachment, error, is_pending=error.status in (401, 403, 500))
        return True

    async def _delete_tag(self, mirrored: MirroredTag, target: RepositoryName, digests: frozenset[str]) -> None:
        """Delete a tag by name, because deleting its manifest would also delete the target's other tags of it."""
        async with self._tag_locks.setdefault(mirrored, asyncio.Lock()):
            found = await self.resolve(target, mirrored.tag)
            if str(found) not in digests:
                return

            await self._context.metadata.sync()
            if await self._context.read_local(lambda txn: txn.resolve(mirrored.repository, mirrored.tag)):
                return

            path = f"/v2/{target}/manifests/{mirrored.tag}"
            scope = f"{pull_scope(target)},delete"
            condition = {"If-Match": f'"{found}"'}  # Someone may have pushed the tag in the target meanwhile.
            async with self.session.request("DELETE", path, scope, headers=condition) as response:
                if response.status == 412 and await self.resolve(target, mirrored.tag) != found:
                    return
                if response.status in (400, 405, 501):
                    raise ImageSkipped("the tag was deleted, but the target does not support deleting tags")
                await self.session.require(response, 200, 202, 204, 404)
            if response.status == 404 and await self.resolve(target, mirrored.tag) == found:
                raise ImageSkipped("the tag was deleted, but the target does not support deleting tags")
