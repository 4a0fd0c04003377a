"""The commands that the log can carry, and the results of applying them.

A command is a frozen msgspec Struct, and `consensus.state.codec` derives its encoding and validation from the type. To
add one, declare it here, and list its handler in `consensus.state.machine`. Once a release with a command is published,
never rename or change that command, because members must be able to apply old logs (see docs/explanation/upgrades.md).

A manifest that does not fit in one command is sent as `StageContent` parts, followed by a `PutManifest` without
content. If even that command is too large, it is staged too, and `PutStagedManifest` applies it.
"""

from __future__ import annotations

import re
from enum import Enum, StrEnum
from typing import Annotated, ClassVar, Generic, Literal, TypeVar

import msgspec
from msgspec import Meta

from consensus.errors import InvalidCommand
from consensus.model.manifest import MAX_INTEGER, MAX_MANIFEST_BYTES, ManifestFacts
from consensus.model.merges import ResourceMerge
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.model.parts import valid_part_digests
from consensus.model.rules import Violation
from consensus.version import INITIAL_CLUSTER_VERSION

MAX_COMMAND_BYTES = 128 * 1024  # For the commands of pushes, which must not delay each other on a slow link.
MAX_BULK_COMMAND_BYTES = 1_000_000  # For an administrator's atomic changes. This fits in one IPC message.
MAX_STAGED_PART_BYTES = 96 * 1024
MAX_PARTS = 64  # Per staged manifest. The largest one, 4 MiB, needs 43 parts of 96 KiB.
MAX_TIME_MS = 253_402_300_799_999  # The end of the year 9999, which is the latest time that RFC 3339 can express.
MAX_BLOB_BYTES = 2**50

Index = Annotated[int, Meta(ge=0, le=MAX_INTEGER)]
TimeMs = Annotated[int, Meta(ge=0, le=MAX_TIME_MS)]
Label = Annotated[str, Meta(pattern=r"^[ -~]{1,255}\Z")]
OptionalLabel = Annotated[str, Meta(pattern=r"^[ -~]{0,255}\Z")]
Store = Annotated[StoreId, Meta(pattern=r"^[0-9a-f]{32}\Z")]


class Absent(Enum):
    """The compare-and-swap precondition that a tag must not exist yet (`If-None-Match: *`)."""

    ABSENT = "absent"


ABSENT = Absent.ABSENT
TagPrecondition = Digest | Absent | None  # None means that the write is unconditional.


def _snake_case(name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower()


class Command(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, tag=_snake_case):
    """The base class of all commands.

    `since` is the lowest cluster version that allows the command, and `max_bytes` limits its encoded size.
    """

    since: ClassVar[int] = INITIAL_CLUSTER_VERSION
    max_bytes: ClassVar[int] = MAX_COMMAND_BYTES


class _Item(msgspec.Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    """An element of a list in a command. It is encoded without field names."""


class BlobDescriptor(_Item, frozen=True):
    """The digest, size and part digests of a verified blob.

    `parts` is the concatenation of the part digests (see `consensus.model.parts`). It is empty if the blob has no parts
    or their digests are unknown.
    """

    digest: Digest
    size_bytes: Annotated[int, Meta(ge=0, le=MAX_BLOB_BYTES)]
    parts: bytes = b""

    def __post_init__(self) -> None:
        if not valid_part_digests(self.parts, self.size_bytes):
            raise InvalidCommand(
                f"{len(self.parts)} bytes of part digests do not match a blob of {self.size_bytes} bytes"
            )


class RegisterProposer(Command, frozen=True):
    """A command that opens a client session for a process that will propose commands.

    The index of this entry becomes the proposer's id. `name` is only a human-readable label.
    """

    name: Label


class RecordBlobs(Command, frozen=True):
    """A command that records that blobs are fsynced on `store`, and links them to the repository.

    If `create_links` is false, the command skips blobs that are not already linked to the repository.
    """

    repository: RepositoryName
    store: Store
    blobs: Annotated[tuple[BlobDescriptor, ...], Meta(min_length=1)]
    create_links: bool = True


class MountBlob(Command, frozen=True):
    """A command that links a known blob to the repository.

    If `source` is given, the blob must be linked to that repository.
    """

    repository: RepositoryName
    digest: Digest
    source: RepositoryName | None


class MountBlobIfUnchanged(Command, frozen=True):
    """A `MountBlob` that is a conflict if a residency rule has changed since the proposer checked the rules.

    `residency_version` is the mod index of the kind ResidencyRule.
    """

    repository: RepositoryName
    digest: Digest
    source: RepositoryName | None
    residency_version: Index


class StageContent(Command, frozen=True):
    """A command that uploads one part of a manifest that is too large for a single command.

    `part` is the zero-based part number, and `parts` is the total number of parts.
    """

    repository: RepositoryName
    digest: Digest
    part: Index
    parts: Annotated[int, Meta(ge=1, le=MAX_PARTS)]
    content: Annotated[bytes, Meta(min_length=1, max_length=MAX_STAGED_PART_BYTES)]

    def __post_init__(self) -> None:
        if self.part >= self.parts:
            raise InvalidCommand(f"a manifest of {self.parts} parts has no part {self.part}")


class PutManifest(Command, frozen=True):
    """A command that atomically makes a manifest visible and points its tags at it.

    `content` is None if the content was staged. Each tag must currently point at `expected` if that is given, and must
    not exist if `create_only` is true. A tag that already points at this manifest is never a conflict. `sparse` allows
    an index whose children are not all in the repository.
    """

    repository: RepositoryName
    digest: Digest
    size_bytes: Annotated[int, Meta(ge=0, le=MAX_MANIFEST_BYTES)]
    content: bytes | None
    facts: ManifestFacts
    tags: tuple[Tag, ...]
    expected: Digest | None = None
    sparse: bool = False
    create_only: bool = False

    def expecting(self, precondition: TagPrecondition) -> PutManifest:
        """Return a copy of the command with the given precondition on its tags."""
        expected = precondition if isinstance(precondition, Digest) else None
        return msgspec.structs.replace(self, expected=expected, create_only=precondition is ABSENT)


class PutStagedManifest(Command, frozen=True):
    """A command that applies a `PutManifest` whose encoding was staged under `command_digest`, its SHA-256 digest."""

    repository: RepositoryName
    command_digest: Digest


class DeleteTag(Command, frozen=True):
    """A command that deletes a tag but keeps its manifest.

    If `expected` is given and the tag points at a different digest, the result is a conflict.
    """

    repository: RepositoryName
    tag: Tag
    expected: Digest | None


class DeleteManifest(Command, frozen=True):
    """A command that deletes a manifest and every tag that points at it.

    It is rejected with MANIFEST_IN_USE while a tagged index contains the manifest at any
    depth. `MoveTags` can restore the manifest until `ExpireManifests` removes it.
    """

    repository: RepositoryName
    digest: Digest


class DeleteBlob(Command, frozen=True):
    """A command that unlinks a blob from the repository.

    It is rejected with BLOB_IN_USE while a manifest in the repository references the blob. The blob's content stays in
    the stores until garbage collection deletes it.
    """

    repository: RepositoryName
    digest: Digest


class TagMove(_Item, frozen=True):
    """The move of a tag from `current` to `target`. None stands for a tag that does not exist."""

    repository: RepositoryName
    tag: Tag
    current: Digest | None
    target: Digest | None


class MoveTags(Command, frozen=True):
    """A command that moves, creates and deletes tags atomically, and restores the deleted manifests that they need.

    `reason` becomes the detail of the events. `sparse` has the same meaning as in `PutManifest`.
    """

    max_bytes: ClassVar[int] = MAX_BULK_COMMAND_BYTES

    moves: tuple[TagMove, ...]
    reason: Label
    sparse: bool = False

    @property
    def only_deletes(self) -> bool:
        """Whether the command deletes tags, and sets none."""
        return {move.target for move in self.moves} == {None}


class RemovalStep(_Item, frozen=True):
    """A tag that points at `digest`, or that manifest itself if `tag` is None."""

    tag: Tag | None
    digest: Digest


class RemoveImages(Command, frozen=True):
    """A command that deletes tags and manifests in order, for retention policies (see `consensus.state.images`).

    It skips whatever was pushed after `planned_index` or pulled after `planned_ms`. `policy_version` is the mod index
    of the kind RetentionPolicy.
    """

    repository: RepositoryName
    steps: tuple[RemovalStep, ...]
    planned_index: Index
    planned_ms: TimeMs
    policy_version: Index
    reason: Label


class RestoreImages(Command, frozen=True):
    """A command that undoes removals. It skips tags that exist again, and manifests that have expired."""

    repository: RepositoryName
    steps: tuple[RemovalStep, ...]
    reason: Label
    sparse: bool = False


class PurgeImages(Command, frozen=True):
    """A command that permanently deletes tags, manifests and blobs.

    It skips immutable tags unless `force` is true. With `delete_only`, the manifests stay restorable for now.
    """

    repository: RepositoryName
    steps: tuple[RemovalStep, ...]
    blobs: tuple[Digest, ...]
    force: bool = False
    delete_only: bool = False


class LastPull(_Item, frozen=True):
    """The time at which a client last pulled a manifest from one member."""

    repository: RepositoryName
    digest: Digest
    time_ms: TimeMs


class RecordPulls(Command, frozen=True):
    """A command that advances the last-pull times of manifests. It creates no events."""

    pulls: tuple[LastPull, ...]


class Promotion(_Item, frozen=True):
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
    `scans_digest` does the same for their scan results and those of `uncopied_sboms` (see `digest_of_scans`).
    `unchanged` is the same as in `WriteResources`.
    """

    images: tuple[Promotion, ...]
    policy_version: Index
    sparse: bool = False
    withheld: tuple[tuple[Index, Digest], ...] = ()
    plan_digest: Digest | None = None
    unchanged: dict[Label, Index] = {}  # noqa: RUF012
    scans_digest: Digest | None = None
    uncopied_sboms: tuple[Digest, ...] = ()


class AddLeaseHolder(Command, frozen=True):
    """A command that adds a member to the lease roster, so that it can be granted read leases.

    It is a no-op if the member is already listed.
    """

    member: Label


class RemoveLeaseHolder(Command, frozen=True):
    """A command that removes a member from the lease roster, so that it is granted no more read leases.

    It is a no-op if the member is not listed.
    """

    member: Label


class ResourceWrite(_Item, frozen=True):
    """A put of one resource, or its deletion if `spec` is None.

    `spec` is JSON that the proposer has validated. `expected` is the version that the resource must have: 0 if it must
    not exist, or None for no condition.
    """

    kind: Label
    name: Label
    spec: bytes | None
    expected: Index | None = None
    owner: OptionalLabel = ""


class WriteResources(Command, frozen=True):
    """A command that puts and deletes resources atomically.

    `unchanged` maps each kind on which the proposer's validation relied to the mod index that it must still have. A key
    can also be the label of a `consensus.state.resources.Section`. `merges` lets writes succeed although their
    resources do not have the expected versions.
    """

    max_bytes: ClassVar[int] = MAX_BULK_COMMAND_BYTES

    writes: tuple[ResourceWrite, ...]
    unchanged: dict[Label, Index] = {}  # noqa: RUF012
    merges: tuple[ResourceMerge, ...] = ()


class MarkBlobs(Command, frozen=True):
    """A command that marks blobs in a repository for garbage collection (see `consensus.state.gc`).

    It skips blobs that a manifest in the repository references, and blobs that were linked after `scanned_index`.
    """

    repository: RepositoryName
    digests: tuple[Digest, ...]
    scanned_index: Index


class SweepBlobs(Command, frozen=True):
    """A command that unlinks blobs that were marked at or before `before_ms` and are still marked."""

    repository: RepositoryName
    digests: tuple[Digest, ...]
    before_ms: TimeMs


class DropBlobLocations(Command, frozen=True):
    """A command that removes `store` from the locations of blobs that the store is about to delete.

    Normally it skips blobs that are linked to any repository. If `denied` is true, meaning that a residency rule
    forbids the blobs in the store's region, it instead skips blobs that have no other known location. The store must
    keep every blob that was skipped.
    """

    store: Store
    digests: tuple[Digest, ...]
    denied: bool


class ExpireManifests(Command, frozen=True):
    """A command that permanently removes one batch of the manifests that were deleted at or before `before_ms`.

    It also forgets old unlinked blobs. `policy_version` is that of the history policy that determined the time.
    """

    before_ms: TimeMs
    policy_version: Index


class TrimEvents(Command, frozen=True):
    """A command that removes the events up to and including the cursor `upto`.

    `policy_version` is the version of the history policy from which the proposer computed that cursor.
    """

    upto: Index
    policy_version: Index


class SaveCursor(Command, frozen=True):
    """A command that records that a controller has handled the events up to `cursor`. A cursor never moves back."""

    controller: Label
    cursor: Index


class DeliveryAttempt(_Item, frozen=True):
    """One attempt to send an event to a webhook. It succeeded if `error` is empty. `status` is 0 without a response."""

    time_ms: TimeMs
    cursor: Index
    type: OptionalLabel
    subject: Annotated[str, Meta(max_length=400)]
    status: Index
    error: OptionalLabel
    duration_ms: Index
    member: OptionalLabel


class RecordDeliveries(Command, frozen=True):
    """A command that logs a webhook's attempts and advances its cursor. It is a no-op in any other `generation`."""

    webhook: Label
    generation: Index
    cursor: Index
    attempts: tuple[DeliveryAttempt, ...] = ()


class MoveWebhookCursor(Command, frozen=True):
    """A command that makes a webhook continue after `cursor`, or after the newest event if that is lower."""

    webhook: Label
    cursor: Index


class TaggedImage(_Item, frozen=True):
    """A tag and its target."""

    repository: RepositoryName
    tag: Tag
    digest: Digest


class RecordReplicated(Command, frozen=True):
    """A command that records that the proposer's region has every blob of the images. It skips tags that have moved."""

    images: tuple[TaggedImage, ...]


class RaiseClusterVersion(Command, frozen=True):
    """A command that migrates the state to `version`. It is a no-op if the cluster version is already that high."""

    version: Index


class CheckState(Command, frozen=True):
    """A command that makes every member hash its state at this entry's index (see `consensus.db.check`)."""


class SourceTime(_Item, frozen=True):
    """The time that the tags of a push had in the registry from which they are copied (`consensus.model.tag_order`).

    `applies_to` selects the tags that get it: those that the push creates, those that it creates or moves, or all.
    """

    time_ms: TimeMs
    applies_to: Literal["created", "changed", "all"]


class Actor(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The user or component on whose behalf a command is proposed, with the client's IP address if there is one.

    `is_mirror` means that the client is the mirror of another registry.
    `source_time` is set if the client copies tags from another registry.
    `share` is the share of the log that the command uses, and is empty for the registry's own commands.
    `cheap_only` makes a command fail with TOO_COSTLY if its size does not bound its cost (`consensus.fairness.costs`).
    """

    name: Annotated[str, Meta(pattern=r"^[^\x00-\x1f]{1,255}\Z")]
    address: OptionalLabel = ""
    is_mirror: bool = False
    source_time: SourceTime | None = None
    share: Annotated[str, Meta(pattern=r"^[ -~]{0,280}\Z")] = ""
    cheap_only: bool = False


SYSTEM = Actor("system")

C_co = TypeVar("C_co", bound=Command, covariant=True)


class Envelope(msgspec.Struct, Generic[C_co], frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A command together with its origin and the session fields that make it apply exactly once.

    `proposer` is the session id; it is 0 only for `RegisterProposer`. `sequence` numbers the command within the
    session. `acknowledged` is the proposer's watermark: every sequence number up to it is settled and will not be
    retried. `time_ms` and `region` are the clock and the region of the member that proposed the command.
    """

    proposer: Index
    sequence: Index
    acknowledged: Index
    time_ms: TimeMs
    command: C_co
    actor: Actor = SYSTEM
    region: OptionalLabel = ""


class ResultStatus(StrEnum):
    """The overall status of an applied command."""

    DONE = "done"
    CONFLICT = "conflict"
    NOT_FOUND = "not_found"
    REJECTED = "rejected"


class ResultReason(StrEnum):
    """The reason for a status other than DONE."""

    NONE = ""
    TAG_MOVED = "tag_moved"  # CONFLICT: `digests` holds the current digest, or is empty if the tag does not exist.
    RESOURCE_CHANGED = "resource_changed"  # CONFLICT: a resource or a kind does not have the expected version.
    REPOSITORY_UNKNOWN = "repository_unknown"  # NOT_FOUND
    BLOB_UNKNOWN = "blob_unknown"  # NOT_FOUND: `digests` lists the missing blobs or child manifests.
    MANIFEST_UNKNOWN = "manifest_unknown"  # NOT_FOUND
    TAG_UNKNOWN = "tag_unknown"  # NOT_FOUND
    BLOB_IN_USE = "blob_in_use"  # REJECTED: `digests` lists some or all manifests that reference the blob.
    MANIFEST_IN_USE = "manifest_in_use"  # REJECTED: `tags` lists some or all tags that the command would break.
    TOO_MANY_REFERENCES = "too_many_references"  # REJECTED: see `consensus.state.reachability.MAX_REFERENCES`.
    TOO_COSTLY = "too_costly"  # REJECTED: propose the command again without `Actor.cheap_only`.
    RULE_VIOLATED = "rule_violated"  # REJECTED: `violation` names the rule or the quota.
    SIZE_MISMATCH = "size_mismatch"  # REJECTED: the blob or manifest is already known with a different size.
    STAGE_INCOMPLETE = "stage_incomplete"  # REJECTED: staged parts of the manifest are missing. Stage them again.
    PROPOSER_UNKNOWN = "proposer_unknown"  # REJECTED: the session does not exist or has expired. Register again.
    ALREADY_ACKNOWLEDGED = "already_acknowledged"  # REJECTED: the sequence is at or below the watermark.
    SUPERSEDED = "superseded"  # REJECTED: see `consensus.state.intents.commands.RecordPendingBlob`.
    UNFINISHED = "unfinished"  # DONE: only one batch of a large restore was applied. Repeat the command.
    MALFORMED = "malformed"  # REJECTED: the sequence is too far above the watermark, or a list repeats an item.


class CommandResult(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The result of applying a command. The state stores it until the proposer acknowledges it.

    `index` is the log index at which the command was first applied. `created` is true if something new became visible.

    `mod_index` is the highest mod index of the rows that the command examined, or 0 if readers can see none of them. A
    record that was or may have been deleted counts as modified at `index`. The real index of the deletion cannot be
    used, because it is stored in tombstones, which differ between nodes, and a result must be the same on every node.
    """

    status: ResultStatus
    index: Index
    mod_index: Index = 0
    reason: ResultReason = ResultReason.NONE
    digests: tuple[Digest, ...] = ()
    created: bool = False
    tags: tuple[Tag, ...] = ()
    violation: Violation | None = None
