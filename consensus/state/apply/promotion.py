"""The command handler that copies images between repositories. It links their blobs, so no bytes move."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

import msgpack

from consensus.model.manifest import ManifestFacts
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.policy import POLICY_KINDS
from consensus.model.projects import project_of
from consensus.state.apply import events, manifests, resources, tags
from consensus.state.apply.context import ApplyContext, StoredRepository, get_or_create_repository
from consensus.state.commands.base import CommandResult, ResultReason
from consensus.state.commands.images import PromoteImages, Promotion
from consensus.state.read import reachability
from consensus.state.read.events import EventType
from consensus.state.read.rows import repository_id_of
from consensus.system import sqlite

MAX_PROMOTED_ROWS = 20_000  # Manifests and their references in one promotion. More would delay all other writes.
MAX_HASHED_PACKAGES = 50_000
MAX_HASHED_BYTES = 32 * 1024 * 1024

_MANIFEST = (
    "SELECT id, media_type, artifact_type, subject FROM contents"
    " CROSS JOIN manifests ON content = id AND repository = ? WHERE digest = ?"
)
_OTHER_TARGET = (
    "SELECT 1 FROM tags CROSS JOIN contents ON id = content WHERE repository = ? AND name = ? AND digest <> ?"
)
_ANNOTATIONS = "SELECT annotations FROM referrers WHERE repository = ? AND subject = ? AND digest = ?"
_BLOBS = "SELECT blob FROM manifest_blobs INDEXED BY manifest_blobs_by_content WHERE content = ? AND repository = ?"
_SCAN_TIMES = (
    "SELECT kind, scanner, time_ms FROM job_results WHERE content = ? AND kind IN ('scan', 'external')"
    " ORDER BY kind, scanner"
)
_PACKAGES = (
    "SELECT package FROM image_package_sets CROSS JOIN set_packages USING (package_set) WHERE content = ?"
    " ORDER BY package LIMIT ?"
)
_MATCHES = "SELECT matches FROM packages WHERE id = ?"
_MATCHED_INDEX = "SELECT mod_index FROM matching WHERE one = 1"


class PromotionRefused(Exception):
    """A promotion is impossible because of the manifest `digest`."""

    def __init__(self, reason: ResultReason, digest: Digest) -> None:
        super().__init__(reason, digest)
        self.reason = reason
        self.digest = digest


class _ManifestRow(NamedTuple):
    content: int
    media_type: str
    artifact_type: str | None
    subject: bytes | None


class CopiedManifest(NamedTuple):
    """A manifest of the source repository, with the ids of its content and its blobs."""

    content: int
    digest: Digest
    facts: ManifestFacts
    blobs: list[int]


@dataclass
class PromotionPlan:
    """Everything that belongs to one image: its manifests, with children first, and its attachments and their tags."""

    manifests: list[CopiedManifest] = field(default_factory=list)
    attachments: set[Digest] = field(default_factory=set)
    attachment_tags: list[tuple[Tag, Digest]] = field(default_factory=list)


def plan_promotions(connection: sqlite.Connection, command: PromoteImages) -> list[PromotionPlan]:
    """Return the plan of each image in the command. This changes nothing.

    Raises:
        PromotionRefused: the source lacks a manifest (MANIFEST_UNKNOWN), the target has one under another media type
            (MANIFEST_IN_USE), or the images are too large together (TOO_MANY_REFERENCES).
    """
    planner = _Planner(connection, sparse=command.sparse)
    withheld = defaultdict[int, set[Digest]](set)
    for position, attachment in command.withheld:
        withheld[position].add(attachment)
    return [planner.plan(image, withheld[position]) for position, image in enumerate(command.images)]


def digest_of_plans(plans: list[PromotionPlan]) -> Digest:
    """Return a digest that identifies the manifests that each plan copies."""
    copied = [sorted(manifest.digest.packed for manifest in plan.manifests) for plan in plans]
    return _digest_of(copied)


def digest_of_scans(connection: sqlite.Connection, plans: list[PromotionPlan]) -> Digest:
    """Return a digest that changes when a copied manifest gets a scan result, or one of its packages an advisory."""
    contents = sorted({manifest.content for plan in plans for manifest in plan.manifests})
    results = [connection.execute(_SCAN_TIMES, (content,)).fetchall() for content in contents]
    return _digest_of([results, _version_of_matches(connection, contents)])


def _version_of_matches(connection: sqlite.Connection, contents: list[int]) -> bytes | int:
    """Return a hash of the advisories that match the packages of some manifests.

    If that is too much work, return the index of the last match of any package, which changes more often.
    """
    packages: list[int] = []
    for content in contents:
        rows = connection.execute(_PACKAGES, (content, MAX_HASHED_PACKAGES + 1)).fetchall()
        packages += [package for (package,) in rows]
        if len(packages) > MAX_HASHED_PACKAGES:
            return _matched_index(connection)

    hashed = hashlib.sha256()
    hashed_bytes = 0
    for package in sorted(set(packages)):
        matches = msgpack.packb(connection.execute(_MATCHES, (package,)).fetchone())
        hashed.update(matches)
        hashed_bytes += len(matches)
        if hashed_bytes > MAX_HASHED_BYTES:
            return _matched_index(connection)
    return hashed.digest()


def _matched_index(connection: sqlite.Connection) -> int:
    return int(connection.execute(_MATCHED_INDEX).fetchone()[0])


def _digest_of(value: object) -> Digest:
    return Digest("sha256", hashlib.sha256(msgpack.packb(value)).hexdigest())


def promote_images(ctx: ApplyContext, command: PromoteImages) -> CommandResult:
    """Copy and tag all of the images or none of them.

    An attachment's tag that the target already has is left alone, because moving it could drop signatures.
    """
    targets = [(image.target, tag) for image in command.images for tag in image.tags]
    if len({*targets}) < len(targets):
        return ctx.rejected(ResultReason.MALFORMED, mod_index=0)
    projects = {project_of(image.target.value) for image in command.images}
    if resources.has_changed_for(ctx, POLICY_KINDS, projects, command.policy_version):
        return resources.conflict(ctx)
    if not resources.are_unchanged(ctx, command.unchanged):
        return resources.conflict(ctx)

    try:
        plans = plan_promotions(ctx.connection, command)
    except PromotionRefused as error:
        return ctx.rejected(error.reason, [error.digest], mod_index=ctx.index)
    if command.plan_digest and command.plan_digest != digest_of_plans(plans):
        return resources.conflict(ctx)
    if command.scans_digest and command.scans_digest != digest_of_scans(ctx.connection, plans):
        return resources.conflict(ctx)

    cursor = events.last_event(ctx).cursor
    for image, plan in zip(command.images, plans, strict=True):
        _write(ctx, image, plan)
    return ctx.done(ctx.index, created=events.last_event(ctx).cursor > cursor)


def _write(ctx: ApplyContext, image: Promotion, plan: PromotionPlan) -> None:
    repository = get_or_create_repository(ctx, image.target)
    target = StoredRepository(repository, image.target)
    source = image.source.value
    detail = f"promoted from {source}"
    for manifest in plan.manifests:
        links = [(repository, blob, ctx.index) for blob in manifest.blobs]
        ctx.write_many("INSERT OR IGNORE INTO links (repository, blob, mod_index) VALUES (?, ?, ?)", links)
        _, is_new = manifests.write_manifest(ctx, manifests.ManifestRows(repository, *manifest))
        if is_new:
            events.record(
                ctx,
                EventType.MANIFEST_PUSHED,
                image.target,
                digest=manifest.digest,
                detail=detail,
                other_repository=source,
            )
        else:
            manifests.record_repeated_push(ctx, repository, manifest.content, by_digest=False)

    for name, digest in plan.attachment_tags:  # These come first, so that a signature is there when `tag.set` is.
        (tag,) = tags.find_tags(ctx, repository, [name])
        tags.write_tag(ctx, target, tag, tag.digest or digest, detail, other_repository=source)
    for tag in tags.find_tags(ctx, repository, image.tags):
        tags.set_tag(ctx, target, tag, image.digest, detail, other_repository=source)


class _Planner:
    """A walk through the descendants and attachments of images, with one limit for all of them."""

    def __init__(self, connection: sqlite.Connection, *, sparse: bool) -> None:
        self._connection = connection
        self._sparse = sparse
        self._remaining = MAX_PROMOTED_ROWS
        self._media_types: dict[tuple[RepositoryName, Digest], str] = {}  # Those that the targets will have.

    def plan(self, image: Promotion, withheld: set[Digest]) -> PromotionPlan:
        source = repository_id_of(self._connection, image.source.value)
        target = repository_id_of(self._connection, image.target.value)
        plan = PromotionPlan()
        seen = set[Digest]()
        stack: list[Digest | CopiedManifest] = [image.digest]
        while stack:
            current = stack.pop()
            if isinstance(current, CopiedManifest):  # Its children have been handled.
                plan.manifests.append(current)
                found = self._attachments(image, source, current.digest, withheld)
                plan.attachment_tags += [(tag, digest) for tag, digest in found if tag]
                plan.attachments.update(digest for _, digest in found)
                stack[:0] = [digest for tag, digest in found if not (tag and self._has_other(target, tag, digest))]
            elif current not in seen:
                seen.add(current)
                if manifest := self._read(source, target, current):
                    self._reserve(image, manifest)
                    stack += [manifest, *manifest.facts.manifests]
                elif current == image.digest or not self._sparse:
                    raise PromotionRefused(ResultReason.MANIFEST_UNKNOWN, current)
        return plan

    def _attachments(
        self, image: Promotion, source: int | None, subject: Digest, withheld: set[Digest]
    ) -> list[reachability.Attachment]:
        """Return the attachments that are promoted together with a manifest."""
        found = reachability.attachments(self._connection, source, subject, MAX_PROMOTED_ROWS)
        self._spend(len(found), image)
        allowed = [attachment for attachment in found if attachment.digest not in withheld]
        return [attachment for attachment in allowed if not self._is_image(source, attachment.tag, attachment.digest)]

    def _reserve(self, image: Promotion, manifest: CopiedManifest) -> None:
        """Count a manifest towards the limit, and check that the target gets it with only one media type."""
        media_type = manifest.facts.media_type
        if self._media_types.setdefault((image.target, manifest.digest), media_type) != media_type:
            raise PromotionRefused(ResultReason.MANIFEST_IN_USE, manifest.digest)
        self._spend(1 + len(manifest.blobs) + len(manifest.facts.manifests), image)

    def _is_image(self, repository: int | None, tag: Tag | None, digest: Digest) -> bool:
        """Return whether a tag is only named like an attachment, and points to an image."""
        if tag is None:
            return False
        return reachability.is_ordinary_image(self._connection, repository, tag.value, digest.packed)

    def _has_other(self, repository: int | None, tag: Tag, digest: Digest) -> bool:
        return bool(self._connection.execute(_OTHER_TARGET, (repository, tag.value, digest.packed)).fetchone())

    def _spend(self, rows: int, image: Promotion) -> None:
        self._remaining -= rows
        if self._remaining < 0:
            raise PromotionRefused(ResultReason.TOO_MANY_REFERENCES, image.digest)

    def _find(self, repository: int | None, digest: Digest) -> _ManifestRow | None:
        row = self._connection.execute(_MANIFEST, (repository, digest.packed)).fetchone()
        return _ManifestRow(*row) if row else None

    def _read(self, source: int | None, target: int | None, digest: Digest) -> CopiedManifest | None:
        manifest = self._find(source, digest)
        if manifest is None:
            return None

        existing = self._find(target, digest)
        if existing and existing.media_type != manifest.media_type:
            raise PromotionRefused(ResultReason.MANIFEST_IN_USE, digest)

        referrer = self._connection.execute(_ANNOTATIONS, (source, manifest.subject, digest.packed)).fetchone()
        annotations = referrer[0] if referrer else b""
        self._remaining -= len(annotations) // 1024  # They can have megabytes.

        facts = ManifestFacts(
            media_type=manifest.media_type,
            artifact_type=manifest.artifact_type,
            subject=Digest.from_bytes(manifest.subject) if manifest.subject else None,
            blobs=(),
            manifests=tuple(reachability.children_of(self._connection, source, manifest.content)),
            annotations=msgpack.unpackb(annotations, use_list=False) if annotations else (),
        )
        blobs = sorted(blob for (blob,) in self._connection.execute(_BLOBS, (manifest.content, source)))
        return CopiedManifest(manifest.content, digest, facts, blobs)
