"""Tests of `EtcdLog` on an etcd of three members: the shared suites, then leadership, membership and trimming."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from chaos.harness.etcd import EtcdCluster
from consensus.errors import LogCompacted, LogUnavailable, MembershipRefused
from consensus.etcd import api_pb2 as api
from consensus.etcd.client import EtcdAccess, EtcdConnection
from consensus.log.port import Entry
from consensus.model.members import Member
from consensus.system.overload import OverloadDetector
from consensus.transport.faults import CUT
from tests.support.consensus.etcd import CreateMembers, EtcdMembers
from tests.support.consensus.leadership_suite import LeadershipSuite, OpenLeader, wait_for_proof
from tests.support.consensus.log_suite import LogSuite, OpenLog, fill, read
from tests.support.content import MIB
from tests.support.waiting import until


@pytest.fixture
async def members(shared_etcd: EtcdCluster, create: CreateMembers) -> EtcdMembers:
    """The voters `a`, `b` and `c`, of which `a` leads. Each uses a different member of etcd."""
    members = await create(shared_etcd)
    for name, endpoint in zip("abc", shared_etcd.endpoints, strict=True):
        await members.open(name, EtcdAccess((endpoint,)))
    assert await members.leader() == "a"
    return members


class TestLog(LogSuite):
    @pytest.fixture
    async def open_log(self, shared_etcd: EtcdCluster, create: CreateMembers) -> OpenLog:
        members = await create(shared_etcd, "a")
        return lambda: members.open("a")


class TestLeadership(LeadershipSuite):
    @pytest.fixture
    async def open_leader(self, shared_etcd: EtcdCluster, create: CreateMembers) -> OpenLeader:
        members = await create(shared_etcd, "a")
        return lambda: members.open("a")


async def test_all_members_append_and_read_the_same_entries_at_the_same_indexes(members: EtcdMembers) -> None:
    payloads = [f"{name} {number}".encode() for number in range(200) for name in "abc"] + [b"b" * 2 * MIB]
    indexes = await asyncio.gather(*(members[payload[:1].decode()].append(payload) for payload in payloads))
    expected = sorted(map(Entry, indexes, payloads, strict=True), key=lambda entry: entry.index)
    await members.open("c")  # It now reads from etcd, and not from its cache.
    assert [await read(log, 0, len(payloads)) == expected for log in members.logs.values()] == [True] * 3


async def test_append_cannot_overtake_an_earlier_one_of_its_member(
    members: EtcdMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = EtcdConnection.write
    first_is_sent = asyncio.Event()
    second_is_answered = asyncio.Event()

    async def delay_first(
        connection: EtcdConnection,
        conditions: Sequence[api.Compare],
        operations: Sequence[api.RequestOp],
        seconds: float = 5.0,
    ) -> bool:
        request = b"".join(operation.SerializeToString() for operation in operations)
        if b"first entry" in request:
            first_is_sent.set()
            await second_is_answered.wait()
        succeeded = await write(connection, conditions, operations, seconds)
        if b"second entry" in request:
            second_is_answered.set()
        return succeeded

    monkeypatch.setattr(EtcdConnection, "write", delay_first)
    first = asyncio.create_task(members["b"].append(b"first entry"))
    await first_is_sent.wait()
    second_index = await members["b"].append(b"second entry")
    assert await first < second_index
    assert await members["b"].read_index() == second_index


async def test_appends_share_one_write_after_a_batch_arrives_out_of_order(
    members: EtcdMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = EtcdConnection.write
    first_is_sent = asyncio.Event()
    first_may_arrive = asyncio.Event()
    answered: list[bytes] = []

    async def delay_first(
        connection: EtcdConnection,
        conditions: Sequence[api.Compare],
        operations: Sequence[api.RequestOp],
        seconds: float = 5.0,
    ) -> bool:
        request = b"".join(operation.SerializeToString() for operation in operations)
        if b"first entry" in request:
            first_is_sent.set()
            await first_may_arrive.wait()
        succeeded = await write(connection, conditions, operations, seconds)
        answered.append(request)
        return succeeded

    monkeypatch.setattr(EtcdConnection, "write", delay_first)
    monkeypatch.setattr(OverloadDetector, "is_overloaded", lambda *_: False)
    appends = [asyncio.create_task(members["b"].append(b"first entry"))]
    await first_is_sent.wait()
    appends.append(asyncio.create_task(members["b"].append(b"second entry")))
    await until(lambda: any(b"second entry" in request for request in answered))

    for _ in range(5):
        appends.append(asyncio.create_task(members["b"].append(b"later entry")))
        await members["b"].read_index()  # The writer has time to start a batch for each entry.
    first_may_arrive.set()

    indexes = await asyncio.gather(*appends)
    assert indexes == sorted(indexes)
    assert [request.count(b"later entry") for request in answered if b"later entry" in request] == [5]


async def test_read_index_covers_appends_acknowledged_by_other_members(members: EtcdMembers) -> None:
    for number in range(30):
        index = await members["abc"[number % 3]].append(b"%d" % number)
        assert await members["bca"[number % 3]].read_index() >= index


async def test_next_leader_has_a_higher_term_that_starts_after_all_confirmed_entries(members: EtcdMembers) -> None:
    index = await members["b"].append(b"entry")
    old = await wait_for_proof(members["a"], lambda proof: proof.commit >= index)
    await members.stop("a")
    new = await wait_for_proof(members[await members.leader()])
    assert new.term > old.term
    assert new.term_start_index > old.commit


async def test_leader_that_is_cut_off_gains_no_confirmation_after_it_was_replaced(members: EtcdMembers) -> None:
    is_cut = False
    old = await members.open("a", EtcdAccess(link_delay=lambda _: CUT if is_cut else 0.0))
    await old.move_leader("a")
    before = await wait_for_proof(old)
    is_cut = True
    await members["b"].move_leader("b")
    new = await wait_for_proof(members["b"])
    is_cut = False
    while old.status.leader != "b":
        assert old.leader_proof is None or old.leader_proof.confirmed_at < new.confirmed_at
        assert old.leader_proof is None or old.leader_proof.commit < new.term_start_index
        await asyncio.sleep(0.001)
    assert old.leader_proof is None
    assert new.term > before.term


async def test_leadership_can_be_moved_and_transferred(members: EtcdMembers) -> None:
    await members["b"].move_leader("c")
    assert await members.leader() == "c"
    assert not await members["a"].transfer_leadership()
    await until(lambda: members["c"].status.tolerated_failures == 2)
    assert await members["c"].transfer_leadership()
    await until(lambda: not members["c"].status.is_leader)
    assert await members.leader() != "c"


async def test_leader_that_reaches_etcd_but_no_member_is_replaced(members: EtcdMembers) -> None:
    members.network.transport("a").close()
    members["a"].links.connected.clear()
    await until(lambda: members["b"].status.leader in {"b", "c"})
    await until(lambda: not members["a"].status.quorum)
    assert "cannot reach" in members["a"].status.problem


async def test_membership_changes_need_no_other_member_and_only_one_of_two_succeeds(members: EtcdMembers) -> None:
    await members.stop("c")
    old = members.membership
    changes = {"a": old.with_member(Member("d", "id-d")), "b": old.without("c")}
    calls = (members[name].change_membership(change) for name, change in changes.items())
    results = dict(zip(changes, await asyncio.gather(*calls, return_exceptions=True), strict=True))
    ((winner, index),) = [(name, each) for name, each in results.items() if not isinstance(each, LogUnavailable)]
    assert isinstance(index, int)
    for log in members.logs.values():
        batch = await anext(log.entries(index - 1))  # `read` would skip a membership entry.
        assert batch[0] == Entry(index, changes[winner].encode(), is_membership=True)


async def test_removed_member_can_neither_write_nor_lead(members: EtcdMembers) -> None:
    with pytest.raises(MembershipRefused, match="a is the leader"):
        await members["b"].change_membership(members.membership.without("a"))
    with pytest.raises(MembershipRefused, match="already runs on etcd"):
        await members["b"].change_membership(replace(members.membership, version=2, etcd=None))
    await members["a"].change_membership(members.membership.without("c"))
    await until(lambda: not members["c"].status.quorum)
    with pytest.raises(LogUnavailable, match="removed from the cluster"):
        await members["c"].append(b"entry")
    with pytest.raises(LogUnavailable, match="removed from the cluster"):
        await members["c"].move_leader("c")


async def test_log_is_trimmed_only_as_far_as_a_majority_has_checkpoints(
    members: EtcdMembers, shared_etcd: EtcdCluster
) -> None:
    await members["a"].append(bytes(2 * MIB))
    indexes = await fill(members["a"], 50, 16)
    await members["a"].compact(indexes[-1])
    assert members["a"].status.first_index == 1
    await members["b"].read_index()
    await members["b"].compact(indexes[39])
    await until(lambda: members["c"].status.first_index == indexes[40])
    with pytest.raises(LogCompacted):
        await read(members["c"], 0, 1)
    names = shared_etcd.etcdctl("get", members.target.root, "--prefix", "--keys-only").split()
    assert not [name for name in names if "/chunks/" in name]
    assert len([name for name in names if "/log/" in name]) in {10, 11}


async def test_clusters_and_other_programs_can_share_etcd(shared_etcd: EtcdCluster, create: CreateMembers) -> None:
    logs = [await (await create(shared_etcd, "a", prefix)).open("a") for prefix in ("/team", "/team", "/team/2/")]
    for number in range(5):
        shared_etcd.etcdctl("put", "/team/other", str(number))
        for position, log in enumerate(logs):
            assert await log.append(b"%d" % position) == number + 2  # The first entry starts the term.
    await logs[0].compact(100)
    assert [entry.payload for entry in await read(logs[1], 0, 5)] == [b"1"] * 5
    assert shared_etcd.etcdctl("get", "/team/other", "--print-value-only") == "4\n"
