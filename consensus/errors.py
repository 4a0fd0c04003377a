"""The exceptions of the `consensus` package.

    ConsensusError
    ├── InvalidName          a digest, repository, tag, region or media type does not parse
    ├── InvalidManifest      a manifest is malformed and must not be stored
    ├── InvalidCommand       a command is malformed, too large, or not allowed by the cluster version
    ├── InvalidPolicy        a replication policy does not parse, or contradicts itself
    ├── InvalidMessage       a lease message does not decode
    ├── StateRejected        a state database belongs to another cluster or is damaged
    │   ├── StateDamaged         its files are corrupt
    │   │   └── ManifestDamaged      the bytes of a manifest do not match its digest
    │   └── VersionUnsupported   the state or a log entry needs another release of Meridian
    ├── CursorExpired        the events that follow a cursor or a time have been trimmed
    ├── CursorUnknown        a cursor is beyond the newest event
    ├── SnapshotError
    │   ├── SnapshotRejected     it belongs to another cluster, or is no newer than the local state
    │   ├── SnapshotDamaged      its bytes do not match its metadata and must be fetched again
    │   ├── SnapshotFull         the disk has no space for it; nothing was changed and reads continue
    │   └── SnapshotUnavailable  none is available, or the transfer broke; received bytes are kept for a retry
    └── LogError
        ├── LogCorrupt       a record in the middle of the log is corrupt; an operator must intervene
        ├── MembershipRefused    a membership change is invalid or unsafe; nothing was changed
        ├── MemberHalted     this member must stop serving until an operator intervenes
        ├── LogFull          the disk is full; nothing was appended and reads continue
        ├── LogBusy          the proposer's share has to wait; nothing was appended
        │   └── HistoryFull      it has made too many of the events that the cluster keeps
        ├── LogCompacted     the requested entries have been compacted
        └── LogUnavailable   the log has stopped or failed; a pending append may or may not be in the log
            └── LogPartitioned   no quorum is reachable, so an immediate retry will not help

Expected results of a client's request (conflict, not found, rejected) are not exceptions. They are returned as a
`consensus.state.commands.base.CommandResult`.
"""

from typing import Literal

import msgspec

DECODE_ERRORS = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""The exceptions that msgspec can raise when it decodes untrusted bytes."""


class ConsensusError(Exception):
    """Base class of all errors in this package."""


class InvalidName(ConsensusError, ValueError):
    """A name does not parse. `kind` is the expected kind of name ("digest", "repository", ...)."""

    def __init__(self, kind: str, text: str, reason: str) -> None:
        super().__init__(f"invalid {kind}: {reason}")
        self.kind = kind
        self.text = text[:300]
        self.reason = reason


class InvalidManifest(ConsensusError, ValueError):
    """A manifest cannot be accepted. The message gives the reason and is suitable for the client."""


class InvalidCommand(ConsensusError, ValueError):
    """A command is malformed, is larger than its `max_bytes`, or needs a higher cluster version."""


class InvalidPolicy(ConsensusError, ValueError):
    """A replication policy is invalid.

    The message gives the reason and is suitable for the policy's author.
    """


class InvalidMessage(ConsensusError, ValueError):
    """A lease message does not decode as any known version."""


class StateRejected(ConsensusError):
    """A state database must not be opened by this version or on this node."""


class StateDamaged(StateRejected):
    """A state database is corrupt. The message consists of the clause `reason` and, if it is known, the cure."""

    def __init__(self, reason: str, cure: str = "") -> None:
        super().__init__(f"{reason}. {cure}" if cure else reason)
        self.reason = reason


class ManifestDamaged(StateDamaged):
    """The stored bytes of a manifest do not match its digest."""


class VersionUnsupported(StateRejected):
    """The state or a log entry needs another release of Meridian. The message says which, if that is known."""


class CursorExpired(ConsensusError):
    """The events that follow a cursor or a time have been trimmed."""


class CursorUnknown(ConsensusError):
    """A cursor is beyond the newest event."""


class SnapshotError(ConsensusError):
    """Base class of snapshot errors. The local state is unchanged after any of them."""


class SnapshotRejected(SnapshotError):
    """A snapshot is intact, but this node must not install it."""


class SnapshotDamaged(SnapshotError):
    """A snapshot's content or metadata failed verification."""


class SnapshotFull(SnapshotError):
    """The disk has no space for a snapshot in addition to the space that pulls and pushes need."""


class SnapshotUnavailable(SnapshotError):
    """No snapshot is available now.

    None is stored, the peer does not respond, or the transfer was interrupted.
    """


class LogError(ConsensusError):
    """Base class of the errors that a log engine raises."""


class LogCorrupt(LogError):
    """A record fails its checksum although valid records follow it. The message explains how to recover."""


class MembershipRefused(LogError):
    """The leader has refused a membership change. The message gives the reason and is suitable for an operator."""


HaltKind = Literal["copied", "rolled_back", "diverged", "state_mismatch", "removed", "damaged"]


class MemberHalted(LogError):
    """This member can no longer be trusted or no longer belongs to the cluster. It must stop, and keep its data."""

    def __init__(self, kind: HaltKind, reason: str) -> None:
        super().__init__(reason)
        self.kind = kind


class LogFull(LogError):
    """The disk is full. The entry is not in the log and will not appear there later."""


class LogBusy(LogError):
    """The proposer's share has used up its part of the log. The entry is not in the log and will not appear there."""

    retry_seconds = 2


class HistoryFull(LogBusy):
    """The proposer's share has made too many of the events in the rollback window, so a prompt retry will not help."""

    retry_seconds = 60


class LogCompacted(LogError):
    """The requested entries precede the first retained index. The caller needs a snapshot instead."""


class LogUnavailable(LogError):
    """The log engine has stopped or failed. A pending append may or may not have been committed."""


class LogPartitioned(LogUnavailable):
    """A quorum of nodes is unreachable. A pending append may or may not have been committed."""
