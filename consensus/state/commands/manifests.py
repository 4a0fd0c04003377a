"""The commands that write manifests and tags.

A manifest that does not fit in one command is sent as `StageContent` parts, followed by a `PutManifest` without
content. If even that command is too large, it is staged too, and `PutStagedManifest` applies it.
"""

from __future__ import annotations

from enum import Enum
from typing import Annotated, ClassVar

import msgspec
from msgspec import Meta

from consensus.errors import InvalidCommand
from consensus.model.manifest import MAX_MANIFEST_BYTES, ManifestFacts
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.base import (
    BYTES_PER_COST_UNIT,
    CHEAP,
    COSTLY,
    MAX_BULK_COMMAND_BYTES,
    Command,
    CommandItem,
    Cost,
    Index,
    Label,
    Limit,
    Store,
    TimeMs,
)
from consensus.state.commands.intents import PendingBlob
from consensus.state.commands.resources import WriteResources
from consensus.version import BATCHED_COPIES_VERSION, PULLS_AND_TRANSFERS_VERSION

MAX_STAGED_PART_BYTES = 96 * 1024
MAX_PARTS = 64  # Per staged manifest. The largest one, 4 MiB, needs 43 parts of 96 KiB.
_REFERENCES_PER_COST_UNIT = 10


class Absent(Enum):
    """The compare-and-swap precondition that a tag must not exist yet (`If-None-Match: *`)."""

    ABSENT = "absent"


ABSENT = Absent.ABSENT
TagPrecondition = Digest | Absent | None  # None means that the write is unconditional.


class StageContent(Command, frozen=True):
    """A command that uploads one part of a manifest that is too large for a single command.

    `part` is the zero-based part number, and `parts` is the total number of parts.
    """

    limits = Limit.DISK_SPACE

    repository: RepositoryName
    digest: Digest
    part: Index
    parts: Annotated[int, Meta(ge=1, le=MAX_PARTS)]
    content: Annotated[bytes, Meta(min_length=1, max_length=MAX_STAGED_PART_BYTES)]

    def __post_init__(self) -> None:
        if self.part >= self.parts:
            raise InvalidCommand(f"a manifest of {self.parts} parts has no part {self.part}")

    @property
    def cost(self) -> Cost:
        """The cost grows with the size of the part."""
        return Cost(1 + len(self.content) // BYTES_PER_COST_UNIT, is_cheap=True)


class PutManifest(Command, frozen=True):
    """A command that atomically makes a manifest visible and points its tags at it.

    `content` is None if the content was staged. Each tag must currently point at `expected` if that is given, and must
    not exist if `create_only` is true. A tag that already points at this manifest is never a conflict. `sparse` allows
    an index whose children are not all in the repository.

    The `pending` records of the manifest's blobs are applied first. If one of them fails, the result is BLOB_UNKNOWN.
    They are undone if the command fails for any reason.
    """

    limits = Limit.ALL

    repository: RepositoryName
    digest: Digest
    size_bytes: Annotated[int, Meta(ge=0, le=MAX_MANIFEST_BYTES)]
    content: bytes | None
    facts: ManifestFacts
    tags: tuple[Tag, ...]
    expected: Digest | None = None
    sparse: bool = False
    create_only: bool = False
    pending: tuple[PendingBlob, ...] = ()

    def __post_init__(self) -> None:
        if any(record.repository != self.repository for record in self.pending):
            raise InvalidCommand(f"a manifest in {self.repository} has a pending record of another repository")

    def expecting(self, precondition: TagPrecondition) -> PutManifest:
        """Return a copy of the command with the given precondition on its tags."""
        expected = precondition if isinstance(precondition, Digest) else None
        return msgspec.structs.replace(self, expected=expected, create_only=precondition is ABSENT)

    @property
    def cost(self) -> Cost:
        """The cost grows with the tags, the references, the records and the size. A staged manifest is costly."""
        references = len(self.facts.blobs) + len(self.facts.manifests)
        units = 1 + len(self.tags) + references // _REFERENCES_PER_COST_UNIT + self.size_bytes // BYTES_PER_COST_UNIT
        return Cost(units + len(self.pending), is_cheap=self.content is not None)


class StoredCopies(CommandItem, frozen=True):
    """The blobs of a manifest that a store has confirmed during the push."""

    store: Store
    digests: tuple[Digest, ...]


class PutCopiedManifest(PutManifest, frozen=True):
    """A `PutManifest` that also records the copies of its blobs, and reports its tags as replicated in `regions`."""

    since = BATCHED_COPIES_VERSION
    limits = Limit.ALL

    copies: tuple[StoredCopies, ...] = ()
    regions: tuple[Label, ...] = ()

    @property
    def cost(self) -> Cost:
        """The cost also grows with the copies and the events."""
        manifest = super().cost
        copies = sum(len(stored.digests) for stored in self.copies)
        units = copies // _REFERENCES_PER_COST_UNIT + len(self.tags) * len(self.regions)
        return Cost(manifest.units + units, manifest.is_cheap)


class PutStagedManifest(Command, frozen=True):
    """A command that applies a `PutManifest` whose encoding was staged under `command_digest`, its SHA-256 digest."""

    cost = COSTLY
    limits = Limit.ALL

    repository: RepositoryName
    command_digest: Digest


class DeleteTag(Command, frozen=True):
    """A command that deletes a tag but keeps its manifest.

    If `expected` is given and the tag points at a different digest, the result is a conflict.
    """

    cost = CHEAP
    limits = Limit.TAG_RULES

    repository: RepositoryName
    tag: Tag
    expected: Digest | None


class DeleteManifest(Command, frozen=True):
    """A command that deletes a manifest and every tag that points at it.

    It is rejected with MANIFEST_IN_USE while a tagged index contains the manifest at any
    depth. `MoveTags` can restore the manifest until `ExpireManifests` removes it.
    """

    cost = Cost(4, is_cheap=True)
    limits = Limit.TAG_RULES

    repository: RepositoryName
    digest: Digest


class TagMove(CommandItem, frozen=True):
    """The move of a tag from `current` to `target`. None stands for a tag that does not exist."""

    repository: RepositoryName
    tag: Tag
    current: Digest | None
    target: Digest | None


class MoveTags(Command, frozen=True):
    """A command that moves, creates and deletes tags atomically, and restores the deleted manifests that they need.

    `reason` becomes the detail of the events. `sparse` has the same meaning as in `PutManifest`.
    """

    cost = COSTLY
    max_bytes: ClassVar[int] = MAX_BULK_COMMAND_BYTES

    moves: tuple[TagMove, ...]
    reason: Label
    sparse: bool = False

    @property
    def only_deletes(self) -> bool:
        """Whether the command deletes tags, and sets none."""
        return {move.target for move in self.moves} == {None}

    @property
    def limits(self) -> Limit:
        """Deleting tags is limited only by tag rules, and only creating tags needs disk space."""
        if self.only_deletes:
            return Limit.TAG_RULES
        creates_tags = any(move.current is None for move in self.moves)
        return Limit.ALL if creates_tags else Limit.ALL & ~Limit.DISK_SPACE

    def charged_repositories(self) -> set[RepositoryName]:
        """Return the repositories in which a tag is set."""
        return {move.repository for move in self.moves if move.target}


class BlockImage(Command, frozen=True):
    """A command that atomically writes the policies that block an image, and moves tags away from that image.

    Unlike `MoveTags`, it restores nothing, so each move needs a target that can be pulled as it is.
    """

    since = PULLS_AND_TRANSFERS_VERSION
    cost = COSTLY
    limits = Limit.TAG_RULES | Limit.EVENT_RATE
    max_bytes: ClassVar[int] = MAX_BULK_COMMAND_BYTES

    policies: WriteResources
    rollback: MoveTags


class ExpireManifests(Command, frozen=True):
    """A command that permanently removes one batch of the manifests that were deleted at or before `before_ms`.

    It also forgets old unlinked blobs. `policy_version` is that of the history policy that determined the time.
    """

    cost = COSTLY
    limits = Limit.NONE

    before_ms: TimeMs
    policy_version: Index
