"""Tests of `LeaseService` on three nodes: acquiring leases, waiting for holders, and restarts."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from consensus.errors import InvalidMessage
from consensus.leases import LEASE_SECONDS, NEVER, drift_margin
from consensus.leases.last_confirmed import LastConfirmedFile
from consensus.leases.messages import LeaseGrant, LeaseRequest, StableIndex, decode, encode
from consensus.leases.shared_status import LeaseStatus, LeaseStatusReader, LeaseStatusWriter
from consensus.leases.streams import LeaseRequestInbox, LeaseServer
from consensus.raft.core import RaftCore
from consensus.system import clock
from consensus.version import ATTACHED_RENEWALS_VERSION
from tests.support.consensus.lease_cluster import BOOT, DEADLINE_SECONDS, LeaseCluster, nodes
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

# Durations on the lease clock.
SHORT_WAIT_SECONDS = 2.0  # Well below the time that a lease takes to expire.
OLD_LEASE_WAIT_SECONDS = LEASE_SECONDS + 2 * drift_margin(LEASE_SECONDS)


class LeaseClock:
    """A replacement for `clock.boottime` that a test can advance or slow down. Raft's timers do not use it."""

    def __init__(self) -> None:
        self._line = (time.monotonic(), clock.boottime(), 1.0)  # (real time, lease time at that moment, speed)

    def now(self) -> float:
        real_start, start, speed = self._line
        return start + speed * (time.monotonic() - real_start)

    def advance(self, seconds: float) -> None:
        real_start, start, speed = self._line
        self._line = (real_start, start + seconds, speed)

    def slow_down(self) -> None:
        """Make a lease last for a minute of real time, so that a busy machine cannot affect measured durations."""
        self._line = (time.monotonic(), self.now(), LEASE_SECONDS / 60)

    def resume(self) -> None:
        self._line = (time.monotonic(), self.now(), 1.0)


@pytest.fixture
def lease_clock(monkeypatch: pytest.MonkeyPatch) -> LeaseClock:
    lease_clock = LeaseClock()
    monkeypatch.setattr(clock, "boottime", lease_clock.now)
    monkeypatch.setattr("consensus.raft.engine.RaftCore", partial(RaftCore, boottime=lease_clock.now))
    return lease_clock


@pytest.fixture
async def cluster(
    tmp_path: Path, lease_clock: LeaseClock, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[LeaseCluster]:
    """A cluster in which every node holds a lease and the leader has published a stable index from its own term."""
    monkeypatch.setattr("consensus.leases.service.DRAIN_TIMEOUT_SECONDS", DEADLINE_SECONDS)
    async with nodes(tmp_path) as cluster:
        await cluster.wait_for_leases()
        lease_clock.advance(OLD_LEASE_WAIT_SECONDS)  # Skip the new leader's wait for older leases.
        result = await cluster["a"].propose(999)
        # A node that saw the roster change only after the next step would wait for old leases once it leads.
        await until(lambda: all(node.status.applied >= result.index for node in cluster.running.values()))
        lease_clock.advance(60)  # End the suspension of any node that was slow during startup.
        await cluster.wait_for_leases()
        yield cluster


async def test_all_nodes_join_the_roster_and_keep_renewing_their_leases(cluster: LeaseCluster) -> None:
    for _ in range(3):
        await cluster.wait_for_leases()
        for node, before in [(node, node.status) for node in cluster.running.values()]:
            await until(lambda node=node, before=before: node.status.lease_until > before.lease_until)  # type: ignore[misc]
            await until(lambda node=node, before=before: node.status.last_confirmed_at > before.last_confirmed_at)  # type: ignore[misc]
            assert node.replica.applied_state.holders == {"a", "b", "c"}


@pytest.mark.slow
async def test_heartbeats_of_an_idle_log_renew_the_leases_and_a_write_does_not_wait_for_them(cluster):
    for node in cluster.running.values():
        node.log.follow_cluster_version(lambda: ATTACHED_RENEWALS_VERSION)
    await until(lambda: all(node.leases.heartbeat_age_seconds < LEASE_SECONDS for node in cluster.running.values()))

    for node in cluster.running.values():
        node.log.attachments.put = lambda _member, _data: None  # From now on, only the streams can report and renew.
    lost_at = clock.boottime()
    await cluster[cluster.others[0]].propose(1)
    await until(lambda: all(node.status.last_confirmed_at > lost_at + 1 for node in cluster.running.values()))


async def test_write_does_not_wait_for_a_stream_that_has_died_while_the_log_was_idle(cluster, monkeypatch):
    monkeypatch.setattr("consensus.leases.renewals.STREAM_CHECK_SECONDS", 3600)
    for node in cluster.running.values():
        node.log.follow_cluster_version(lambda: ATTACHED_RENEWALS_VERSION)
    name = cluster.others[0]
    await until(lambda: cluster[name].leases.heartbeat_age_seconds < LEASE_SECONDS)

    server = cluster[cluster.leader].leases._server
    send = server.send
    server.send = lambda member, message: None if member == name else send(member, message)
    cluster[name].leases._client.send = lambda _: None
    await cluster[name].propose(1)
    statuses = {status.node: status for status in cluster[cluster.leader].leases.report.member_statuses}
    assert statuses[name].applied == cluster[name].replica.applied


async def test_acknowledged_write_is_applied_on_every_lease_holder(cluster: LeaseCluster) -> None:
    for number in range(30):
        result = await cluster["abc"[number % 3]].propose(number)
        holders = [node for node in cluster.running.values() if node.has_lease]
        assert all(node.replica.applied >= result.index for node in holders)
        assert all(node.status.applied <= node.replica.applied for node in cluster.running.values())


async def test_writes_wait_for_a_stopped_node_until_its_lease_expires(
    cluster: LeaseCluster, lease_clock: LeaseClock
) -> None:
    stopped = cluster.others[0]
    await until(lambda: cluster[stopped].status.lease_until > clock.boottime() + SHORT_WAIT_SECONDS)
    lease_clock.slow_down()
    await cluster.stop(stopped)
    started_at, leader = clock.boottime(), cluster[cluster.leader]
    applied = leader.replica.applied
    write = asyncio.create_task(leader.propose(1))
    await until(lambda: all(node.replica.applied > applied for node in cluster.running.values()))
    lease_clock.advance(0.5)
    await asyncio.wait([write], timeout=0.3)
    assert not write.done()
    lease_clock.advance(LEASE_SECONDS + drift_margin(LEASE_SECONDS) - 0.5)
    await write
    assert clock.boottime() - started_at < LEASE_SECONDS + drift_margin(LEASE_SECONDS) + SHORT_WAIT_SECONDS
    started_at = clock.boottime()
    await cluster[cluster.leader].propose(2)
    assert clock.boottime() - started_at < SHORT_WAIT_SECONDS


async def test_writes_do_not_wait_for_a_drained_node(cluster: LeaseCluster, lease_clock: LeaseClock) -> None:
    lease_clock.slow_down()
    stopped = cluster.others[0]
    await cluster[stopped].leases.drain()
    assert not cluster[stopped].has_lease
    assert cluster[stopped].status.draining
    await cluster.stop(stopped)
    started_at = clock.boottime()
    await cluster[cluster.leader].propose(1)
    assert clock.boottime() - started_at < SHORT_WAIT_SECONDS


async def test_writes_do_not_wait_for_a_leader_that_transferred_and_drained(
    cluster: LeaseCluster, lease_clock: LeaseClock
) -> None:
    lease_clock.slow_down()
    old = cluster.leader
    await cluster[old].propose(0)
    assert await cluster[old].log.transfer_leadership()
    await until(lambda: not cluster[old].log.status.is_leader)
    await cluster[old].leases.drain()
    await cluster.stop(old)
    started_at = clock.boottime()
    await cluster["abc".replace(old, "")[0]].propose(1)
    assert clock.boottime() - started_at < SHORT_WAIT_SECONDS
    lease_clock.resume()
    await cluster.wait_for_leases()


async def test_writes_resume_after_the_leader_stops(cluster: LeaseCluster, lease_clock: LeaseClock) -> None:
    old = cluster.leader
    await cluster[old].propose(0)
    lease_clock.slow_down()
    await cluster.stop(old)
    write = asyncio.create_task(cluster["abc".replace(old, "")[0]].propose(1))
    await until(lambda: any(node.leases.report.is_waiting_for_old_leases for node in cluster.running.values()))
    started_at = clock.boottime()
    lease_clock.advance(OLD_LEASE_WAIT_SECONDS)
    await write
    assert clock.boottime() - started_at < OLD_LEASE_WAIT_SECONDS + SHORT_WAIT_SECONDS
    lease_clock.resume()
    await cluster.wait_for_leases()


async def test_leader_with_a_stalled_state_machine_transfers_leadership(cluster: LeaseCluster) -> None:
    old, others = cluster.leader, cluster.others
    resume = threading.Event()
    cluster[old].replica._executor.submit(resume.wait, 600)
    try:
        await cluster[others[0]].propose(1)
        await until(lambda: any(cluster[name].log.leader_proof for name in others))
        await cluster.wait_for_leases(*others)
    finally:
        resume.set()
    await cluster[old].propose(2)


async def test_restarted_node_starts_without_a_lease(cluster: LeaseCluster) -> None:
    name = cluster.others[0]
    reader = LeaseStatusReader(cluster.memory[name], BOOT)
    await cluster.stop(name)
    before = reader.read()
    assert before is not None, "the status must stay readable until the next process starts"
    await cluster.start(name)
    started = reader.read()
    assert started is None or (started.incarnation > before.incarnation and started.lease_until == 0)
    await cluster.wait_for_leases(name)
    assert (await cluster[name].propose(1)).index <= cluster[name].status.stable


async def test_last_confirmation_survives_a_restart(cluster: LeaseCluster, lease_clock: LeaseClock) -> None:
    name = cluster.others[0]
    last_confirmed_file = LastConfirmedFile(cluster.directory / name / "last-confirmed", BOOT)
    reported = cluster[name].status
    await until(lambda: last_confirmed_file.read(clock.boottime(), clock.wall_ms())[0] >= reported.last_confirmed_at)
    for each in (name, *[other for other in cluster.running if other != name]):
        await cluster.stop(each)
    proof = last_confirmed_file.read(clock.boottime(), clock.wall_ms())
    lease_clock.advance(0.5)
    restarted = await cluster.start(name)
    await until(lambda: LeaseStatusReader(cluster.memory[name], BOOT).read())
    assert (restarted.status.last_confirmed_at, restarted.status.confirmed_index) == proof
    assert restarted.status.confirmed_index >= reported.confirmed_index > 0
    assert not restarted.has_lease


async def test_grantor_counts_a_lease_from_after_its_request(
    cluster: LeaseCluster, lease_clock: LeaseClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader stalls in the middle of a tick, and a request arrives during the stall."""
    leases, other = cluster[cluster.leader].leases, cluster.others[0]
    leader = leases._ticker.grantor
    assert leader is not None
    reported = leases.report.lease_status.applied
    requested_at: dict[int, float] = {}  # The time of each request, by nonce.
    granted: list[tuple[float, float]] = []  # The end of each lease for the holder and for the grantor.

    def write_status(status: LeaseStatus) -> None:
        nonlocal reported
        LeaseStatusWriter.write(leases._status_writer, status)
        if status.applied > reported:  # This is the first write of a tick.
            reported = status.applied
            lease_clock.advance(0.4)
            member = leader._members[other]
            nonce = member.nonce + 1
            requested_at[nonce] = clock.boottime()
            request = LeaseRequest(
                other, member.incarnation, nonce, leader.term, status.applied, wants_lease=True, releases_lease=False
            )
            leases._inbox.put(other, encode(request))

    def send(member: str, data: bytes) -> None:
        LeaseServer.send(leases._server, member, data)
        reply = decode(data)
        if (
            member == other
            and isinstance(reply, LeaseGrant)
            and reply.nonce in requested_at
            and reply.lease_seconds is not None
        ):
            granted.append((requested_at[reply.nonce] + reply.lease_seconds, leader._members[other].lease_until))

    monkeypatch.setattr(leases._status_writer, "write", write_status)
    monkeypatch.setattr(leases._server, "send", send)
    while not granted:
        await cluster[cluster.leader].propose(len(requested_at))
    holder_deadline, grantor_deadline = granted[0]
    assert grantor_deadline >= holder_deadline


async def test_messages_from_a_term_unknown_to_the_log_are_ignored(cluster: LeaseCluster) -> None:
    """After a restart the node would not know that term, and would accept leases from an earlier one."""
    leases = cluster[cluster.others[0]].leases
    term = leases.report.lease_status.term
    leases._on_grantor_message(cluster.leader, encode(StableIndex(term + 5, 1, 1)))
    leases._on_grantor_message(cluster.leader, encode(LeaseGrant(term + 5, 1, 1, None, 1, 1)))
    assert leases.report.lease_status.term == leases._holder.term == term


async def test_partitioned_node_checkpoints_its_state(cluster: LeaseCluster, lease_clock: LeaseClock) -> None:
    name = cluster.others[0]
    result = await cluster[name].propose(1)
    for each in [each for each in cluster.running if each != name]:
        await cluster.stop(each)
    lease_clock.advance(LEASE_SECONDS)
    await until(lambda: cluster[name].status.durable >= result.index)


async def test_cancelling_one_stable_index_waiter_leaves_the_others(cluster: LeaseCluster) -> None:
    leases = cluster[cluster.leader].leases
    waiting = [asyncio.create_task(leases.stable_at(10**9)) for _ in range(3)]
    await asyncio.sleep(0)
    waiting[0].cancel()
    await cluster[cluster.leader].propose(1)
    await asyncio.sleep(0)
    assert [task.done() for task in waiting] == [True, False, False]
    for task in waiting:
        task.cancel()


def test_inbox_keeps_only_the_newest_request_of_each_member() -> None:
    wakeups: list[bool] = []
    inbox = LeaseRequestInbox(lambda: wakeups.append(True))
    for nonce in range(5):
        for member in "bc":
            inbox.put(
                member, encode(LeaseRequest(member, 1, nonce, 1, 10 + nonce, wants_lease=True, releases_lease=False))
            )
    assert [(request.node, request.nonce) for request in inbox.take()] == [("b", 4), ("c", 4)]
    assert inbox.take() == []
    assert wakeups


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"junk",
        encode(LeaseGrant(1, 1, 1, 3.0, 1, 1)),
        encode(LeaseRequest("c", 1, 1, 1, 1, wants_lease=True, releases_lease=False)),
    ],
    ids=["empty", "junk", "grant", "another member's request"],
)
def test_inbox_rejects_invalid_requests(data: bytes) -> None:
    inbox = LeaseRequestInbox(lambda: None)
    with pytest.raises(InvalidMessage):
        inbox.put("b", data)
    assert inbox.take() == []


@pytest.mark.parametrize("damage", [b"", b"x", None])
def test_missing_or_corrupt_last_confirmed_file_reads_as_never(tmp_path: Path, damage: bytes | None) -> None:
    last_confirmed_file = LastConfirmedFile(tmp_path / "last-confirmed", BOOT)
    assert last_confirmed_file.read(100.0, 5_000_000) == (NEVER, 0)
    last_confirmed_file.write(90.0, 7, 100.0, 5_000_000)
    assert last_confirmed_file.read(101.0, 5_001_000) == (90.0, 7)
    data = (tmp_path / "last-confirmed").read_bytes()
    (tmp_path / "last-confirmed").write_bytes(data[:-1] + bytes([data[-1] ^ 1]) if damage is None else damage)
    assert last_confirmed_file.read(101.0, 5_001_000) == (NEVER, 0)


def test_confirmation_from_an_earlier_boot_is_aged_by_the_wall_clock(tmp_path: Path) -> None:
    LastConfirmedFile(tmp_path / "last-confirmed", BOOT).write(90.0, 7, 100.0, 5_000_000)
    rebooted = LastConfirmedFile(tmp_path / "last-confirmed", bytes([1] * 16))
    assert rebooted.read(3.0, 5_020_000) == (3.0 - 30.0, 7)
    assert rebooted.read(3.0, 4_000_000) == (NEVER, 0), "the age is unknown if the clock was set back"


@pytest.mark.parametrize(("incarnation", "kept_index"), [(1, 50), (2, 49)], ids=["same process", "restarted"])
def test_late_request_does_not_replace_a_newer_one_of_the_same_process(incarnation: int, kept_index: int) -> None:
    inbox = LeaseRequestInbox(lambda: None)
    inbox.put("a", encode(LeaseRequest("a", 1, 54, 1, 50, wants_lease=True, releases_lease=False)))
    inbox.put("a", encode(LeaseRequest("a", incarnation, 53, 1, 49, wants_lease=True, releases_lease=False)))
    assert [request.applied for request in inbox.take()] == [kept_index]
