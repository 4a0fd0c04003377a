"""The base class of commands, the envelope in which the log carries one, and the result of applying it."""

from __future__ import annotations

import re
from enum import Flag, StrEnum, auto
from typing import Annotated, ClassVar, Literal, NamedTuple

import msgspec
from msgspec import Meta

from consensus.model.manifest import MAX_INTEGER
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.model.rules import Violation
from consensus.version import BOUNDED_UNDO_VERSION, INITIAL_CLUSTER_VERSION, PULLS_AND_TRANSFERS_VERSION

MAX_COMMAND_BYTES = 128 * 1024  # For the commands of pushes, which must not delay each other on a slow link.
MAX_BULK_COMMAND_BYTES = 1_000_000  # For an administrator's atomic changes. This fits in one IPC message.
MAX_TIME_MS = 253_402_300_799_999  # The end of the year 9999, which is the latest time that RFC 3339 can express.

Index = Annotated[int, Meta(ge=0, le=MAX_INTEGER)]
TimeMs = Annotated[int, Meta(ge=0, le=MAX_TIME_MS)]
Label = Annotated[str, Meta(pattern=r"^[ -~]{1,255}\Z")]
OptionalLabel = Annotated[str, Meta(pattern=r"^[ -~]{0,255}\Z")]
Store = Annotated[StoreId, Meta(pattern=r"^[0-9a-f]{32}\Z")]


def _snake_case(name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower()


class Cost(NamedTuple):
    """The cost of applying a command, as far as it is known before the command is proposed.

    `units` follows from the command's size. One unit is about 0.1 ms, the time to record a blob or to move a tag. That
    bounds the work of a *cheap* command. A *costly* command may also read or write many rows that it does not list.

    A cheap command is proposed with `Actor.cheap_only`. If the state makes it costly after all, its handler changes
    nothing and returns TOO_COSTLY, and it is proposed again as a costly one. Unlike an estimate, this is never stale.
    """

    units: int
    is_cheap: bool


CHEAP = Cost(1, is_cheap=True)
COSTLY = Cost(1, is_cheap=False)
BYTES_PER_COST_UNIT = 8192


class Limit(Flag):
    """The limits that can refuse or delay a command."""

    NONE = 0
    QUOTAS = auto()  # It is undone if it exceeds a quota of its `charged_repositories`.
    TAG_RULES = auto()  # It is undone if it changes a tag against a rule.
    DISK_SPACE = auto()  # It adds to the state, so a node whose disk is nearly full refuses it.
    EVENT_RATE = auto()  # Repeating it can create any number of events. A deletion cannot be repeated.
    ALL = QUOTAS | TAG_RULES | DISK_SPACE | EVENT_RATE


class Command(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, tag=_snake_case):
    """The base class of all commands.

    `since` is the lowest cluster version that allows the command, and `max_bytes` limits its encoded size. A subclass
    must declare `cost` and `limits`, each as a constant or as a property. Otherwise its definition raises TypeError.
    """

    since: ClassVar[int] = INITIAL_CLUSTER_VERSION
    max_bytes: ClassVar[int] = MAX_COMMAND_BYTES

    def __init_subclass__(cls) -> None:
        for attribute in ("cost", "limits"):
            if not isinstance(vars(cls).get(attribute), Cost | Limit | property):
                raise TypeError(f"the command {cls.__name__} must declare its {attribute}")

    @property
    def cost(self) -> Cost:
        """The cost by which the log is divided between projects."""
        raise NotImplementedError

    @property
    def limits(self) -> Limit:
        """The limits that apply to this command."""
        raise NotImplementedError

    def charged_repositories(self) -> set[RepositoryName]:
        """Return the repositories to which a command with `Limit.QUOTAS` adds: by default, its field `repository`."""
        return {self.repository}  # type: ignore[attr-defined]


class CommandItem(msgspec.Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    """An element of a list in a command. It is encoded without field names."""


class SourceTime(CommandItem, frozen=True):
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
    `cheap_only` makes a command fail with TOO_COSTLY if its size does not bound its cost (see `Cost`).
    `key` is the id of the robot key or personal access token with which the client logged in.
    `is_administrator` is set for an administrator's request to the management API.
    """

    name: Annotated[str, Meta(pattern=r"^[^\x00-\x1f]{1,255}\Z")]
    address: OptionalLabel = ""
    is_mirror: bool = False
    source_time: SourceTime | None = None
    share: Annotated[str, Meta(pattern=r"^[ -~]{0,280}\Z")] = ""
    cheap_only: bool = False
    key: OptionalLabel = ""
    is_administrator: bool = False

    def for_version(self, cluster_version: int) -> Actor:
        """Return the actor without the fields that a release with this cluster version cannot decode."""
        if cluster_version >= BOUNDED_UNDO_VERSION:
            return self
        key = self.key if cluster_version >= PULLS_AND_TRANSFERS_VERSION else ""
        return msgspec.structs.replace(self, key=key, is_administrator=False)


SYSTEM = Actor("system")


class Envelope[C: Command](msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A command together with its origin and the session fields that make it apply exactly once.

    `proposer` is the session id; it is 0 only for `RegisterProposer`. `sequence` numbers the command within the
    session. `acknowledged` is the proposer's watermark: every sequence number up to it is settled and will not be
    retried. `time_ms` and `region` are the clock and the region of the member that proposed the command.
    """

    proposer: Index
    sequence: Index
    acknowledged: Index
    time_ms: TimeMs
    command: C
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
    TOO_MANY_REFERENCES = "too_many_references"  # REJECTED: see `consensus.state.read.reachability.MAX_REFERENCES`.
    TOO_COSTLY = "too_costly"  # REJECTED: propose the command again without `Actor.cheap_only`.
    RULE_VIOLATED = "rule_violated"  # REJECTED: `violation` names the rule or the quota.
    SIZE_MISMATCH = "size_mismatch"  # REJECTED: the blob or manifest is already known with a different size.
    STAGE_INCOMPLETE = "stage_incomplete"  # REJECTED: staged parts of the manifest are missing. Stage them again.
    PROPOSER_UNKNOWN = "proposer_unknown"  # REJECTED: the session does not exist or has expired. Register again.
    ALREADY_ACKNOWLEDGED = "already_acknowledged"  # REJECTED: the sequence is at or below the watermark.
    SUPERSEDED = "superseded"  # REJECTED: see `consensus.state.commands.intents.PendingBlob`.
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
