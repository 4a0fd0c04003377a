"""Tests that a hostile peer achieves nothing except having its connection closed.

Each test attacks the member `b` while `a` and `b` are running. The attacker may hold the certificate of `c`, a
configured member that is not running. Afterwards, `a` and `b` must still communicate over their original link, and `b`
must have received nothing from the attack.
"""

from __future__ import annotations

import gzip
import os
import socket
import ssl
import threading
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from random import Random

import grpc
import msgpack
import pytest

from consensus.raft.inbox import RaftInbox
from consensus.transport import inbound
from consensus.transport.frames import heartbeat_frame
from consensus.transport.grpc import TlsCredentials
from consensus.transport.handshake import OLDEST_PROTOCOL, RejectReason
from consensus.transport.port import MAX_ELEMENTS, MAX_FRAME_BYTES, MAX_LENGTH
from node.pki.ca import CertificateAuthority
from tests.support.raft.hostile_peers import (
    Metadata,
    connect_tls,
    encode_data_frame,
    encode_stream_start,
    hello_metadata,
    is_closed,
    raw_stream,
)
from tests.support.raft.transports import AUTHORITY, TransportCluster, TransportMember, credentials_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.e2e

# Another CA that claims this cluster's id.
FOREIGN = replace(CertificateAuthority.create(), cluster_id=AUTHORITY.cluster_id)
SIBLING = replace(AUTHORITY, cluster_id="0" * 32)  # The same CA, issuing for another cluster.
MEMBER = credentials_of("c")
GIBIBYTE = 1024**3
PICKLE = b"\x80\x04cos\nsystem\n\x8c\x06exit 1\x85R."  # Loading it would call os.system.

DENIED = grpc.StatusCode.PERMISSION_DENIED
INVALID = grpc.StatusCode.INVALID_ARGUMENT


@pytest.fixture
def cluster(caplog: pytest.LogCaptureFixture) -> Iterator[TransportCluster]:
    caplog.set_level("WARNING", "consensus.transport")
    with ExitStack() as stack:
        cluster = TransportCluster(stack, ("a", "b", "c"))
        cluster.start_member("a")
        cluster.start_member("b")
        cluster["a"].wait_linked("b")
        cluster["b"].wait_linked("a")
        caplog.clear()
        yield cluster
        assert cluster["a"].send("b", "still")
        cluster["b"].recorder.wait(lambda: "still" in cluster["b"].recorder.values_from("a"))
        assert [link for link in cluster["a"].recorder.links if link[0] == "b"] == [("b", True)]


def target_address(cluster: TransportCluster) -> str:
    return cluster["b"].transport.address


def rejection_reasons(caplog: pytest.LogCaptureFixture) -> list[str]:
    records = [record for record in caplog.records if record.getMessage() == "raft_stream_refused"]
    assert all({"peer", "address", "detail", "suppressed"} <= set(vars(record)) for record in records)
    return [vars(record)["reason"] for record in records]


# TLS


def test_non_tls_bytes_close_the_connection(cluster: TransportCluster) -> None:
    host, _, port = target_address(cluster).rpartition(":")
    for sent in (Random(0).randbytes(4096), PICKLE, b"GET / HTTP/1.1\r\n\r\n", encode_stream_start(hello_metadata())):
        with socket.create_connection((host, int(port)), timeout=30) as connection:
            connection.sendall(sent)
            assert is_closed(connection)


@pytest.mark.parametrize("certificate", ["none", "foreign"])
def test_connection_without_a_trusted_certificate_is_closed(certificate: str, cluster: TransportCluster) -> None:
    credentials = credentials_of("c", FOREIGN) if certificate == "foreign" else None
    try:
        connection = connect_tls(target_address(cluster), credentials, ca=MEMBER.ca)
    except ConnectionError, ssl.SSLError:
        return
    with connection:  # In TLS 1.3, the client sees the rejection only on its first read.
        assert is_closed(connection)
    assert not cluster["b"].recorder.values_from("c")


def test_tls_1_1_is_rejected(cluster: TransportCluster) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_ciphers("ALL:@SECLEVEL=0")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_1
    host, _, port = target_address(cluster).rpartition(":")
    with socket.create_connection((host, int(port)), timeout=30) as plain, pytest.raises((ssl.SSLError, OSError)):
        context.wrap_socket(plain)


def test_idle_connections_do_not_affect_members(cluster: TransportCluster) -> None:
    host, _, port = target_address(cluster).rpartition(":")
    with ExitStack() as stack:
        for _ in range(300):
            stack.enter_context(socket.create_connection((host, int(port)), timeout=30))
        for n in range(100):
            assert cluster["a"].send("b", n)
        cluster["b"].recorder.wait(lambda: len(cluster["b"].recorder.messages) == 100)


# Identity and handshake

REJECTED_HANDSHAKES: dict[str, tuple[TlsCredentials, Metadata, grpc.StatusCode, RejectReason]] = {
    "another cluster's certificate": (
        credentials_of("c", SIBLING),
        hello_metadata(),
        DENIED,
        RejectReason.OTHER_CLUSTER,
    ),
    "the server's own certificate": (credentials_of("b"), hello_metadata(), DENIED, RejectReason.OWN_CERTIFICATE),
    "another cluster's handshake": (MEMBER, hello_metadata(cluster_id="f" * 32), DENIED, RejectReason.OTHER_CLUSTER),
    "no handshake": (MEMBER, (), INVALID, RejectReason.BAD_HANDSHAKE),
    "incomplete handshake": (MEMBER, hello_metadata()[:3], INVALID, RejectReason.BAD_HANDSHAKE),
    "two handshakes": (MEMBER, hello_metadata() + hello_metadata(2), INVALID, RejectReason.BAD_HANDSHAKE),
    "negative number": (MEMBER, hello_metadata(-1), INVALID, RejectReason.BAD_HANDSHAKE),
    "number too large": (MEMBER, hello_metadata(10**19), INVALID, RejectReason.BAD_HANDSHAKE),
    "another protocol": (
        MEMBER,
        (("meridian-protocol", str(OLDEST_PROTOCOL - 1)), *hello_metadata()[1:]),
        grpc.StatusCode.UNIMPLEMENTED,
        RejectReason.OTHER_PROTOCOL,
    ),
}


@pytest.mark.parametrize("case", REJECTED_HANDSHAKES)
def test_invalid_identity_or_handshake_is_rejected(
    case: str, cluster: TransportCluster, caplog: pytest.LogCaptureFixture
) -> None:
    credentials, metadata, status, reason = REJECTED_HANDSHAKES[case]
    for _ in range(5):
        with raw_stream(target_address(cluster), credentials, metadata) as attacker:
            attacker.send(msgpack.packb({"n": 1}))
            assert attacker.wait_for_status() is status
    assert rejection_reasons(caplog) == [reason], "five rejections must be logged once"
    assert not cluster["b"].recorder.values_from("c")


def test_peer_identity_comes_from_the_certificate_not_the_metadata(cluster: TransportCluster) -> None:
    with raw_stream(target_address(cluster), MEMBER, (*hello_metadata(), ("member", "a"), ("peer", "a"))) as peer:
        assert peer.accepted()
        peer.send(msgpack.packb({"n": 7}))
        cluster["b"].recorder.wait(lambda: bool(cluster["b"].recorder.messages))
    assert cluster["b"].recorder.messages == [("c", {"n": 7})]


@pytest.mark.parametrize("older", [hello_metadata(5), hello_metadata(4), hello_metadata(9, incarnation=10**6 - 1)])
def test_replayed_or_older_stream_is_rejected_and_the_newest_continues(
    older: Metadata, cluster: TransportCluster, caplog: pytest.LogCaptureFixture
) -> None:
    recorder = cluster["b"].recorder
    with raw_stream(target_address(cluster), MEMBER, hello_metadata(5)) as newest:
        assert newest.accepted()
        newest.send(msgpack.packb({"n": 1}))
        with raw_stream(target_address(cluster), MEMBER, older) as replayed:
            replayed.send(msgpack.packb({"n": 1}))
            assert replayed.wait_for_status() is grpc.StatusCode.ALREADY_EXISTS
        newest.send(msgpack.packb({"n": 2}))
        recorder.wait(lambda: recorder.values_from("c") == [1, 2])
    assert rejection_reasons(caplog) == [RejectReason.OUTDATED]


def test_clone_displaces_no_running_process_and_locks_none_out(
    cluster: TransportCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbound, "ALIVE_SECONDS", 3600.0)
    with raw_stream(target_address(cluster), MEMBER, hello_metadata(1)) as original:
        assert original.accepted()
        with raw_stream(target_address(cluster), MEMBER, hello_metadata(1, incarnation=10**7)) as clone:
            assert clone.wait_for_status() is grpc.StatusCode.ALREADY_EXISTS

    monkeypatch.setattr(inbound, "ALIVE_SECONDS", 0.0)
    with raw_stream(target_address(cluster), MEMBER, hello_metadata(2, incarnation=10**7)) as clone:
        assert clone.accepted()
    monkeypatch.setattr(inbound, "ABANDONED_SECONDS", 0.0)
    with raw_stream(target_address(cluster), MEMBER, hello_metadata(2)) as original:
        assert original.accepted()


def test_replay_of_a_closed_stream_is_rejected(cluster: TransportCluster) -> None:
    with raw_stream(target_address(cluster), MEMBER, hello_metadata(5)) as first:
        assert first.accepted()
    with raw_stream(target_address(cluster), MEMBER, hello_metadata(5)) as replayed:
        assert replayed.wait_for_status() is grpc.StatusCode.ALREADY_EXISTS


def test_each_new_stream_closes_the_previous_one(cluster: TransportCluster) -> None:
    with ExitStack() as stack:
        for generation in range(1, 40):
            newest = stack.enter_context(raw_stream(target_address(cluster), MEMBER, hello_metadata(generation)))
            assert newest.accepted()
        newest.send(msgpack.packb({"n": 1}))
        cluster["b"].recorder.wait(lambda: cluster["b"].recorder.values_from("c") == [1])
        # Only two streams remain: the newest from c, and the one from a.
        name = "raft-call-b"
        eventually(lambda: sum(thread.name == name for thread in threading.enumerate()) == 2)


# Frames

DEEP = b"\x81\xa1n" + b"\x91" * 100_000 + b"\xc0"
FRAMES = {
    "garbage": b"\xff\xfe" + Random(0).randbytes(1000),
    "empty": b"",
    "pickle": PICKLE,
    "pickle inside msgpack": msgpack.packb(PICKLE),
    "list": msgpack.packb([{"n": 1}]),
    "integer key": b"\x81\x01\x01",
    "bytes key": msgpack.packb({b"n": 1}),
    "two maps": msgpack.packb({"n": 1}) * 2,
    "truncated map": msgpack.packb({"n": 1})[:-1],
    "invalid UTF-8": b"\x81\xa1n\xa1\xff",
    "too deep": DEEP,
    "list too long": msgpack.packb({"n": [None] * (MAX_LENGTH + 1)}),
    "map too long": msgpack.packb({str(n): None for n in range(MAX_LENGTH + 1)}),
    "false list length": b"\x81\xa1n\xdd\xff\xff\xff\xff",
    "false map length": b"\xdf\xff\xff\xff\xff",
    "false bytes length": b"\x81\xa1n\xc6\xff\xff\xff\xff",
    "too many elements": msgpack.packb({"n": [[{}] * MAX_LENGTH] * (MAX_ELEMENTS // MAX_LENGTH + 1)}),
    "extension type": msgpack.packb({"n": msgpack.ExtType(1, b"x")}),
    "timestamp": msgpack.packb({"n": msgpack.Timestamp(1)}),
    "heartbeat too long": heartbeat_frame(1) + b"x",
    "heartbeat too short": heartbeat_frame(1)[:3],
}


@pytest.mark.parametrize("case", FRAMES)
def test_invalid_frame_closes_the_stream(
    case: str, cluster: TransportCluster, caplog: pytest.LogCaptureFixture
) -> None:
    before = resident_bytes()
    with raw_stream(target_address(cluster), MEMBER, hello_metadata()) as peer:
        assert peer.accepted()
        peer.send(FRAMES[case], msgpack.packb({"n": "after"}))
        assert peer.wait_for_status() is INVALID
    assert resident_bytes() - before < 16 * 1024 * 1024
    assert rejection_reasons(caplog) == [RejectReason.BAD_FRAME]
    assert not cluster["b"].recorder.messages


def test_compressed_frames_are_rejected(cluster: TransportCluster) -> None:
    bomb = {"n": bytes(MAX_FRAME_BYTES - 100)}
    assert len(gzip.compress(msgpack.packb(bomb))) < 20_000
    with raw_stream(target_address(cluster), MEMBER, hello_metadata(), compression=grpc.Compression.Gzip) as peer:
        peer.send(msgpack.packb(bomb))
        assert peer.wait_for_status() is INVALID
    assert not cluster["b"].recorder.messages


def test_oversized_frame_closes_the_stream(cluster: TransportCluster) -> None:
    with raw_stream(target_address(cluster), MEMBER, hello_metadata()) as peer:
        assert peer.accepted()
        peer.send(msgpack.packb({"n": bytes(MAX_FRAME_BYTES)}))
        assert peer.wait_for_status() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert not cluster["b"].recorder.messages


def test_gigabyte_frame_is_rejected_before_it_is_buffered(cluster: TransportCluster) -> None:
    before = resident_bytes()
    with connect_tls(target_address(cluster), MEMBER, ca=MEMBER.ca) as connection:
        connection.sendall(encode_stream_start(hello_metadata()) + encode_data_frame(GIBIBYTE, bytes(16000)))
        eventually(lambda: status_of(connection) == b"8")  # RESOURCE_EXHAUSTED
    assert resident_bytes() - before < 32 * 1024 * 1024
    assert not cluster["b"].recorder.messages


def status_of(connection: ssl.SSLSocket) -> bytes | None:
    """Return the grpc-status in the next bytes received, if any. The trailer's name may be plain or Huffman-coded."""
    arrived = connection.recv(65536)
    for name in (b"grpc-status", b"\x9a\xca\xc8\xb2\x12\x34\xda\x8f"):
        _, found, after = arrived.partition(name)
        if found:
            return after[1:2]
    return None


# Floods


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def test_message_flood_is_limited_by_backpressure(cluster: TransportCluster) -> None:
    megabyte = msgpack.packb({"n": bytes(1024 * 1024)})
    resume = threading.Event()

    def block(peer: str, message: dict[str, object]) -> None:
        if peer == "c":
            assert resume.wait(30)

    cluster["b"].recorder.before_receive = block
    before = resident_bytes()
    with raw_stream(target_address(cluster), MEMBER, hello_metadata()) as peer:
        assert peer.accepted()
        peer.send(*[megabyte] * 200)
        for n in range(50):
            assert cluster["a"].send("b", n)
        cluster["b"].recorder.wait(lambda: len(cluster["b"].recorder.values_from("a")) == 50)
        assert peer.sent_count < 100, "the remaining frames must wait at the sender"
        assert resident_bytes() - before < 128 * 1024 * 1024
        resume.set()


def test_flood_into_an_undrained_inbox_stays_within_its_limit() -> None:
    inbox = RaftInbox(lambda: None, max_bytes=4 * 1024 * 1024)
    member = TransportMember("b", {"a": "127.0.0.1:1", "c": "127.0.0.1:1"})
    member.transport.start(inbox.put, lambda peer, up: None)
    frame = msgpack.packb({"n": bytes(512 * 1024)})
    try:
        with raw_stream(member.transport.address, MEMBER, hello_metadata()) as peer:
            peer.send(*[frame] * 50, heartbeat_frame(1))
            assert peer.accepted()
            assert peer.receive() == heartbeat_frame(1), "heartbeats must still be answered"
        assert inbox.dropped >= 40
        with raw_stream(member.transport.address, credentials_of("a"), hello_metadata()) as good:
            assert good.accepted()
            good.send(msgpack.packb({"n": "mine"}), heartbeat_frame(2))
            assert good.receive() == heartbeat_frame(2)
        assert inbox.take()[-1] == ("a", {"n": "mine"})
    finally:
        inbox.close()
        member.transport.close()


def test_every_heartbeat_in_a_flood_is_answered(cluster: TransportCluster) -> None:
    with raw_stream(target_address(cluster), MEMBER, hello_metadata()) as peer:
        assert peer.accepted()
        peer.send(*[heartbeat_frame(n) for n in range(1, 1001)])
        assert [peer.receive() for _ in range(1000)] == [heartbeat_frame(n) for n in range(1, 1001)]


# Outbound connections


def test_server_with_another_members_certificate_is_not_linked(cluster: TransportCluster) -> None:
    """The address of `c` leads to `a`."""
    cluster.relays["c"].target = cluster["a"].transport.address
    eventually(lambda: cluster.relays["c"].accepted > 2)
    assert not cluster["b"].send("c", 1)
    assert ("c", True) not in cluster["b"].recorder.links
    assert not cluster["a"].recorder.values_from("b")


INVALID_REPLIES = {
    "not a heartbeat": b"hello",
    "wrong heartbeat number": heartbeat_frame(5),
    "message": msgpack.packb({"n": 1}),
    "1 MiB": bytes(1024**2),
}


@pytest.mark.parametrize("case", INVALID_REPLIES)
def test_server_with_an_invalid_first_frame_is_not_linked(case: str, cluster: TransportCluster) -> None:
    connections = threading.Semaphore(0)

    def reply(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        connections.release()
        yield INVALID_REPLIES[case]
        yield from requests

    with _server_of("c", reply) as address:
        cluster.relays["c"].target = address
        for _ in range(4):  # Both a and b connect and retry.
            assert connections.acquire(timeout=30)
    assert not [each for name in ("a", "b") for each in cluster[name].recorder.links if each == ("c", True)]


@contextmanager
def _server_of(
    member: str, behaviour: Callable[[Iterator[bytes], grpc.ServicerContext], Iterator[bytes]]
) -> Iterator[str]:
    credentials = credentials_of(member)
    handler = grpc.method_handlers_generic_handler(
        "meridian.Raft", {"Stream": grpc.stream_stream_rpc_method_handler(behaviour)}
    )
    with ThreadPoolExecutor(8) as threads:
        server = grpc.server(threads, handlers=[handler])
        server_credentials = grpc.ssl_server_credentials(
            [(credentials.key, credentials.certificate)], credentials.ca, True
        )
        port = server.add_secure_port("127.0.0.1:0", server_credentials)
        server.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            server.stop(0).wait(10)
