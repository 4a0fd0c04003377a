"""The commands that act on whole images.

An image is a manifest with its descendants and its attachments. An attachment is a referrer, or the target of a tag
such as `sha256-<hex>.sig`. Signatures and SBOMs take both forms.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.base import (
    COSTLY,
    MAX_BULK_COMMAND_BYTES,
    Command,
    CommandItem,
    Index,
    Label,
    Limit,
    TimeMs,
)

MAX_IMAGE_TAGS = 1000


class RemovalStep(CommandItem, frozen=True):
    """A tag that points at `digest`, or that manifest itself if `tag` is None."""

    tag: Tag | None
    digest: Digest


class RemoveImages(Command, frozen=True):
    """A command that deletes tags and manifests in order, for retention policies (see `consensus.state.apply.removal`).

    It skips whatever was pushed after `planned_index` or pulled after `planned_ms`. `policy_version` is the mod index
    of the kind RetentionPolicy.
    """

    cost = COSTLY
    limits = Limit.EVENT_RATE  # The handler skips immutable tags.

    repository: RepositoryName
    steps: tuple[RemovalStep, ...]
    planned_index: Index
    planned_ms: TimeMs
    policy_version: Index
    reason: Label


class DeleteImage(Command, frozen=True):
    """A command that deletes a manifest with its tags, and the descendants and attachments that nothing else needs.

    It is a conflict unless the manifest has exactly `tags`, and is rejected with MANIFEST_IN_USE if an index contains
    the manifest or a pin protects it. The result's `digests` has some of the descendants and attachments that stay.
    """

    cost = COSTLY
    limits = Limit.TAG_RULES
    max_bytes: ClassVar[int] = MAX_BULK_COMMAND_BYTES

    repository: RepositoryName
    digest: Digest
    tags: Annotated[tuple[Tag, ...], Meta(max_length=MAX_IMAGE_TAGS)]


class RestoreImages(Command, frozen=True):
    """A command that undoes removals. It skips tags that exist again, and manifests that have expired."""

    cost = COSTLY
    limits = Limit.ALL

    repository: RepositoryName
    steps: tuple[RemovalStep, ...]
    reason: Label
    sparse: bool = False


class PurgeImages(Command, frozen=True):
    """A command that permanently deletes tags, manifests and blobs.

    It skips immutable tags unless `force` is true. With `delete_only`, the manifests stay restorable for now.
    """

    cost = COSTLY
    limits = Limit.EVENT_RATE  # The handler skips immutable tags.

    repository: RepositoryName
    steps: tuple[RemovalStep, ...]
    blobs: tuple[Digest, ...]
    force: bool = False
    delete_only: bool = False


class LastPull(CommandItem, frozen=True):
    """The time at which a client last pulled a manifest from one member."""

    repository: RepositoryName
    digest: Digest
    time_ms: TimeMs


class RecordPulls(Command, frozen=True):
    """A command that advances the last-pull times of manifests. It creates no events."""

    cost = COSTLY
    limits = Limit.NONE

    pulls: tuple[LastPull, ...]


class Promotion(CommandItem, frozen=True):
    """An image of the repository `source`, and the tags that it gets in `target`, which may be the same."""

    source: RepositoryName
    digest: Digest
    target: RepositoryName
    tags: tuple[Tag, ...]


class PromoteImages(Command, frozen=True):
    """A command that copies images with their descendants and attachments, and tags them, all atomically.

    `policy_version` is the version of the replication policy against which the proposer checked the copies.
    `withheld` has the attachments to leave out, each after the position of its image in `images`. If `plan_digest` is
    set, the command conflicts unless it copies exactly the manifests that the proposer checked (see `digest_of_plans`).
    `scans_digest` does the same for their scan results (see `digest_of_scans`).
    `unchanged` is the same as in `WriteResources`.
    """

    cost = COSTLY
    limits = Limit.ALL

    images: tuple[Promotion, ...]
    policy_version: Index
    sparse: bool = False
    withheld: tuple[tuple[Index, Digest], ...] = ()
    plan_digest: Digest | None = None
    unchanged: dict[Label, Index] = {}  # noqa: RUF012
    scans_digest: Digest | None = None

    def charged_repositories(self) -> set[RepositoryName]:
        """Return the targets."""
        return {image.target for image in self.images}


class TaggedImage(CommandItem, frozen=True):
    """A tag and its target."""

    repository: RepositoryName
    tag: Tag
    digest: Digest


class RecordReplicated(Command, frozen=True):
    """A command that records that the proposer's region has every blob of the images. It skips tags that have moved."""

    cost = COSTLY
    limits = Limit.EVENT_RATE

    images: tuple[TaggedImage, ...]
