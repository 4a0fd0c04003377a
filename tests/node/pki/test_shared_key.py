"""Member certificates that each node issues from `cluster.ca_key`."""

from __future__ import annotations

import ssl
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat

from consensus.log.port import Entry
from consensus.model.members import Membership
from consensus.state.machine import StateMachine
from consensus.system import clock
from consensus.transport.handshake import dns_name
from node.config.schema import ClusterConfig, Config, NodeConfig
from node.metadata import offline
from node.pki.ca import encode_key, generate_key
from node.pki.certificates import utc_now
from node.pki.credentials import check_credentials, read_certificate
from node.pki.peer_tls import client_context, server_context
from node.pki.reloading import TlsConfigError
from node.pki.shared_key import update_certificate
from tests.support.access import advance_wall_clock

OLD, NEW = encode_key(generate_key()), encode_key(generate_key())
ENCRYPTED = generate_key().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret"))


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.pki.shared_key.time", SimpleNamespace(sleep=lambda _: None))


def start(directory: Path, keys: bytes, cluster_id: str = "c" * 32) -> Config:
    """Prepare the certificate of the member that is named after `directory`, as a starting node does."""
    directory.mkdir(exist_ok=True)
    (directory / "ca.key").write_bytes(keys)
    cluster = ClusterConfig(id=cluster_id, members=(f"{directory.name}=a:1",), ca_key=str(directory / "ca.key"))
    config = Config(node=NodeConfig(name=directory.name, data_dir=str(directory)), cluster=cluster)
    update_certificate(config)
    return config


def handshake(caller: Config, called: Config) -> None:
    up, down, host = ssl.MemoryBIO(), ssl.MemoryBIO(), dns_name(called.node.name, called.cluster.id)
    client = client_context(caller)().wrap_bio(down, up, server_hostname=host)
    server = server_context(called)().wrap_bio(up, down, server_side=True)
    for side in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert caller.node.name in str(server.getpeercert())


def test_members_accept_each_other_at_every_step_of_a_rotation(tmp_path: Path) -> None:
    us = start(tmp_path / "us", OLD)
    for keys in (OLD, OLD + NEW, NEW + OLD, NEW):
        eu = start(tmp_path / "eu", keys)
        handshake(eu, us)
        handshake(us, eu)
        start(tmp_path / "us", keys)
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(start(tmp_path / "thief", OLD + NEW), us)


@pytest.mark.parametrize(("keys", "cluster_id"), [(NEW, "c" * 32), (OLD, "d" * 32)], ids=["key", "cluster id"])
def test_node_with_another_key_or_cluster_id_is_refused(tmp_path: Path, keys: bytes, cluster_id: str) -> None:
    member, stranger = start(tmp_path / "eu", OLD), start(tmp_path / "us", keys, cluster_id)
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(member, stranger)


@pytest.mark.parametrize(
    "keys",
    [b"", OLD + NEW[:100], OLD + ENCRYPTED, OLD + encode_key(ec.generate_private_key(ec.SECP256K1()))],
    ids=["empty", "truncated", "encrypted", "other curve"],
)
def test_bad_key_file_is_reported_and_changes_nothing(tmp_path: Path, keys: bytes) -> None:
    config = start(tmp_path / "eu", NEW)
    before = read_certificate(config)
    with pytest.raises(TlsConfigError, match="must contain unencrypted P-256 or P-384 private keys") as caught:
        start(tmp_path / "eu", keys)
    assert (check_credentials(config), read_certificate(config)) == ([str(caught.value)], before)
    Path(config.cluster.ca_key).unlink()
    assert "cannot read cluster.ca_key" in check_credentials(config)[0]


def test_only_rejoining_undoes_a_revocation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    previous = read_certificate(start(tmp_path / "eu", OLD))
    valid_from = previous.chain[0].not_valid_before_utc
    for days, keys, is_renewed in ((44, OLD, False), (2, OLD, True), (100, OLD, True), (1, NEW, True)):
        advance_wall_clock(monkeypatch, days * 86400)
        own = read_certificate(config := start(tmp_path / "eu", keys))
        assert (own != previous, own.chain[0].not_valid_before_utc) == (is_renewed, valid_from)
        assert own.expires > utc_now() + timedelta(days=45)
        previous = own
    revoked_until = utc_now()
    offline.rejoin(config)
    assert read_certificate(start(tmp_path / "eu", NEW)).chain[0].not_valid_before_utc >= revoked_until


@pytest.mark.parametrize("days", [100, -100])
@pytest.mark.parametrize("is_first", [True, False], ids=["first", "renewed"])
def test_member_is_accepted_after_its_clock_is_corrected(tmp_path: Path, days: int, is_first: bool) -> None:
    if not is_first:
        start(tmp_path / "eu", OLD)
    with pytest.MonkeyPatch.context() as patch:
        advance_wall_clock(patch, days * 86400)
        start(tmp_path / "eu", OLD)
    handshake(start(tmp_path / "eu", OLD), start(tmp_path / "us", OLD))


@pytest.mark.parametrize("days", [1, 1000])
def test_slow_clock_does_not_revoke_a_member_that_reuses_a_name(tmp_path: Path, days: int) -> None:
    membership = Membership("id", 1, (), revoked={"eu": int(utc_now().timestamp())})
    config = start(tmp_path / "eu", OLD)
    with closing(StateMachine.open(config.data / "state", "id")) as state:
        state.apply([Entry(1, membership.encode(), is_membership=True)])
    with pytest.MonkeyPatch.context() as patch:
        advance_wall_clock(patch, -days * 86400)
        update_certificate(config)
    update_certificate(config)
    assert not membership.is_revoked("eu", read_certificate(config).chain[0].not_valid_before_utc.timestamp())


@pytest.mark.parametrize("millisecond", [0, 500, 999])
def test_name_can_be_reused_in_the_second_of_its_revocation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, millisecond: int
) -> None:
    now_ms = clock.wall_ms() // 1000 * 1000 + millisecond

    def sleep(seconds: float) -> None:
        nonlocal now_ms
        now_ms += round(1000 * seconds)

    monkeypatch.setattr(clock, "wall_ms", lambda: now_ms)
    monkeypatch.setattr("node.pki.shared_key.time.sleep", sleep)
    membership = Membership("id", 1, ()).without("eu", revoke_ms=now_ms)

    valid_from = read_certificate(start(tmp_path / "eu", OLD)).chain[0].not_valid_before_utc
    assert not membership.is_revoked("eu", valid_from.timestamp())
    assert valid_from <= utc_now()
