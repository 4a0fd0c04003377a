"""Runs real Raft engines in one process, connected by an in-memory network."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from chaos.harness.founding import initial_voter, voting_membership
from consensus.errors import LogUnavailable
from consensus.log.port import Log
from consensus.raft.engine import RaftLog
from consensus.raft.identity import RaftIdentity
from tests.support.raft.memory_network import InMemoryNetwork
from tests.support.waiting import until

SEGMENT_BYTES = 32 * 1024
NAMES = ("a", "b", "c")


def open_member(
    directory: Path, network: InMemoryNetwork, me: str, names: tuple[str, ...] = NAMES, applied: int = 0
) -> RaftLog:
    """Open the log of the member `me` in its own subdirectory."""
    return RaftLog.open(
        directory / me,
        local_name=me,
        peers=tuple(name for name in names if name != me),
        transport=network.transport(me),
        applied=applied,
        identity=RaftIdentity(initial_voter(me)),
        membership=voting_membership(names),
        segment_bytes=SEGMENT_BYTES,
    )


def start_election(log: RaftLog) -> None:
    """Expire the member's election timer, so that the test does not have to wait for it."""
    log._node.core.election_deadline = 0
    log._wake.set()


async def until_usable(log: Log) -> None:
    """Wait until the log can serve a read index, which requires a leader."""

    async def usable() -> bool:
        with suppress(LogUnavailable):
            await log.read_index()
            return True
        return False

    await until(usable)


async def lengthen_election_timeouts(network: InMemoryNetwork, logs: Collection[RaftLog]) -> None:
    """Report a long round-trip time, and wait until the members have adapted their election timeouts.

    On a busy machine a member can stall for a second, which would otherwise start an election.
    """
    network.rtt_seconds = 0.5
    for log in logs:
        log._next_timing_update = 0.0
    await until(lambda: all(log._node.core._timing.election_min >= 3 for log in logs))
    for log in logs:
        await until_usable(log)


@asynccontextmanager
async def raft_cluster(directory: Path, network: InMemoryNetwork | None = None) -> AsyncIterator[dict[str, RaftLog]]:
    """Yield the logs of three members, by name, once they have a leader."""
    network = network or InMemoryNetwork()
    logs = {name: open_member(directory, network, name) for name in NAMES}
    try:
        start_election(logs[NAMES[0]])
        for log in logs.values():
            await until_usable(log)
        await lengthen_election_timeouts(network, logs.values())
        yield logs
    finally:
        for log in logs.values():
            await log.close()
