"""A Raft cluster in one process, with a simulated network and a clock that the test advances."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from random import Random

from chaos.harness.founding import found_logs, initial_voter, voting_membership
from consensus.errors import LogError, MemberHalted
from consensus.model.members import Member, Membership
from consensus.raft.core import RaftCore, RaftTiming
from consensus.raft.identity import RaftIdentity, load_identity
from consensus.raft.messages import decode_message
from consensus.raft.node import RaftNode
from consensus.raft.pysyncobj_pin import use_clock
from consensus.raft.storage import REGULAR, RaftStorage
from consensus.system import clock
from consensus.transport.port import Message

TIMING = RaftTiming()
STEP_SECONDS = 0.02
_ID_FIELDS = {"from", "to", "cluster_id"}
BOOTTIME_OFFSET_SECONDS = 5000.0  # How far the boot-time clock, which leases use, is ahead of the monotonic clock.


class SimulatedCluster:
    """Raft nodes by name, the messages in flight in the order sent, and the links that are cut.

    If `bootstrap` names a node, that node creates the cluster. Otherwise all nodes are voters from the start.
    A member that halts is stopped, and its error is kept in `halted`.
    """

    def __init__(self, directory: Path, names: str, seed: int = 1, bootstrap: str = "") -> None:
        self.bootstrap = bootstrap
        self.halted: dict[str, MemberHalted] = {}
        self.directory = directory
        self.names = list(names)
        self.now = 1000.0
        self.rng = Random(seed)
        self.in_flight: list[tuple[str, str, Message]] = []
        self.cut_links: set[tuple[str, str]] = set()  # (sender, receiver)
        self.members: dict[str, RaftNode] = {}
        self.commits: dict[str, list[int]] = {}
        self.filter: Callable[[str, str, Message], bool] = lambda *_: True
        self._first_request_ids = count(1, 1_000_000)

    def start(self, name: str, applied: int = 0) -> RaftNode:
        """Start the member, or restart it from the files in its directory."""
        if self.bootstrap:
            identity = RaftIdentity(Member(name, load_identity(self._data_dir(name)).id))
            membership = None
        else:
            identity = RaftIdentity(initial_voter(name))
            membership = voting_membership(self.names)
        storage = RaftStorage.open(self._data_dir(name), applied, membership=membership, segment_bytes=4096)
        others = [peer for peer in self.names if peer != name]
        core = RaftCore(
            name,
            others,
            storage,
            self._sender(name),
            timing=TIMING,
            random_fraction=self.rng.random,
            applied=applied,
            boottime=lambda: self.now + BOOTTIME_OFFSET_SECONDS,
            identity=identity,
        )
        self.commits[name] = []
        member = RaftNode(core, self.commits[name].append, first_request_id=next(self._first_request_ids))
        self.members[name] = member
        for other in self.members:
            if other != name:
                member.on_link_change(other, True)
                self.members[other].on_link_change(name, True)
        return member

    def stop(self, name: str) -> None:
        """Stop the member and leave its files in place."""
        member = self.members.pop(name)
        member.close()
        member.core.storage.wal.close()
        self.in_flight = [envelope for envelope in self.in_flight if name not in envelope[:2]]
        for other in self.members.values():
            other.on_link_change(name, False)

    def restore(self, name: str, copy: Path | None) -> RaftNode:
        """Restart a member from a copy of its directory, or with an empty one."""
        if name in self.members:
            self.stop(name)
        shutil.rmtree(self._data_dir(name))
        if copy:
            shutil.copytree(copy, self._data_dir(name))
        return self.start(name)

    def wait_for_roles(self) -> RaftNode:
        """Run until all running nodes have committed a membership that gives them their roles. Return the leader."""

        def has_role(core: RaftCore) -> bool:
            is_committed = core.storage.membership_index <= core.commit
            return is_committed and core.local_member is not None and not core.local_member.promote

        assert self.run(30, lambda: all(has_role(member.core) for member in self.members.values()))
        return self.elect()

    def isolate(self, name: str) -> None:
        for other in self.names:
            self.cut_links |= {(name, other), (other, name)}

    def heal(self) -> None:
        self.cut_links.clear()

    def run(self, seconds: float, until: Callable[[], bool] = lambda: False) -> bool:
        """Advance time in steps for `seconds`, stopping early once `until` is true. Return whether it became true."""
        end = self.now + seconds
        while self.now < end:
            self.step()
            if until():
                return True
        return until()

    def step(self) -> None:
        self.deliver()
        for name, member in list(self.members.items()):
            try:
                member.step()
            except MemberHalted as error:
                self.halted[name] = error
                self.stop(name)
        self.now += STEP_SECONDS

    def deliver(self) -> None:
        in_flight, self.in_flight = self.in_flight, []
        for sender, receiver, message in in_flight:
            if (sender, receiver) not in self.cut_links and receiver in self.members:
                self.members[receiver].receive(sender, message)

    def receive(self, name: str, sender: str, message: Message) -> None:
        """Give a member a message that the test has written, with the ids that its sender would add."""
        ids = {"from": self._member_id(sender), "to": self._member_id(name)}
        self.members[name].receive(sender, message | ids)

    def handle(self, name: str, sender: str, message: Message) -> None:
        """Have a member's core handle a message that the test has written, without running a step."""
        self.members[name].core.handle(sender, decode_message(message | {"from": self._member_id(sender)}))

    def take_sent(self) -> list[Message]:
        """Remove all messages in flight, and return those that are not hellos, without their ids."""
        in_flight, self.in_flight = self.in_flight, []
        messages = [message for _, _, message in in_flight if message["type"] != "hello"]
        return [{field: message[field] for field in message.keys() - _ID_FIELDS} for message in messages]

    def elect(self, name: str | None = None) -> RaftNode:
        """Run until a leader has committed an entry in its own term, and return that leader.

        If `name` is given, that member's election timeout expires first.
        """
        if name:
            self.members[name].core.election_deadline = 0
        assert self.run(20, lambda: self.leader is not None and self.leader.core.has_committed_in_term), (
            "no leader elected"
        )
        assert self.leader is not None
        return self.leader

    @property
    def leader(self) -> RaftNode | None:
        """The leader with the highest term, or None if no member is a leader."""
        leaders = [member for member in self.members.values() if member.core.is_leader]
        return max(leaders, key=lambda member: member.core.term, default=None)

    def propose(self, name: str, payload: bytes | Membership) -> list[int | LogError]:
        """Propose an entry and return a list to which the result is appended when it arrives."""
        results: list[int | LogError] = []
        self.members[name].propose(payload, results.append)
        return results

    def read_index(self, name: str) -> list[int | LogError]:
        results: list[int | LogError] = []
        self.members[name].read_index(results.append)
        return results

    def log(self, name: str) -> dict[int, tuple[int, bytes]]:
        """Return the term and payload of each committed regular entry that the member still has, by index."""
        core = self.members[name].core
        entries = {}
        for index in range(core.storage.first_index, core.commit + 1):
            command, _, term = core.storage[index - core.storage.first_index]
            if command[:1] == REGULAR:
                entries[index] = (term, command[1:])
        return entries

    def _member_id(self, name: str) -> str:
        return load_identity(self._data_dir(name)).id if self.bootstrap else initial_voter(name).id

    def _data_dir(self, name: str) -> Path:
        return self.directory / name

    def _sender(self, name: str) -> Callable[[str, Message], bool]:
        def send(peer: str, message: Message) -> bool:
            if message["type"] != "hello" and peer not in self.members[name].core.links():
                return False  # The transport would have no link. A hello would be sent once it has one.
            if self.filter(name, peer, message):
                self.in_flight.append((name, peer, message))
            return True

        return send


@contextmanager
def simulated_cluster(
    directory: Path, names: str = "abc", seed: int = 1, bootstrap: str = ""
) -> Iterator[SimulatedCluster]:
    """Start a simulated cluster and yield it before any leader has been elected."""
    cluster = SimulatedCluster(directory, names, seed, bootstrap)
    use_clock(lambda: cluster.now)
    try:
        if bootstrap:
            found_logs({name: cluster._data_dir(name) for name in cluster.names}, bootstrap)
        for name in cluster.names:
            cluster.start(name)
        yield cluster
    finally:
        for name in list(cluster.members):
            cluster.stop(name)
        use_clock(clock.monotonic)


def acknowledgement(term: int, next_index: int, *, number: int = 0, round: int = 0, reset: bool = False) -> Message:
    """Return a follower's response to AppendEntries. With `reset`, the follower rejects the entries."""
    return {
        "type": "next_node_idx",
        "term": term,
        "next_node_idx": next_index,
        "success": not reset,
        "reset": reset,
        "round": round,
        "number": number,
    }
