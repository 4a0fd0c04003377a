"""The log on a real etcd that issues JWTs, which expire and which any change to a user invalidates."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from pathlib import Path

import pytest

from chaos.harness.etcd import EtcdCluster
from consensus.errors import LogUnavailable
from consensus.etcd import api_pb2 as api
from consensus.etcd import follower, login
from consensus.etcd.client import CALL_SECONDS, EtcdAccess, EtcdConnection, changed_at, put
from consensus.system import clock, entropy
from tests.support.certificates import make_certificate
from tests.support.consensus.etcd import CreateMembers, running_etcd
from tests.support.waiting import TIMEOUT_SECONDS, until

TTL_SECONDS = 3


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    directory = tmp_path_factory.mktemp("etcd")
    key = directory / "jwt.key"
    key.write_text(entropy.token_bytes(32).hex())
    flags = [f"--auth-token=jwt,priv-key={key},sign-method=HS256,ttl={TTL_SECONDS}s", "--bcrypt-cost=4"]
    with running_etcd(directory, 1, flags=flags) as etcd:
        for command in (
            *("user add root:root", "role add root", "user grant-role root root", "user add app:secret"),
            *("role add app", "role grant-permission app readwrite /meridian/ --prefix", "user grant-role app app"),
            "auth enable",
        ):
            etcd.etcdctl(*command.split())
        etcd.etcdctl_flags.append("--user=root:root")
        yield etcd


@pytest.fixture
def access(etcd: EtcdCluster, tmp_path: Path) -> EtcdAccess:
    (tmp_path / "password").write_text("secret")
    return EtcdAccess(tuple(etcd.endpoints), username="app", password_file=str(tmp_path / "password"))


@pytest.fixture
async def connection(access: EtcdAccess) -> AsyncIterator[EtcdConnection]:
    connection = EtcdConnection(access, access.endpoints[0])
    try:
        await connection.open()
        yield connection
    finally:
        await connection.close()


@pytest.fixture
def tokens(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The tokens of all logins."""
    used: list[str] = []
    use = login.Login.use

    def record(self: login.Login, token: str) -> None:
        used.append(token)
        use(self, token)

    monkeypatch.setattr(login.Login, "use", record)
    return used


async def change_a_user(etcd: EtcdCluster) -> None:
    await asyncio.to_thread(etcd.etcdctl, "user", "add", f"{entropy.token_bytes(4).hex()}:password")


@pytest.mark.parametrize("cause", ["expiry", "change"])
async def test_every_kind_of_request_outlives_its_token(
    etcd: EtcdCluster, connection: EtcdConnection, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    monkeypatch.setattr(login, "MIN_RENEWAL_SECONDS", float("inf"))
    key = f"/meridian/{cause}".encode()
    lease = await connection.grant_lease(600)
    await connection.write([], [put(key + b"-leased", lease=lease)])
    old_token = connection._login.token
    if cause == "expiry":
        await until(lambda: login._seconds_left(old_token) == float("inf"))
        await asyncio.sleep(1)  # etcd compares whole seconds.
    else:
        await change_a_user(etcd)
    with pytest.raises(login.TokenRefused):
        await connection._call_once("KV/Range", api.RangeRequest(key=key), api.RangeResponse, CALL_SECONDS, old_token)

    connection._login.use(old_token)
    assert await connection.write([changed_at(key, 0)], [put(key, b"once")])
    connection._login.use(old_token)
    (stored,) = (await connection.get(api.RangeRequest(key=key))).kvs
    connection._login.use(old_token)
    _, (reply,) = await connection.read([api.RangeRequest(key=key)], unused_key=b"/meridian/-")
    assert stored.value == reply.kvs[0].value == b"once"

    connection._login.use(old_token)
    assert await connection.grant_lease(600)
    connection._login.use(old_token)
    await connection.renew_lease(lease, CALL_SECONDS)

    connection._login.use(old_token)
    async with aclosing(connection.watch(key, key + b"\0", stored.mod_revision)) as changes:
        assert [event.kv.value for event in await anext(changes)] == [b"once"]


async def test_concurrent_requests_share_one_login(
    connection: EtcdConnection, tokens: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(login, "MIN_RENEWAL_SECONDS", float("inf"))
    connection._login.use("not.a.token")
    await asyncio.gather(*(connection.get(api.RangeRequest(key=b"/meridian/key")) for _ in range(20)))
    assert len(tokens[1:]) == 1


async def test_new_login_reads_the_password_again(connection: EtcdConnection, tmp_path: Path) -> None:
    (tmp_path / "password").write_text("wrong")
    connection._login.use("not.a.token")
    with pytest.raises(LogUnavailable, match="invalid user ID or password"):
        await connection.get(api.RangeRequest(key=b"/meridian/key"))

    (tmp_path / "password").write_text("secret")
    await connection.get(api.RangeRequest(key=b"/meridian/key"))


async def test_log_keeps_its_leader_and_its_connections_while_tokens_end(
    etcd: EtcdCluster, access: EtcdAccess, create: CreateMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower.LogFollower, "timeout_seconds", TIMEOUT_SECONDS)  # A busy machine is no failure.
    members = await create(access)
    logs = [await members.open(name) for name in "abc"]
    leader = members[await members.leader()]
    connections = [log._follower.connection for log in logs]
    term = leader.status.term

    async def append_for(seconds: float) -> None:
        deadline = clock.monotonic() + seconds
        while clock.monotonic() < deadline:
            await leader.append(b"entry")

    await append_for(2 * TTL_SECONDS)
    await asyncio.gather(append_for(1), change_a_user(etcd))
    await leader.append(b"last")
    await until(lambda: all(log.status.commit == leader.status.commit for log in logs))
    assert [log._follower.connection for log in logs] == connections
    assert {log.status.term for log in logs} == {term}


async def test_system_cas_verify_etcd_by_default(
    tmp_path: Path, create: CreateMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificate, key = tmp_path / "etcd.crt", tmp_path / "etcd.key"
    make_certificate(certificate, key)
    with running_etcd(tmp_path, 1, flags=[f"--cert-file={certificate}", f"--key-file={key}"]) as etcd:
        with pytest.raises(LogUnavailable, match="CERTIFICATE_VERIFY_FAILED"):
            await create(etcd)
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
        await create(etcd)
