"""How a member serves a read for each lease status. The state is real, and the metadata server is a fake."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from consensus.errors import LogPartitioned, LogUnavailable
from consensus.leases import NEVER
from consensus.leases.read_rules import UNCONFIRMED_SECONDS
from consensus.leases.shared_status import SHARED_STATUS_BYTES, LeaseStatus, LeaseStatusReader, LeaseStatusWriter
from consensus.log.port import Entry
from consensus.model.names import Digest
from consensus.state.commands.base import Envelope
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import encode
from consensus.state.machine import StateMachine
from consensus.state.read import lookup_cache
from consensus.state.read.lookup_cache import LookupCache
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import clock
from consensus.system.hold import HOLD_SECONDS, start_hold
from node.errors import BlobUnknown, ConfirmationDelayed, StateUnconfirmed
from node.metadata import lease_reads as module
from node.metadata.lease_reads import LeaseReader, ReadMode, ReadOptions, ReadTrace, read_options
from tests.support.consensus.commands import REPOSITORY, record
from tests.support.content import numbered_digest
from tests.support.virtual_time import START_SECONDS, on_virtual_time

BOOT = bytes(16)
HOUR = 3600.0


class Node:
    """A real state, a shared lease status, and a fake metadata server that gets its read index from `sync`."""

    def __init__(self, directory: Path) -> None:
        self.state = StateMachine.open(directory / "state", "c" * 32)
        self.state.apply([Entry(1, encode(Envelope(0, 0, 0, 1, RegisterProposer("test"))))])
        self.state_reader = StateReader(directory / "state")
        memory = bytearray(SHARED_STATUS_BYTES)
        self.status_writer = LeaseStatusWriter(memory, BOOT)
        self.status: LeaseStatus | None = None
        self.syncs = 0
        self.sync: Callable[[], int] = lambda: self.state.applied
        self.status_reader = LeaseStatusReader(memory, BOOT)
        self.lease_reader = self.new_lease_reader()

    def new_lease_reader(self, stale_seconds: float = HOUR) -> LeaseReader[ReadTxn]:
        return LeaseReader(self.state_reader, self.status_reader.read, self._sync, stale_seconds=stale_seconds)

    async def _sync(self) -> int:
        self.syncs += 1
        return self.sync()

    def push(self, number: int) -> int:
        """Apply a blob record locally and return its index. The stable index does not change."""
        index = self.state.applied + 1
        self.state.apply([Entry(index, encode(Envelope(1, index, index - 1, 1, record(number))))])
        return index

    def set_status(self, **fields: object) -> None:
        """Update these fields of the lease status. Initially the lease lasts 10 s and all entries are stable."""
        now = clock.boottime()
        status = self.status or LeaseStatus(
            lease_until=now + 10,
            term=1,
            stable=self.state.applied,
            applied=self.state.applied,
            generation=self.state.generation,
            incarnation=1,
            last_confirmed_at=now - 5,
            last_confirmed_ms=1,
            confirmed_index=0,
            durable=self.state.applied,
            leader_contact_at=now,
            draining=False,
        )
        self.status = replace(status, **fields)  # type: ignore[arg-type]
        self.status_writer.write(self.status)

    def partition(self, **fields: object) -> None:
        self.set_status(**{"lease_until": 0.0, "leader_contact_at": clock.boottime() - 10} | fields)


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    """A node that has applied two entries and holds a lease. The clock is frozen at the start of virtual time."""
    monkeypatch.setattr(clock, "boottime", lambda: START_SECONDS)
    created = Node(tmp_path)
    created.push(1)
    created.set_status()
    yield created
    created.state_reader.close()
    created.state.close()


def blob_query(number: int, query_runs: list[int] | None = None) -> Callable[[ReadTxn], int]:
    """Return a query for the blob's mod index. Each run of the query appends `number` to the given list."""

    def query(txn: ReadTxn) -> int:
        if query_runs is not None:
            query_runs.append(number)
        digest = numbered_digest(number)
        found = txn.blob(REPOSITORY, digest)
        if found is None:
            raise BlobUnknown(REPOSITORY, digest)
        return found.mod_index

    return query


async def traced_read(
    reader: LeaseReader[ReadTxn], query: Callable[[ReadTxn], int], *, strict: bool = False
) -> ReadTrace:
    """Run one read to completion and return its trace."""
    request = ReadOptions(strict=strict)
    token = read_options.set(request)
    try:
        await reader.read(query)
    except BlobUnknown, StateUnconfirmed:
        pass
    finally:
        read_options.reset(token)
    (trace,) = request.traces  # Each read records exactly one trace, whatever its result.
    return trace


@on_virtual_time
async def test_lease_read_of_stable_data_needs_no_read_index(node: Node) -> None:
    assert await node.lease_reader.read(blob_query(1)) == 2
    assert await traced_read(node.lease_reader, blob_query(1)) == ReadTrace(ReadMode.LEASE)
    with pytest.raises(BlobUnknown):
        await node.lease_reader.read(blob_query(2))
    assert node.syncs == 0


@on_virtual_time
async def test_lease_read_waits_for_stability_and_queries_once(node: Node) -> None:
    index = node.push(2)
    query_runs: list[int] = []
    reading = asyncio.create_task(traced_read(node.lease_reader, blob_query(2, query_runs)))
    await asyncio.sleep(0.05)
    assert not reading.done()
    node.push(3)  # Later writes do not extend the wait.
    node.set_status(stable=index)
    trace = await reading
    assert trace.mode is ReadMode.LEASE
    assert 0.04 < trace.stable_wait_seconds < 1.0
    assert (query_runs, node.syncs) == ([2], 0)


@on_virtual_time
async def test_not_found_result_waits_for_its_tombstone_to_be_stable(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "READ_TIMEOUT_SECONDS", 0.1)

    def missing(txn: ReadTxn) -> int:
        txn.mod_index = 6  # A tombstone at index 6.
        raise BlobUnknown(REPOSITORY, numbered_digest(9))

    with pytest.raises(StateUnconfirmed, match="waiting for all regions to apply"):
        await node.lease_reader.read(missing)
    node.set_status(stable=6)
    with pytest.raises(BlobUnknown):
        await node.lease_reader.read(missing)


@on_virtual_time
async def test_lease_that_expires_during_the_query_is_not_used(node: Node) -> None:
    def expire_lease(txn: ReadTxn) -> int:
        node.set_status(lease_until=clock.boottime() - 0.001)
        return blob_query(1)(txn)

    assert (await traced_read(node.lease_reader, expire_lease)).mode is ReadMode.READ_INDEX
    assert node.syncs == 1


@on_virtual_time
async def test_lease_granted_during_the_query_is_not_used(node: Node) -> None:
    node.set_status(lease_until=0.0)

    def grant_lease(txn: ReadTxn) -> int:
        node.set_status(lease_until=clock.boottime() + 10)
        return blob_query(1)(txn)

    assert (await traced_read(node.lease_reader, grant_lease)).mode is ReadMode.READ_INDEX


@pytest.mark.parametrize("fields", [{"generation": 7}, {"applied": 99}, {"lease_until": 0.0}], ids=str)
@on_virtual_time
async def test_read_index_is_used_unless_the_lease_covers_the_transaction(
    node: Node, fields: dict[str, object]
) -> None:
    node.set_status(**fields)
    assert (await traced_read(node.lease_reader, blob_query(1))).mode is ReadMode.READ_INDEX
    assert node.syncs == 1


@on_virtual_time
async def test_metadata_server_restart_during_the_query_invalidates_the_lease(node: Node) -> None:
    def restart_server(txn: ReadTxn) -> int:
        node.set_status(incarnation=2)
        return blob_query(1)(txn)

    assert (await traced_read(node.lease_reader, restart_server)).mode is ReadMode.READ_INDEX


@on_virtual_time
async def test_reads_without_a_lease_share_a_read_index_and_wait_for_stability(node: Node) -> None:
    node.set_status(lease_until=0.0)
    index = node.push(2)
    reads = [asyncio.create_task(traced_read(node.lease_reader, blob_query(2))) for _ in range(20)]
    await asyncio.sleep(0.05)
    assert not any(read.done() for read in reads)
    node.set_status(stable=index)
    assert {trace.mode for trace in await asyncio.gather(*reads)} == {ReadMode.READ_INDEX}
    assert node.syncs <= 2


@on_virtual_time
async def test_read_index_is_retried_during_an_election(node: Node) -> None:
    node.set_status(lease_until=0.0)

    def sync() -> int:
        if node.syncs < 4:
            raise LogUnavailable("no leader is known")
        return node.state.applied

    node.sync = sync
    assert (await traced_read(node.lease_reader, blob_query(1))).mode is ReadMode.READ_INDEX


def no_leader() -> int:
    raise LogUnavailable("no leader is known")


@on_virtual_time
async def test_partitioned_node_serves_a_stale_read_with_its_age(node: Node) -> None:
    node.sync = no_leader
    node.partition()
    trace = await traced_read(node.lease_reader, blob_query(1))
    assert (trace.mode, trace.index) == (ReadMode.STALE, 2)
    assert 5.0 <= trace.age_seconds < 6.0
    with pytest.raises(StateUnconfirmed):  # Outside a request, the age cannot be reported.
        await node.lease_reader.read(blob_query(1))
    read_options.set(ReadOptions())
    with pytest.raises(StateUnconfirmed, match="may exist in another"):  # It may have been pushed since.
        await node.lease_reader.read(blob_query(2))


@on_virtual_time
async def test_stale_read_waits_until_the_node_counts_as_partitioned(node: Node) -> None:
    node.sync = no_leader
    node.set_status(lease_until=0.0, leader_contact_at=clock.boottime() - 1.8)
    started_at = clock.boottime()
    assert (await traced_read(node.lease_reader, blob_query(1))).mode is ReadMode.STALE
    assert 0.15 < clock.boottime() - started_at < 1.0


@on_virtual_time
async def test_strict_read_has_a_shorter_timeout_than_a_write(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "STRICT_READ_TIMEOUT_SECONDS", 0.2)
    node.push(2)
    started_at = clock.boottime()
    assert (await traced_read(node.lease_reader, blob_query(2), strict=True)).mode is ReadMode.REFUSED
    assert clock.boottime() - started_at < 1.0
    read_options.set(ReadOptions(writes=True))  # A read for a write may wait as long as the write itself.
    reading = asyncio.create_task(node.lease_reader.read(blob_query(2)))
    await asyncio.sleep(0.5)
    assert not reading.done()
    node.set_status(stable=3)
    assert await reading == 3
    node.push(3)
    node.set_status(lease_until=clock.boottime() + 0.1, leader_contact_at=clock.boottime() - 3)
    assert (await traced_read(node.lease_reader, blob_query(3), strict=True)).mode is ReadMode.REFUSED
    assert node.syncs == 0, "a read that already timed out must not request a read index"


@on_virtual_time
async def test_waiting_read_becomes_stale_when_the_node_is_partitioned(node: Node) -> None:
    node.sync = no_leader
    node.push(2)
    reading = asyncio.create_task(traced_read(node.lease_reader, blob_query(2)))
    await asyncio.sleep(0.05)
    node.partition(durable=3)
    trace = await reading
    assert (trace.mode, trace.index) == (ReadMode.STALE, 3)


@on_virtual_time
async def test_strict_read_on_a_partitioned_node_is_rejected_immediately(node: Node) -> None:
    node.sync = no_leader
    node.partition()
    started_at = clock.boottime()
    assert (await traced_read(node.lease_reader, blob_query(1), strict=True)).mode is ReadMode.REFUSED
    assert clock.boottime() - started_at < 0.5


@pytest.mark.parametrize("options", [ReadOptions(writes=True), ReadOptions(strict=True)], ids=["write", "strict"])
@on_virtual_time
async def test_read_that_rejects_stale_data_waits_for_an_election(node: Node, options: ReadOptions) -> None:
    node.sync = no_leader
    node.set_status(lease_until=0.0, leader_contact_at=clock.boottime() - 3.0)
    read_options.set(options)
    reading = asyncio.create_task(node.lease_reader.read(blob_query(1)))
    await asyncio.sleep(0.1)
    node.sync = lambda: 2  # A leader has been elected.
    assert await reading == 2
    assert [each.mode for each in options.traces] == [ReadMode.READ_INDEX]


@on_virtual_time
async def test_clients_write_is_held_through_a_long_election(node: Node) -> None:
    node.sync = no_leader
    node.set_status(lease_until=0.0)
    read_options.set(ReadOptions(writes=True))
    start_hold()
    reading = asyncio.create_task(node.lease_reader.read(blob_query(1)))
    await asyncio.sleep(12)
    node.sync = lambda: 2
    node.set_status(leader_contact_at=clock.boottime())
    assert await reading == 2


@on_virtual_time
async def test_write_that_a_busy_leader_does_not_confirm_is_told_to_retry_after_its_hold(node: Node) -> None:
    def slow_leader() -> int:
        node.set_status(leader_contact_at=clock.boottime())
        raise LogUnavailable("the read index was not applied in time")

    node.sync = slow_leader
    node.set_status(lease_until=0.0)
    read_options.set(ReadOptions(writes=True))
    start_hold()
    with pytest.raises(ConfirmationDelayed):
        await node.lease_reader.read(blob_query(1))
    assert clock.boottime() - START_SECONDS == pytest.approx(HOLD_SECONDS, abs=0.1)


@pytest.mark.parametrize(("seconds", "reason"), [(3.0, "but etcd is unavailable"), (6.0, "this region has no quorum")])
@on_virtual_time
async def test_write_gets_the_reason_of_the_log_while_a_leader_is_expected(
    node: Node, seconds: float, reason: str
) -> None:
    def no_quorum() -> int:
        raise LogPartitioned("no quorum: etcd is unavailable")

    node.sync = no_quorum
    node.set_status(lease_until=0.0, leader_contact_at=clock.boottime() - seconds)
    read_options.set(ReadOptions(writes=True))
    with pytest.raises(StateUnconfirmed, match=reason):
        await node.lease_reader.read(blob_query(1))


@on_virtual_time
async def test_read_for_a_write_fails_fast_without_a_quorum(node: Node) -> None:
    def no_quorum() -> int:
        raise LogPartitioned("no quorum")

    node.sync = no_quorum
    node.set_status(lease_until=0.0)  # The last contact with the leader was recent.
    started_at = clock.boottime()
    read_options.set(ReadOptions(writes=True))
    with pytest.raises(StateUnconfirmed, match="majority"):
        await node.lease_reader.read(blob_query(1))
    assert clock.boottime() - started_at < 0.5
    read_options.set(ReadOptions(strict=True))
    reading = asyncio.create_task(node.lease_reader.read(blob_query(1)))
    await asyncio.sleep(0.3)
    node.sync = lambda: 2  # The quorum is back.
    assert await reading == 2
    read_options.set(ReadOptions(writes=True))
    assert await node.lease_reader.read(blob_query(1)) == 2, "an earlier loss of quorum must not affect later reads"


@pytest.mark.parametrize(("stale_seconds", "reason"), [(0.0, "reachable recently$"), (4.0, "max_staleness_seconds")])
@on_virtual_time
async def test_data_older_than_the_staleness_limit_is_rejected(node: Node, stale_seconds: float, reason: str) -> None:
    node.sync = no_leader
    node.partition()
    read_options.set(ReadOptions())
    with pytest.raises(StateUnconfirmed, match=reason):
        await node.new_lease_reader(stale_seconds).read(blob_query(1))


@pytest.mark.parametrize(
    "fields", [{"last_confirmed_at": NEVER}, {"confirmed_index": 5}, {"durable": 0}, {"generation": 3}], ids=str
)
@on_virtual_time
async def test_data_of_unknown_age_is_rejected(
    node: Node, fields: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "DURABLE_WAIT_SECONDS", 0.2)
    node.sync = no_leader
    node.partition(**fields)
    read_options.set(ReadOptions())
    with pytest.raises(StateUnconfirmed, match="the age of the local data is unknown"):
        await node.lease_reader.read(blob_query(1))


@on_virtual_time
async def test_stale_fallback_runs_the_query_again(node: Node) -> None:
    node.sync = no_leader
    node.push(2)
    reading = asyncio.create_task(traced_read(node.lease_reader, blob_query(2)))
    await asyncio.sleep(0.05)
    node.push(3)
    # The first result is older than the confirmed index, so it cannot be served.
    node.partition(applied=4, confirmed_index=4, durable=4)
    trace = await reading
    assert (trace.mode, trace.index) == (ReadMode.STALE, 4)


@on_virtual_time
async def test_stale_read_waits_until_the_data_is_durable(node: Node) -> None:
    node.sync = no_leader
    node.partition(durable=0)
    reading = asyncio.create_task(traced_read(node.lease_reader, blob_query(1)))
    await asyncio.sleep(0.05)
    assert not reading.done()
    node.partition(durable=2)
    assert (await reading).mode is ReadMode.STALE


@pytest.mark.parametrize(("leader_stays", "mode"), [(False, ReadMode.STALE), (True, ReadMode.READ_INDEX)])
@on_virtual_time
async def test_leader_may_return_while_a_stale_read_waits(node: Node, leader_stays: bool, mode: ReadMode) -> None:
    node.sync = no_leader
    node.partition(durable=0)
    reading = asyncio.create_task(traced_read(node.lease_reader, blob_query(1)))
    await asyncio.sleep(0.1)
    node.push(2)  # The leader sends an entry, which is not durable yet either.
    node.sync = (lambda: node.state.applied) if leader_stays else no_leader
    node.set_status(leader_contact_at=clock.boottime())
    await asyncio.sleep(0.1)
    node.set_status(durable=node.state.applied, leader_contact_at=clock.boottime() - (0 if leader_stays else 10))
    assert (await reading).mode is mode


@on_virtual_time
async def test_read_waits_for_a_starting_metadata_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "READ_TIMEOUT_SECONDS", 0.5)
    node = Node(tmp_path)
    node.push(1)
    node.sync = no_leader
    started_at = clock.boottime()
    assert (await traced_read(node.lease_reader, blob_query(1))).mode is ReadMode.REFUSED
    assert 0.4 < clock.boottime() - started_at < 1.5
    monkeypatch.setattr(module, "READ_TIMEOUT_SECONDS", 5.0)
    node.sync = lambda: 2
    reading = asyncio.create_task(traced_read(node.lease_reader, blob_query(1)))
    await asyncio.sleep(0.05)
    node.set_status(lease_until=0.0)
    assert (await reading).mode is ReadMode.READ_INDEX
    node.state_reader.close()
    node.state.close()


class FakeStoredState:
    """A saved confirmation from ten seconds before the test, and a disk that records its syncs."""

    def __init__(self) -> None:
        self.saved = (START_SECONDS - 10, 2)
        self.can_sync = True
        self.durable = 0
        self.alarm = ""

    def last_confirmed(self) -> tuple[float, int]:
        return self.saved

    async def make_durable(self, index: int) -> bool:
        if self.can_sync:
            self.durable = index
        return self.can_sync


def fail_metadata_server(node: Node, fault: str) -> FakeStoredState:
    """Give the node a new gateway, and a metadata server that has never made the state durable and confirms nothing."""
    stored = FakeStoredState()

    def lease_status() -> LeaseStatus | None:
        assert node.status
        contact_at = START_SECONDS if fault == "hung" else clock.boottime()
        return None if fault == "dead" else replace(node.status, leader_contact_at=contact_at)

    node.sync = no_leader
    node.set_status(lease_until=0.0, last_confirmed_at=START_SECONDS - 10, confirmed_index=2, durable=0)
    node.lease_reader = LeaseReader(
        node.state_reader,
        lease_status,
        node._sync,
        stale_seconds=HOUR,
        halted=lambda: stored.alarm,
        stored_state=stored,
    )
    return stored


@pytest.mark.parametrize("fault", ["dead", "hung", "unable to append"])
@on_virtual_time
async def test_failed_metadata_server_leads_to_stale_reads_that_wait_only_once(node: Node, fault: str) -> None:
    stored = fail_metadata_server(node, fault)
    trace = await traced_read(node.lease_reader, blob_query(1))
    assert (trace.mode, trace.index, stored.durable) == (ReadMode.STALE, 2, 2)
    assert clock.boottime() - START_SECONDS < UNCONFIRMED_SECONDS + 0.1

    await asyncio.sleep(20)
    started_at = clock.boottime()
    trace = await traced_read(node.lease_reader, blob_query(1))
    assert (trace.mode, trace.age_seconds) == (ReadMode.STALE, started_at - stored.saved[0])
    assert (await traced_read(node.lease_reader, blob_query(2))).mode is ReadMode.REFUSED
    assert clock.boottime() == started_at
    assert (await traced_read(node.lease_reader, blob_query(1), strict=True)).mode is ReadMode.REFUSED


@on_virtual_time
async def test_member_that_regains_contact_gets_time_to_confirm_its_state(node: Node) -> None:
    reader = LeaseReader(
        node.state_reader, node.status_reader.read, node._sync, stale_seconds=HOUR, stored_state=FakeStoredState()
    )
    await asyncio.sleep(100)
    node.sync = no_leader
    node.partition()
    assert (await traced_read(reader, blob_query(1))).mode is ReadMode.STALE

    node.set_status(leader_contact_at=clock.boottime())
    reading = asyncio.create_task(traced_read(reader, blob_query(1)))
    await asyncio.sleep(1)
    node.sync = lambda: 2
    assert (await reading).mode is ReadMode.READ_INDEX


@on_virtual_time
async def test_quick_restart_of_the_metadata_server_causes_no_stale_read(node: Node) -> None:
    stored = FakeStoredState()
    reader = LeaseReader(
        node.state_reader, node.status_reader.read, node._sync, stale_seconds=HOUR, stored_state=stored
    )
    await asyncio.sleep(100)
    stored.saved = (clock.boottime() - 1.5, 2)
    node.status_writer._clear()
    node.sync = no_leader
    reading = asyncio.create_task(traced_read(reader, blob_query(1)))

    await asyncio.sleep(4)
    node.sync = lambda: 2
    node.set_status(lease_until=0.0, leader_contact_at=clock.boottime(), last_confirmed_at=stored.saved[0])
    assert (await reading).mode is ReadMode.READ_INDEX


@pytest.mark.parametrize(
    ("fault", "changes", "reason"),
    [
        ("dead", {"saved": (NEVER, 0)}, "age of the local data is unknown"),
        ("dead", {"saved": (START_SECONDS, 3)}, "age of the local data is unknown"),  # A power failure lost entry 3.
        ("dead", {"saved": (START_SECONDS - HOUR, 2)}, "max_staleness_seconds"),
        ("dead", {"can_sync": False}, "age of the local data is unknown"),
        ("dead", {"alarm": "halted"}, "halted"),
        ("hung", {"alarm": "halted"}, "halted"),
    ],
)
@on_virtual_time
async def test_failed_metadata_server_does_not_relax_the_rules_for_stale_reads(
    node: Node, fault: str, changes: dict[str, object], reason: str
) -> None:
    stored = fail_metadata_server(node, fault)
    vars(stored).update(changes)
    read_options.set(ReadOptions())
    with pytest.raises(StateUnconfirmed, match=reason):
        await node.lease_reader.read(blob_query(1))


@on_virtual_time
async def test_cancelled_read_does_not_block_other_reads(node: Node) -> None:
    index = node.push(2)
    reads = [asyncio.create_task(traced_read(node.lease_reader, blob_query(2))) for _ in range(3)]
    await asyncio.sleep(0.02)
    reads[0].cancel()
    node.set_status(stable=index)
    found = await asyncio.gather(*reads, return_exceptions=True)
    assert isinstance(found[0], asyncio.CancelledError)
    assert [each.mode for each in found[1:] if isinstance(each, ReadTrace)] == [ReadMode.LEASE] * 2


@on_virtual_time
async def test_unexpected_query_error_propagates_immediately(node: Node) -> None:
    def fail(_: ReadTxn) -> Digest:
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await node.lease_reader.read(fail)
    assert await node.lease_reader.read(blob_query(1)) == 2, "the failed query left its transaction open"


@pytest.mark.parametrize("fields", [{"lease_until": 0.0}, {"stable": 1}, {"applied": 3}, {"generation": 99}], ids=str)
def test_cached_lookup_is_checked_against_the_lease_each_time(node: Node, fields: dict[str, object]) -> None:
    find = partial(LookupCache(node.state_reader, ReadTxn.blob).find, REPOSITORY, numbered_digest(1))
    assert node.lease_reader.try_fast_read(find)
    node.set_status(**fields)
    assert node.lease_reader.try_fast_read(find) is None


def test_cached_lookup_sees_new_commits_but_serves_them_once_stable(node: Node) -> None:
    find = partial(LookupCache(node.state_reader, ReadTxn.blob).find, REPOSITORY, numbered_digest(2))
    assert find().value is None
    index = node.push(2)
    assert (find().applied, find().mod_index) == (index, index)
    assert node.lease_reader.try_fast_read(find) is None
    node.set_status(stable=index)
    assert node.lease_reader.try_fast_read(find)


def test_lookup_cache_is_bounded(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookup_cache, "MAX_ENTRIES", 3)
    find = partial(LookupCache(node.state_reader, ReadTxn.blob).find, REPOSITORY)
    first = find(numbered_digest(1))
    for number in range(lookup_cache.MAX_ENTRIES):
        assert find(numbered_digest(1)) is first
        node.push(2 + number)
        find(numbered_digest(2 + number))
    assert find(numbered_digest(1)) is not first
