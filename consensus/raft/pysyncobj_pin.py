"""The adapter for pysyncobj, which is pinned to one exact release.

This is the only module that imports pysyncobj or uses members of `SyncObj`. `SyncObjAdapter` reads, writes and
overrides private members, and offers them under ordinary names. This module therefore checks the version and the
SHA-256 of `syncobj.py` before anything uses the library. See docs/contributing/internals/log-engines.md.

It also replaces three module globals of pysyncobj: `pickle` (nothing from disk or the network may be unpickled), the
journal factory (Meridian passes in its own storage object), and the clock (`consensus.system.clock`, or a simulated
one).
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from enum import IntEnum
from operator import attrgetter
from pathlib import Path
from typing import Any, NoReturn, Protocol

import msgspec
import pysyncobj.syncobj as syncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from consensus.raft.messages import RaftMessage
from consensus.raft.storage import RaftStorage
from consensus.system import clock
from consensus.transport.port import Message

RELEASE = "0.3.17"
SOURCE_SHA256 = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"

_NEVER = 10**9

__all__ = ["Node", "RaftRole", "SyncObjAdapter", "now", "pin", "use_clock"]


class PysyncobjVersionMismatch(ImportError):
    """The installed pysyncobj is not the exact release whose private members this package depends on."""


class _NoPickle:
    """A replacement for the `pickle` module that raises on any use."""

    @staticmethod
    def dumps(*_: Any) -> NoReturn:
        raise RuntimeError("pysyncobj tried to use pickle, which Meridian disables")

    loads = dumps


def pin() -> None:
    """Verify the pysyncobj release and replace its globals. This runs once, when the module is imported.

    Raises:
        PysyncobjVersionMismatch: the version or the source hash differs from the pinned one.
    """
    digest = hashlib.sha256(Path(str(syncobj.__file__)).read_bytes()).hexdigest()
    if (VERSION, digest) != (RELEASE, SOURCE_SHA256):
        raise PysyncobjVersionMismatch(
            f"pysyncobj {RELEASE} is required, unmodified, but {VERSION} is installed and its syncobj.py has SHA-256 "
            f"{digest}. Install the version in requirements.lock."
        )
    syncobj.pickle = _NoPickle
    syncobj.createJournal = lambda journal: journal
    use_clock(clock.monotonic)


def now() -> float:
    """Return the current time on pysyncobj's clock, in seconds."""
    return float(syncobj.monotonicTime())


def use_clock(read_clock: Callable[[], float]) -> None:
    """Replace pysyncobj's clock (in seconds). The clock is global, so simulations must run one at a time."""
    syncobj.monotonicTime = read_clock


class RaftRole(IntEnum):
    """The role of a member, with the values that pysyncobj uses."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2


_LEADER = RaftRole.LEADER  # `is_leader` is read very often, and looking up an enum member is slow.


class _Timing(Protocol):
    """The timeouts in pysyncobj's configuration, in seconds."""

    @property
    def heartbeat(self) -> float: ...
    @property
    def election_min(self) -> float: ...
    @property
    def election_max(self) -> float: ...
    @property
    def check_quorum_timeout(self) -> float: ...


def _alias(attribute: str) -> Any:
    """Return a property that reads and writes another attribute."""
    return property(attrgetter(attribute), lambda self, value: setattr(self, attribute, value))


class SyncObjAdapter(SyncObj):  # type: ignore[misc]  # pysyncobj has no type hints.
    """pysyncobj's `SyncObj` without its threads, network, storage, snapshots and apply loop.

    It holds the volatile Raft state and runs elections. A subclass implements the methods that pysyncobj calls.
    `applied` is the index of the last applied entry, at which the commit index starts. Times are on the clock of `now`.

    Attributes:
        leader_node: The known leader, which may be this member.
        other_voters: The voters other than this member. pysyncobj requests and counts their votes.
        connected_nodes: The nodes to which a link is up, whether or not they are members.
        election_deadline: When the election timer expires.
        is_transfer_target: Whether the leader has sent TimeoutNow, and this member has not yet started the election.
        term_start_index: The index of the first entry that this member appended when it last became the leader.
        next_heartbeat_at: When the leader sends its next heartbeat.
        next_indexes, match_indexes: The leader's nextIndex and matchIndex for each peer (Raft paper, figure 2).
        last_response_at: When each peer last responded to the leader.
    """

    leader_node: Node | None = _alias("_SyncObj__raftLeader")
    other_voters: set[Node] = _alias("_SyncObj__otherNodes")
    connected_nodes: set[Node] = _alias("_SyncObj__connectedNodes")
    election_deadline: float = _alias("_SyncObj__raftElectionDeadline")
    is_transfer_target: bool = _alias("_SyncObj__transferInProgress")
    term_start_index: int | None = _alias("_SyncObj__noopIDx")
    next_heartbeat_at: float = _alias("_SyncObj__newAppendEntriesTime")
    next_indexes: dict[Node, int] = _alias("_SyncObj__raftNextIndex")
    match_indexes: dict[Node, int] = _alias("_SyncObj__raftMatchIndex")
    last_response_at: dict[Node, float] = _alias("_SyncObj__lastResponseTime")

    def __init__(self, local_name: str, storage: RaftStorage, timing: _Timing, applied: int) -> None:
        self.storage = storage
        self.local_name = local_name
        self.next_heartbeat_at = 0.0  # pysyncobj's constructor reads every property before it sets this attribute.
        super().__init__(
            Node(local_name), [], _configuration(storage, timing), nodeClass=Node, transportClass=_SendAdapter
        )
        storage.flush()  # pysyncobj adds a no-op entry to an empty log.
        self._poller = _NoPoller()
        self._SyncObj__needLoadDumpFile = False
        self._SyncObj__raftCommitIndex = self._SyncObj__raftLastApplied = max(1, applied, storage.first_index)

    # The state that pysyncobj holds

    @property
    def role(self) -> RaftRole:
        """The role of this member."""
        return RaftRole(self._SyncObj__raftState)

    @property
    def is_leader(self) -> bool:
        """Whether this member is in the leader state. It may have been deposed without knowing it yet."""
        return bool(self._SyncObj__raftState == _LEADER)

    @property
    def leader(self) -> str | None:
        """The name of the leader known to this member, or None."""
        node = self.leader_node
        return node.id if node is not None else None

    @property
    def term(self) -> int:
        """The current term."""
        return int(self._SyncObj__raftCurrentTerm)

    @property
    def commit(self) -> int:
        """The highest index known to be committed."""
        return int(self._SyncObj__raftCommitIndex)

    def set_role(self, role: RaftRole) -> None:
        """Change the role, and nothing else."""
        self._SyncObj__setState(role)

    def set_term(self, term: int, voted_for: str | None) -> None:
        """Set the term and the vote, and store them durably. pysyncobj also calls this method."""
        super()._SyncObj__setCurrentTerm(term, voted_for)

    def set_commit(self, index: int) -> None:
        """Set the commit index."""
        self._SyncObj__raftCommitIndex = self._SyncObj__leaderCommitIndex = index

    def set_library_timing(self, timing: _Timing) -> None:
        """Change the timeouts in pysyncobj's configuration."""
        config = _configuration(self.storage, timing)
        for name in ("appendEntriesPeriod", "raftMinTimeout", "raftMaxTimeout", "leaderFallbackTimeout"):
            setattr(self.conf, name, getattr(config, name))

    def on_link_change(self, peer: str, up: bool) -> None:
        """Record that the connection to `peer` went up or down."""
        (self._SyncObj__onNodeConnected if up else self._SyncObj__onNodeDisconnected)(Node(peer))

    # Calls into pysyncobj's protocol code

    def run_library_tick(self) -> None:
        """Run pysyncobj's tick, which starts an election when one is due. If it fails, the commit index is restored."""
        commit = self.commit
        try:
            self.doTick(0.0)
        except BaseException:
            self._SyncObj__raftCommitIndex = commit
            raise

    def pass_to_library(self, node: Node, message: RaftMessage) -> None:
        """Let pysyncobj handle a vote request, a vote or TimeoutNow."""
        self._SyncObj__onMessageReceived(node, msgspec.to_builtins(message))

    def send_timeout_now(self, peer: str | None) -> bool:
        """Send TimeoutNow to `peer`, or to the most up-to-date connected voter if `peer` is None.

        Return False, and send nothing, unless this member leads and the target is a voter that has the whole log.
        """
        errors: list[object] = []
        self.transferLeadership(Node(peer) if peer else None, lambda _, error: errors.append(error))
        return not errors[0]

    # The methods that pysyncobj calls, and that a subclass implements

    def send_library_message(self, peer: str, message: Message) -> bool:
        """Send a message that pysyncobj generated, and return False if it was dropped."""
        raise NotImplementedError

    def random_election_timeout(self) -> float:
        """Return a new election timeout, in seconds."""
        raise NotImplementedError

    def may_start_election(self) -> bool:
        """Return whether to start an election. Each tick calls this method while the election timer has expired."""
        raise NotImplementedError

    def become_leader(self) -> None:
        """Become the leader, after a majority has voted for this member."""
        raise NotImplementedError

    def start_round(self) -> None:
        """Send AppendEntries to the followers, and set `next_heartbeat_at`."""
        raise NotImplementedError

    # The overridden private methods of `SyncObj`

    def _SyncObj__setCurrentTerm(self, term: int, voted_for: str | None) -> None:  # noqa: N802
        self.set_term(term, voted_for)

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802
        return self.random_election_timeout()

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        return self.may_start_election()

    def _SyncObj__onBecomeLeader(self) -> None:  # noqa: N802
        self.become_leader()

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        self.start_round()

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        # Committed entries are applied in order by `consensus.replica`, not by pysyncobj.
        self._SyncObj__raftLastApplied = self._SyncObj__raftCommitIndex
        return False

    def _SyncObj__getEntries(self, start: int, count: int = 1, _: object = None) -> list[tuple[bytes, int, int]]:  # noqa: N802
        # The pysyncobj code that is still in use needs only the term of one entry at a time, so this avoids a disk
        # read.
        terms = [(index, self.storage.term(index)) for index in range(start, start + count)]
        return [(b"", index, term) for index, term in terms if term is not None]

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        return


class _SendAdapter(Transport):  # type: ignore[misc]
    """A pysyncobj transport that passes every outgoing message to `SyncObjAdapter.send_library_message`."""

    def __init__(self, raft: SyncObjAdapter, local_name: Node, peers: Iterable[Node]) -> None:
        super().__init__(raft, local_name, peers)
        self._raft = raft

    def send(self, node: Node, message: Message) -> bool:
        return self._raft.send_library_message(node.id, message)


class _NoPoller:
    def poll(self, _: float) -> None:
        return None


def _configuration(storage: RaftStorage, timing: _Timing) -> SyncObjConf:
    return SyncObjConf(
        autoTick=False,
        journalFile=storage,
        fullDumpFile=None,
        appendEntriesPeriod=timing.heartbeat,
        raftMinTimeout=timing.election_min,
        raftMaxTimeout=timing.election_max,
        leaderFallbackTimeout=timing.check_quorum_timeout,
        connectionTimeout=3 * timing.election_max,
        commandsWaitLeader=False,
        logCompactionMinEntries=_NEVER,
        logCompactionMinTime=_NEVER,
        pollerType="select",
    )


pin()
