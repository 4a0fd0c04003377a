"""The log port: the interface that a log engine provides to the layers above it.

There are three engines: `consensus.log.standalone` (one node, with only a write-ahead log), and `consensus.raft` and
`consensus.etcd` (a cluster). All pass the suite in `tests/support/consensus/log_suite.py`.

Indexes increase but need not be consecutive, so callers must not assume that i + 1 follows i.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Literal, Protocol

import msgspec

from consensus.model.members import Membership

IDLE_HEARTBEAT_SECONDS = 0.3  # A read lease is shorter by the age of the last heartbeat.
MAX_PAYLOAD_BYTES = 4 * 1024 * 1024
MAX_BATCH_ENTRIES = 1000
MAX_BATCH_BYTES = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Entry:
    """A committed log entry: its index and the encoded envelope of its command.

    A no-op entry (`is_noop`) is written by the engine itself and carries no command. Applying it only advances the
    applied index. The payload of a membership entry (`is_membership`) is an encoded `Membership`.
    """

    index: int
    payload: bytes
    is_noop: bool = False
    is_membership: bool = False


class Transition(msgspec.Struct, frozen=True):
    """A step in the recovery from a failure, as seen by one member.

    Attributes:
        time_ms: The time on the member's wall clock.
        type: "leader_lost" if its election timer fired, or it stopped following the leader for another reason.
            "leader_elected" if it learned of a leader. "lease_expired" if, as the leader, it stopped waiting for a
            read lease.
        member: The leader or the lease holder. Empty for the leases of the previous term.
    """

    time_ms: int
    type: Literal["leader_lost", "leader_elected", "lease_expired"]
    member: str = ""


def leader_transitions(time_ms: int, old: str | None, new: str | None) -> list[Transition]:
    """Return the transitions that record a change of the leader. None stands for no known leader."""
    transitions = []
    if old:
        transitions.append(Transition(time_ms, "leader_lost", old))
    if new:
        transitions.append(Transition(time_ms, "leader_elected", new))
    return transitions


@dataclass(frozen=True, slots=True)
class LogStatus:
    """The current status of a log engine.

    Attributes:
        term: The current term.
        leader: The name of the leader, or None while it is unknown.
        is_leader: Whether this node is the leader.
        first_index: The lowest index that has not been compacted. It is at most `commit` + 1.
        commit: The highest committed index.
        quorum: False if too many nodes are unreachable for anything to be committed now or soon.
        joining: What this node is waiting for before it has its role in the cluster, or "" if it has that role.
        members, voters: The number of members, and of voters among them, in the newest membership in this node's log.
        tolerated_failures: On the leader, the number of responding voters that could fail. Otherwise 0.
        problem: The reason why this node cannot use a service that the engine needs, or "".
        heartbeat_at: When this node last sent or got a heartbeat of the leader (CLOCK_BOOTTIME), or None if the log
            has no heartbeats that can carry attachments. While it is idle, they are IDLE_HEARTBEAT_SECONDS apart.
    """

    term: int
    leader: str | None
    is_leader: bool
    first_index: int
    commit: int
    quorum: bool = True
    joining: str = ""
    members: int = 1
    voters: int = 1
    tolerated_failures: int = 0
    problem: str = ""
    heartbeat_at: float | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class LeaderProof:
    """A leadership confirmation: evidence that this node was the only leader at a given time.

    Attributes:
        term: The term in which this node is the leader.
        term_start_index: The index of the leader's first entry in this term. That entry is committed.
        confirmed_at: A time (`clock.boottime()`) at which no other node had taken over as leader.
        commit: The highest index known to be committed.
        predecessors_silent_since: A time (`clock.boottime()`) after which no leadership of an earlier term was
            confirmed. It is None unless the votes of a Raft election have established one.
    """

    term: int
    term_start_index: int
    confirmed_at: float
    commit: int
    predecessors_silent_since: float | None = None


class Log(Protocol):
    """An ordered, durable sequence of byte strings."""

    async def append(self, payload: bytes) -> int:
        """Append an entry and return its index once it is committed and durable.

        Raises:
            LogFull: the entry is not in the log and never will be.
            LogUnavailable: the entry may or may not be in the log. Retry with the same request id.
            InvalidCommand: the payload is larger than 4 MiB.
        """

    def entries(self, after: int) -> AsyncIterator[tuple[Entry, ...]]:
        """Yield the committed entries with index > `after`, in order and in non-empty batches.

        A batch has at most MAX_BATCH_ENTRIES entries, and ends early with the entry that reaches MAX_BATCH_BYTES. The
        iterator waits for new entries and ends when the log is closed.

        Raises:
            LogCompacted: some of the entries after `after` have been compacted.
            LogUnavailable: the engine has failed permanently.
            LogCorrupt: an entry is corrupt on disk.
        """

    async def read_index(self) -> int:
        """Return an index at least as high as every append acknowledged anywhere before the call.

        Raises:
            LogUnavailable: no read index could be obtained.
        """

    async def compact(self, upto: int, *, keep_bytes: int = 0) -> None:
        """Allow the engine to discard entries with index <= `upto`.

        About the newest `keep_bytes` of the log are retained for lagging nodes. The caller must already have the effect
        of these entries in a synced checkpoint.

        Raises:
            LogUnavailable: the engine has stopped or failed.
        """

    @property
    def status(self) -> LogStatus:
        """The current status of the engine. Reading it never blocks."""

    async def close(self) -> None:
        """Stop the engine. Pending appends fail with LogUnavailable, and iterators end."""


class Leadership(Protocol):
    """A log extension that reports whether this node is the leader, and when that was last confirmed.

    The leader renews the confirmation continuously, without a request from the caller.
    """

    @property
    def leader_proof(self) -> LeaderProof | None:
        """The latest leadership confirmation.

        It is None unless this node is the leader and has committed an entry in its term. The confirmation may be old,
        so check its `confirmed_at`. Reading it never blocks.
        """

    async def leadership_changed(self) -> None:
        """Wait until `leader_proof`, the term, the known leader or the quorum status changes.

        The call also returns when the log stops.

        Raises:
            LogUnavailable: the log had already stopped before the call.
        """


class MembershipLog(Protocol):
    """A log extension for changing the members. Every change is delivered to the state as a membership entry."""

    async def change_membership(self, membership: Membership) -> int:
        """Replace the membership with its next version, and return the index of that entry once it is committed.

        Raises:
            MembershipRefused: the change is invalid or unsafe. Nothing was changed.
            LogUnavailable: the change may or may not have been made. Read the membership again before retrying.
        """


class SnapshotTarget(Protocol):
    """A log extension for catching up from a snapshot when the needed entries have been compacted.

    A snapshot's `base` is the (index, term) of the last entry that it includes.
    """

    @property
    def status(self) -> LogStatus:
        """The current status of the engine. Any thread may read it."""

    async def wait_snapshot_needed(self) -> str:
        """Wait until this node needs a snapshot, and return the name of a node that should have one.

        Raises:
            LogUnavailable: the engine has stopped or failed.
        """

    async def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the log does not contain it.

        Raises:
            LogUnavailable: the engine has stopped or failed.
        """

    async def expect_snapshot(self, base: tuple[int, int]) -> None:
        """Record durably that a snapshot is about to be installed.

        After a crash, a log that ends before the snapshot's base is then not mistaken for data loss.

        Raises:
            LogUnavailable: the engine has stopped or failed.
        """

    async def apply_snapshot(self, base: tuple[int, int], membership: Membership | None = None) -> None:
        """Continue the log from a snapshot that has just been installed in the state, and that holds `membership`.

        The entries up to the snapshot's base are discarded, unless the log already contains all of them.

        Raises:
            LogFull: the disk is full.
            LogUnavailable: the engine has stopped or failed.
        """
