"""Runs real etcd clusters for tests, and log engines on them in this process."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from chaos.harness.etcd import EtcdCluster, EtcdHarnessError, find_program
from consensus.etcd.client import EtcdAccess, EtcdConnection, put
from consensus.etcd.engine import EtcdLog
from consensus.etcd.follower import LogFollower
from consensus.etcd.keys import KeySpace, LogBatch
from consensus.etcd.peers import MemberLinks
from consensus.model.members import EtcdTarget, Member, Membership
from consensus.system import entropy
from tests.support.raft.memory_network import InMemoryNetwork
from tests.support.waiting import until

# With "etcd", every cluster that `running_cluster` starts keeps its log in an etcd of three members.
ENGINE = os.environ.get("MERIDIAN_TEST_ENGINE", "raft")


@contextmanager
def running_etcd(
    directory: Path, size: int = 3, *, flags: Sequence[str] = (), etcdctl_flags: Sequence[str] = ()
) -> Iterator[EtcdCluster]:
    """Yield an etcd cluster that has a leader. Skip the test if etcd is not installed."""
    with ExitStack() as stack:
        try:
            find_program()
        except EtcdHarnessError as error:
            pytest.skip(str(error))
        yield stack.enter_context(EtcdCluster(directory, size, flags=flags, etcdctl_flags=etcdctl_flags))


class EtcdMembers:
    """The logs of a cluster that has just made the cut-over at index 0. The members are linked in memory."""

    def __init__(self, access: EtcdAccess, names: str = "abc", prefix: str = "/meridian") -> None:
        self.access = access
        self.network = InMemoryNetwork()
        self.target = EtcdTarget(entropy.token_bytes(8).hex(), access.endpoints, prefix, term=1)
        members = tuple(Member(name, f"id-{name}", voter=True) for name in names)
        self.membership = Membership("cluster", 1, members, etcd=self.target)
        self.keys = KeySpace(self.target)
        self.logs: dict[str, EtcdLog] = {}
        self._last: dict[str, LogBatch | None] = {}  # A node stores this in its data directory.

    def __getitem__(self, name: str) -> EtcdLog:
        return self.logs[name]

    async def prepare(self) -> None:
        """Write the keys that the members leave in etcd before the cut-over."""
        connection = EtcdConnection(self.access, self.access.endpoints[0])
        try:
            await connection.open()
            await connection.write([], [put(self.keys(f"ready/{each.id}")) for each in self.membership.members])
        finally:
            await connection.close()

    def start(self, name: str, access: EtcdAccess | None = None) -> EtcdLog:
        """Open a member's log, and return at once."""
        member, transport = self.membership.get(name), self.network.transport(name)
        assert member
        follower = LogFollower(access or self.access, self.membership, self._last.get(name), 0)
        links = MemberLinks(follower.view, member, transport, lambda *_: None)
        transport.start(links.receive, lambda peer, up: (links.connected.add if up else links.connected.discard)(peer))
        self.logs[name] = EtcdLog(follower, links, deque())
        return self.logs[name]

    async def open(self, name: str, access: EtcdAccess | None = None) -> EtcdLog:
        """Open a member's log, and wait until it follows etcd and has a leader. A log that is open is closed first."""
        await self.stop(name)
        log = self.start(name, access)
        await until(lambda: not log.status.problem and log.status.leader)
        return log

    async def stop(self, name: str) -> None:
        if log := self.logs.pop(name, None):
            await log.close()
            self._last[name] = log.view.last
            self.network.transport(name).close()

    async def leader(self) -> str:
        """Wait until the running members agree on a leader that has confirmed its leadership, and return its name."""

        def agreed() -> bool:
            leaders = {log.status.leader or "" for log in self.logs.values()}
            return len(leaders) == 1 and (name := leaders.pop()) in self.logs and bool(self[name].leader_proof)

        await until(agreed)
        return next(name for name, log in self.logs.items() if log.status.is_leader)

    async def close(self) -> None:
        for name in list(self.logs):
            await self.stop(name)


CreateMembers = Callable[..., Awaitable[EtcdMembers]]  # The fixture `create` of tests/etcd.
