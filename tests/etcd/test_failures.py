"""The log on an etcd that fails, is compacted, is full, is replaced or requires credentials."""

from __future__ import annotations

import asyncio
import json
import shutil
import socket
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import grpc
import pytest

from chaos.harness.etcd import EtcdCluster
from consensus.errors import LogFull, LogUnavailable
from consensus.etcd import election, follower
from consensus.etcd.client import EtcdAccess, EtcdConnection, put
from consensus.etcd.engine import EtcdLog
from consensus.log.port import Entry
from consensus.system.tasks import run_all
from consensus.transport.faults import CUT
from tests.support.certificates import make_certificate
from tests.support.consensus.etcd import CreateMembers, running_etcd
from tests.support.consensus.log_suite import fill, read
from tests.support.content import MIB
from tests.support.raft.engines import until_usable
from tests.support.waiting import until


def compact(etcd: EtcdCluster) -> None:
    revision = json.loads(etcd.etcdctl("get", "x", "--write-out=json"))["header"]["revision"]
    etcd.etcdctl("compact", str(revision), "--physical")


async def assert_refused(log: EtcdLog, reason: str) -> None:
    await until(lambda: reason in log.status.problem)
    with pytest.raises(LogUnavailable):
        await log.append(b"refused")
    with pytest.raises(LogUnavailable):
        await log.read_index()


async def append_when_possible(log: EtcdLog, payload: bytes) -> int:
    indexes: list[int] = []

    async def has_appended() -> bool:
        with suppress(LogUnavailable):
            indexes.append(await log.append(payload))
        return bool(indexes)

    await until(has_appended)
    return indexes[0]


@pytest.mark.parametrize("fault", ["kill", "pause"])
async def test_log_continues_on_another_endpoint(tmp_path: Path, create: CreateMembers, fault: str) -> None:
    with running_etcd(tmp_path) as etcd:
        leader = etcd.leader()
        endpoints = (*etcd.endpoints[leader:], *etcd.endpoints[:leader])
        log = await (await create(EtcdAccess(endpoints), "a")).open("a")
        first = await log.append(b"before")
        getattr(etcd, fault)(leader)
        second = await append_when_possible(log, b"after")
        assert await read(log, first - 1, 1) + await read(log, second - 1, 1) == [
            Entry(first, b"before"),
            Entry(second, b"after"),
        ]


async def test_lost_requests_cost_neither_the_connection_nor_the_leadership(
    shared_etcd: EtcdCluster, create: CreateMembers
) -> None:
    delays: list[float] = []
    members = await create(shared_etcd, "a")
    log = await members.open("a", EtcdAccess(link_delay=lambda _: delays.pop() if delays else 0.0))
    connection, term = log._follower.connection, log.status.term
    for _ in range(3):
        delays.append(60.0)  # The next request never arrives, as when etcd's leader changes.
        await log.read_index()
    assert (log._follower.connection, log.status.term) == (connection, term)


async def test_lost_write_fails_as_soon_as_etcd_has_a_new_leader(shared_etcd: EtcdCluster) -> None:
    delays: list[float] = []
    leader = shared_etcd.leader()
    access = EtcdAccess(link_delay=lambda _: delays.pop() if delays else 0.0)
    connection = EtcdConnection(access, shared_etcd.endpoints[leader])
    await connection.open()
    try:
        assert await connection.write([], [put(b"key")])
        delays.append(3600.0)  # The next request never arrives.
        lost_write = asyncio.create_task(connection.write([], [put(b"key")]))
        await until(lambda: not delays)
        assert await connection.write([], [put(b"key")])
        assert not lost_write.done()

        members = json.loads(shared_etcd.etcdctl("member", "list", "--write-out=json"))["members"]
        successor = next(member for member in members if member["name"] != shared_etcd.members[leader].name)
        shared_etcd.etcdctl("move-leader", f"{successor['ID']:x}", f"--endpoints={connection.endpoint}")
        assert await connection.write([], [put(b"key")])
        with pytest.raises(LogUnavailable, match="changed its leader"):
            await lost_write
    finally:
        await connection.close()


async def test_member_that_reconnects_leaves_the_leader_in_place(
    shared_etcd: EtcdCluster, create: CreateMembers
) -> None:
    members, is_cut = await create(shared_etcd, "ab"), False
    term = (await members.open("a")).status.term
    other = await members.open("b", EtcdAccess(link_delay=lambda _: CUT if is_cut else 0.3))
    is_cut = True
    await until(lambda: not other.status.quorum)
    is_cut = False
    await until(lambda: not other.status.problem)
    assert other.status.leader == "a"
    await other.append(b"entry")
    assert other.status.term == term


async def test_member_that_reconnects_replaces_an_unreachable_leader_before_its_key_expires(
    shared_etcd: EtcdCluster, create: CreateMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(election, "TTL_SECONDS", 600)  # As if etcd had extended the lease.
    members, is_cut = await create(shared_etcd, "abc"), False
    await members.open("a")
    other = await members.open("b", EtcdAccess(link_delay=lambda _: CUT if is_cut else 0.0))
    await members.open("c")
    members["c"].election.can_lead = False
    # The leader's key must keep its full reach. Otherwise any voter would replace it for reaching fewer members.
    await until(lambda: other.election._view.leader_reach == 3)
    is_cut = True
    members["a"].election.can_lead = False
    await until(lambda: not members["a"].election.is_leader)
    members.network.transport("a").close()
    await until(lambda: not other.status.quorum)
    is_cut = False
    await until(lambda: other.status.is_leader)


async def test_endpoints_that_hang_do_not_delay_the_others(shared_etcd: EtcdCluster, create: CreateMembers) -> None:
    members = await create(shared_etcd, "a")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hanging = [f"http://127.0.0.1:{silent.getsockname()[1]}"] * 3
        log = members.start("a", EtcdAccess((*hanging, shared_etcd.endpoints[1])))
        async with asyncio.timeout(5):  # One after another, they would take more than 6 s.
            await until(lambda: not log.status.problem)


async def test_member_returns_to_its_first_endpoint(
    shared_etcd: EtcdCluster, create: CreateMembers, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def endpoints_used() -> list[str]:
        return [vars(each)["endpoint"] for each in caplog.records if each.msg == "etcd_connected"]

    monkeypatch.setattr(follower, "FIRST_ENDPOINT_SECONDS", 0.2)
    caplog.set_level("INFO")
    members = await create(shared_etcd, "a")
    shared_etcd.kill(0)
    log = await members.open("a")
    shared_etcd.start(0)
    await until(lambda: endpoints_used()[-1] == shared_etcd.endpoints[0])
    await append_when_possible(log, b"entry")


async def test_return_to_the_first_endpoint_fails_no_request(
    shared_etcd: EtcdCluster, create: CreateMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_connection = EtcdConnection.open
    first_endpoint = shared_etcd.endpoints[0]
    is_back = False

    async def refuse_first_endpoint(connection: EtcdConnection, seconds: float = 5.0) -> None:
        if connection.endpoint == first_endpoint and not is_back:
            raise LogUnavailable("the endpoint is down")
        await open_connection(connection, seconds)

    members = await create(shared_etcd, "a")
    monkeypatch.setattr(follower, "FIRST_ENDPOINT_SECONDS", 0.2)
    monkeypatch.setattr(EtcdConnection, "open", refuse_first_endpoint)
    log = await members.open("a")
    indexes = [await log.append(b"entry")]

    async def write_and_read() -> None:
        while log._follower.connection.endpoint != first_endpoint:
            index = await log.append(b"entry")
            assert await log.read_index() >= index
            indexes.append(index)
        indexes.append(await log.append(b"entry"))

    is_back = True
    await run_all(write_and_read() for _ in range(8))
    assert await read(log, indexes[0] - 1, len(indexes)) == [Entry(index, b"entry") for index in sorted(indexes)]


async def test_log_can_be_closed_while_its_connection_fails(tmp_path: Path, create: CreateMembers) -> None:
    with running_etcd(tmp_path, 1) as etcd:
        logs = [await (await create(etcd, "a")).open("a") for _ in range(10)]
    async with asyncio.timeout(10):
        await asyncio.gather(*(log.close() for log in logs))


async def test_member_whose_revision_was_compacted_misses_no_entry(tmp_path: Path, create: CreateMembers) -> None:
    with running_etcd(tmp_path, 1) as etcd:
        members, is_cut = await create(etcd, "ab"), False
        writer = await members.open("a")
        lagging = await members.open("b", EtcdAccess(link_delay=lambda _: CUT if is_cut else 0.0))
        is_cut = True
        await until(lambda: lagging.status.problem)
        indexes = await fill(writer, 20, 16)
        compact(etcd)
        is_cut = False
        assert await read(lagging, 0, 20) == await read(writer, 0, 20)
        assert await append_when_possible(lagging, b"next") > indexes[-1]


async def test_backlog_is_fetched_in_batches_and_not_through_the_watch(
    shared_etcd: EtcdCluster, create: CreateMembers
) -> None:
    """etcd would send the backlog of a watch in one reply, which a slow link does not deliver before the timeout."""
    members, is_cut = await create(shared_etcd, "ab"), False
    writer = await members.open("a")
    lagging = await members.open("b", EtcdAccess(link_delay=lambda _: CUT if is_cut else 0.0))
    is_cut = True
    await until(lambda: lagging.status.problem)
    indexes = await fill(writer, 30, 100_000)
    is_cut = False
    await until(lambda: lagging.status.commit >= indexes[-1])
    assert not lagging.view.tail.batch(indexes[0])
    assert await read(lagging, 0, 30) == await read(writer, 0, 30)


async def test_leader_that_died_just_before_a_compaction_is_replaced(tmp_path: Path, create: CreateMembers) -> None:
    with running_etcd(tmp_path, 1) as etcd:
        members, is_cut = await create(etcd, "ab"), False
        leader = await members.open("a")
        other = await members.open("b", EtcdAccess(link_delay=lambda _: CUT if is_cut else 0.0))
        await until(lambda: other.view.leader_reach == 2)
        await leader.append(b"entry")
        await other.read_index()
        is_cut = True
        await until(lambda: other.status.problem)
        await members.stop("a")
        await until(lambda: not etcd.etcdctl("get", f"{members.target.root}leader"))
        compact(etcd)
        is_cut = False
        await until(lambda: other.leader_proof)


async def test_trim_that_a_full_etcd_refused_is_repeated(tmp_path: Path, create: CreateMembers) -> None:
    with running_etcd(tmp_path, 1, flags=[f"--quota-backend-bytes={4 * MIB}"]) as etcd:
        log = await (await create(etcd, "a")).open("a")
        with pytest.raises(LogFull):
            await fill(log, 1000, 100_000)
        assert "space quota" in log.status.problem
        await log.compact(log.status.commit)
        assert log.status.first_index == 1
        etcd.kill(0)
        etcd.flags = []
        etcd.start(0)
        etcd.leader()
        etcd.etcdctl("alarm", "disarm")
        await until(lambda: log.status.first_index > 1)
        await append_when_possible(log, b"next")
        assert not log.status.problem


async def test_full_etcd_refuses_writes_keeps_entries_and_recovers(tmp_path: Path, create: CreateMembers) -> None:
    with running_etcd(tmp_path, 1, flags=[f"--quota-backend-bytes={4 * MIB}"]) as etcd:
        members = await create(etcd, "a")
        log = await members.open("a")
        etcd.etcdctl("put", "/other", "x")
        acknowledged: list[Entry] = []

        async def append_without_end() -> None:
            while True:
                payload = len(acknowledged).to_bytes(4, "big") * 25_000
                acknowledged.append(Entry(await log.append(payload), payload))

        with pytest.raises(LogFull, match="etcdctl alarm disarm"):
            await append_without_end()
        assert await log.read_index() == acknowledged[-1].index  # The write that was refused is not in the log.

        await members.stop("a")
        log = members.start("a")
        assert await read(log, 0, len(acknowledged)) == acknowledged
        etcd.kill(0)
        etcd.flags = []
        etcd.start(0)
        etcd.leader()
        etcd.etcdctl("alarm", "disarm")
        await until(lambda: log.leader_proof)
        assert await log.append(b"next") > acknowledged[-1].index


async def test_different_etcd_is_refused_until_the_right_one_returns(tmp_path: Path, create: CreateMembers) -> None:
    with running_etcd(tmp_path, 1) as etcd:
        members, data = await create(etcd, "ab"), etcd.members[0].directory / "data"
        log = await members.open("a")
        index = await log.append(b"kept")
        etcd.kill(0)
        data.rename(tmp_path / "original")
        etcd.start(0)
        await assert_refused(log, "does not have this cluster's log")
        await assert_refused(members.start("b"), "does not have this cluster's log")  # It has not seen any entry.
        assert not etcd.etcdctl("get", "", "--prefix").strip()

        etcd.kill(0)
        shutil.rmtree(data)
        (tmp_path / "original").rename(data)
        etcd.start(0)
        assert await append_when_possible(log, b"next") > index
        assert await read(members["b"], 0, 1) == [Entry(index, b"kept")]


@pytest.mark.parametrize("is_trimmed", [False, True])
@pytest.mark.e2e
async def test_restored_etcd_is_refused_by_all_members(tmp_path: Path, create: CreateMembers, is_trimmed: bool) -> None:
    with running_etcd(tmp_path, 1) as etcd:
        members, data = await create(etcd, "ab"), etcd.members[0].directory / "data"
        log = await members.open("a")
        await members.open("b")
        await members.stop("b")
        etcd.kill(0)
        shutil.copytree(data, tmp_path / "backup")
        etcd.start(0)
        await append_when_possible(log, b"not in the backup")
        await fill(log, 5, 16)
        await members.stop("a")
        etcd.kill(0)
        shutil.rmtree(data)
        (tmp_path / "backup").rename(data)
        etcd.start(0)
        etcd.leader()
        for _ in range(15):  # Another program makes etcd pass the revision that `a` has seen.
            etcd.etcdctl("put", "/other", "x")
        behind = await members.open("b")  # It cannot notice the loss.
        indexes = await fill(behind, 10, 16)
        if is_trimmed:
            etcd.etcdctl("put", f"{members.target.root}checkpoints/id-a", str(indexes[0]))
            await behind.compact(indexes[0])
            assert behind.status.first_index > 1
        await assert_refused(members.start("a"), "restored from a backup")
        await assert_refused(behind, "restored from a backup")


async def test_deleted_and_damaged_keys_stop_the_log(tmp_path: Path, create: CreateMembers) -> None:
    with running_etcd(tmp_path, 1) as etcd:
        damaged, deleted, invalid, touched = logs = [await create(etcd, names) for names in ("a", "a", "a", "ab")]
        for members in logs:
            await fill(await members.open("a"), 3, 16)
        await damaged.stop("a")
        etcd.etcdctl("del", f"{damaged.target.root}log/{2:019}", "--prefix")
        await assert_refused(damaged.start("a"), "another program has changed its keys")
        etcd.etcdctl("del", deleted.target.root, "--prefix")
        await assert_refused(deleted["a"], "its data was deleted")
        etcd.etcdctl("put", f"{invalid.target.root}term", "{")
        await assert_refused(invalid["a"], "is invalid")
        etcd.etcdctl("put", f"{touched.target.root}checkpoints/id-b", "not a number")
        await touched["a"].compact(100)
        etcd.etcdctl("put", f"{touched.target.root}head", "x")
        await assert_refused(touched["a"], "another program has changed its keys")


async def test_server_that_is_not_etcd_is_reported(create: CreateMembers) -> None:
    async def reply(*_: object) -> bytes:
        return b"\xff\xff\xff"

    handlers = {"Txn": grpc.unary_unary_rpc_method_handler(reply)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("etcdserverpb.KV", handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        with pytest.raises(LogUnavailable, match="is not etcd"):
            await create(EtcdAccess((f"http://127.0.0.1:{port}",)))
    finally:
        await server.stop(None)


async def test_tls_and_a_user_who_may_use_only_the_prefix(tmp_path: Path, create: CreateMembers) -> None:
    server, client, other = ({"crt": tmp_path / f"{n}.crt", "key": tmp_path / f"{n}.key"} for n in "sco")
    for files in (server, client, other):
        make_certificate(files["crt"], files["key"])
    flags = [f"--cert-file={server['crt']}", f"--key-file={server['key']}", f"--trusted-ca-file={client['crt']}"]
    flags += ["--client-cert-auth", "--bcrypt-cost=4"]
    as_client = [f"--cacert={server['crt']}", f"--cert={client['crt']}", f"--key={client['key']}"]
    with running_etcd(tmp_path, 1, flags=flags, etcdctl_flags=as_client) as etcd:
        for command in (
            *("user add root:root", "role add root", "user grant-role root root", "user add app:secret"),
            *("role add app", "role grant-permission app readwrite /app/ --prefix", "user grant-role app app"),
            "auth enable",
        ):
            etcd.etcdctl(*command.split())
        password = tmp_path / "password"
        password.write_text("secret\n")
        paths = map(str, (server["crt"], client["crt"], client["key"]))
        access = EtcdAccess(tuple(etcd.endpoints), *paths, "app", str(password))  # type: ignore[arg-type, call-arg]
        members = await create(access, "ab", "/app")
        log = await members.open("a")
        await log.compact((await fill(log, 3, MIB))[-1])
        with pytest.raises(LogUnavailable, match="permission denied"):
            await create(access, "a", "/other")
        for wrong, reason in (
            (replace(access, ca=str(other["crt"])), "CERTIFICATE_VERIFY_FAILED"),
            (replace(access, certificate="", key=""), "is unavailable"),
            (replace(access, username="root"), "invalid user ID or password"),
            (replace(access, password_file=str(tmp_path / "missing")), "cannot read the etcd credentials"),
        ):
            await assert_refused(members.start("b", wrong), reason)
            await members.stop("b")

        etcd.etcdctl("--user=root:root", "user", "delete", "app")
        await assert_refused(log, "invalid user ID or password")
        etcd.etcdctl("--user=root:root", "user", "add", "app:changed")
        etcd.etcdctl("--user=root:root", "user", "grant-role", "app", "app")
        password.write_text("changed")
        await until_usable(log)
