"""Tests that the Raft thread sleeps while it is idle, and misses neither a deadline nor a message."""

import math
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from consensus.errors import LogUnavailable
from consensus.raft import engine
from consensus.raft import node as node_module
from consensus.raft.core import RaftCore
from consensus.raft.node import POLL_SECONDS, REQUEST_TIMEOUT_SECONDS, RaftNode
from tests.support.raft.engines import open_member, raft_cluster
from tests.support.raft.memory_network import InMemoryNetwork
from tests.support.raft.simulated_cluster import SimulatedCluster, simulated_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


@pytest.fixture
def steps() -> Counter[str]:
    """The number of steps in `cluster` that were "due" and "early"."""
    return Counter()


@pytest.fixture(params=[1, 2, 3])
def cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest, steps: Counter[str]
) -> Iterator[SimulatedCluster]:
    """A cluster led by `a`, which fails the test if a step that the Raft thread would sleep through has an effect."""
    due_at: dict[RaftNode, float] = {}
    step = RaftNode.step

    def observe(node: RaftNode) -> dict[str, object]:
        core = node.core
        return {
            "sent": len(simulated.in_flight),
            "leadership": (core.role, core.term, core.followed_leader, core.leader_proof),
            "log": (core.commit, core.storage.last_index),
            "requests": (node._pending_count, len(node._reads), len(node._forwarded_reads)),
        }

    def checked_step(node: RaftNode) -> None:
        is_due = node.has_work or simulated.now >= due_at.get(node, 0.0)
        steps["due" if is_due else "early"] += 1
        before = observe(node)
        step(node)
        assert is_due or observe(node) == before, f"{node.core.local_name} would have missed a deadline"
        due_at[node] = node.next_step_at()

    monkeypatch.setattr(RaftNode, "step", checked_step)
    with simulated_cluster(tmp_path, seed=request.param, bootstrap="a") as simulated:
        assert simulated.wait_for_roles() is simulated.members["a"]
        simulated.run(2 + simulated.rng.random())
        yield simulated


def test_idle_members_sleep_between_heartbeats(cluster: SimulatedCluster, steps: Counter[str]) -> None:
    steps.clear()
    cluster.run(5)
    assert steps["early"] > 3 * steps["due"]


def test_isolated_leader_steps_down_and_is_replaced_on_time(cluster: SimulatedCluster) -> None:
    cluster.isolate("a")
    cluster.run(6)
    assert not cluster.members["a"].core.is_leader
    assert cluster.leader is not None


def test_forwarded_requests_time_out_on_time(cluster: SimulatedCluster) -> None:
    cluster.filter = lambda sender, receiver, message: message["type"] not in {"propose", "read"}
    proposal = cluster.propose("b", b"lost")
    cluster.run(0.3)
    read = cluster.read_index("b")
    cluster.run(REQUEST_TIMEOUT_SECONDS + 1)
    assert [type(result) for result in proposal + read] == [LogUnavailable, LogUnavailable]


def test_unconfirmed_read_times_out_on_time(cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_module, "REQUEST_TIMEOUT_SECONDS", 0.25)
    cluster.isolate("a")
    read = cluster.read_index("a")
    cluster.run(0.3)
    assert [type(result) for result in read] == [LogUnavailable]


def test_member_without_its_disk_is_replaced_on_time(cluster: SimulatedCluster) -> None:
    replacement = cluster.restore("c", None)
    cluster.wait_for_roles()
    assert replacement.core.is_voter


def test_expired_election_timer_causes_no_busy_loop(cluster: SimulatedCluster) -> None:
    follower = cluster.members["b"]
    cluster.isolate("b")
    cluster.run(3)
    assert follower.core.election_deadline < cluster.now
    assert follower.next_step_at() == cluster.now + POLL_SECONDS


async def test_thread_wakes_for_its_timers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "_MAX_SLEEP_SECONDS", 3600)
    async with raft_cluster(tmp_path) as logs:
        leader = next(log._node.core for log in logs.values() if log.status.is_leader)
        term = leader.term
        first_round = leader.round
        await until(lambda: leader.round >= first_round + 3)
        assert leader.term == term


async def test_planned_sleep_does_not_postpone_the_election(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The thread sleeps for the whole election timeout, which is longer than a gap that counts as a pause."""
    monkeypatch.setattr(engine, "_MAX_SLEEP_SECONDS", 3600)
    log = open_member(tmp_path, InMemoryNetwork(), "a")
    try:
        await until(lambda: log._node.core._has_timed_out)
    finally:
        await log.close()


async def test_message_behind_a_backlog_needs_no_timer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "_MAX_SLEEP_SECONDS", 3600)
    monkeypatch.setattr(RaftCore, "next_deadline", lambda _: math.inf)
    log = open_member(tmp_path, InMemoryNetwork(), "a")

    def receive_message_behind_backlog() -> None:
        for _ in range(node_module._MAX_MESSAGES_PER_STEP + 1):
            log._on_link_change("b", up=True)
        log._inbox.put("b", {"type": "stale", "term": 7, "from": "id-b", "to": "id-a"})

    try:
        await log._run_on_raft_thread(receive_message_behind_backlog)
        await until(lambda: log.status.term == 7)
    finally:
        await log.close()
