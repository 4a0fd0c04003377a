"""Tests of how a `ClusterLog` on Raft treats an append while there is no leader, and a request to use etcd."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.harness.founding import found_logs
from consensus import cluster_log
from consensus.cluster_log import ClusterLog, ClusterLogSettings
from consensus.errors import LogUnavailable
from consensus.model.members import EtcdTarget, Member, Membership
from consensus.raft.identity import RaftIdentity, load_identity
from tests.support.raft.engines import NAMES, until_usable
from tests.support.raft.memory_network import InMemoryNetwork
from tests.support.waiting import until


@pytest.fixture
def network() -> InMemoryNetwork:
    return InMemoryNetwork()


@pytest.fixture
async def logs(
    tmp_path: Path, network: InMemoryNetwork, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[dict[str, ClusterLog]]:
    """The logs of three voters, by name. An append waits for a leader for longer than a test may take."""
    monkeypatch.setattr(cluster_log, "LEADER_WAIT_SECONDS", 3600.0)
    found_logs({name: tmp_path / name for name in NAMES}, NAMES[0])
    logs = {}
    for name in NAMES:
        identity = RaftIdentity(Member(name, load_identity(tmp_path / name).id))
        settings = ClusterLogSettings(tmp_path / name, identity, tuple(peer for peer in NAMES if peer != name))
        logs[name] = ClusterLog(settings, network.transport(name), 0, None)
    try:
        for log in logs.values():
            await until_usable(log)
        await until(lambda: not any(log.status.joining for log in logs.values()))
        yield logs
    finally:
        for log in logs.values():
            await log.close()


async def stop_leader(logs: dict[str, ClusterLog]) -> tuple[str, str]:
    """Close the leader's log, and return the names of the two other members."""
    await until(lambda: any(log.status.is_leader for log in logs.values()))
    leader = next(name for name, log in logs.items() if log.status.is_leader)
    await logs.pop(leader).close()
    first, second = logs
    return first, second


async def test_append_waits_for_the_election(logs: dict[str, ClusterLog]) -> None:
    survivor, _ = await stop_leader(logs)
    commit = logs[survivor].status.commit
    assert await logs[survivor].append(b"entry") > commit


async def test_appends_that_wait_for_the_election_keep_their_order(logs: dict[str, ClusterLog]) -> None:
    survivor, _ = await stop_leader(logs)
    indexes = await asyncio.gather(*(logs[survivor].append(b"%d" % number) for number in range(50)))
    assert indexes == sorted(indexes)


async def test_waiting_append_fails_when_the_quorum_is_lost(
    logs: dict[str, ClusterLog], network: InMemoryNetwork
) -> None:
    survivor, other = await stop_leader(logs)
    network.cut_links = {(survivor, other), (other, survivor)}  # No election succeeds.
    append = asyncio.create_task(logs[survivor].append(b"entry"))
    await logs.pop(other).close()
    with pytest.raises(LogUnavailable):
        await append


async def test_member_does_not_follow_another_cluster_to_etcd(logs: dict[str, ClusterLog]) -> None:
    name, sender, _ = logs
    own_ids = logs[name].own_ids()
    target = EtcdTarget("log", ("http://127.0.0.1:1",), "/meridian", index=100, term=1)
    other = Membership("other", 1, (Member(name, own_ids.member_id),), etcd=target)

    logs[name]._receive(sender, {"type": "use_etcd", "membership": other.encode()})

    await logs[name].append(b"entry")
    assert logs[name].own_ids() == own_ids
