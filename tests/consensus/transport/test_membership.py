"""Tests of the Raft port while members and certificates change: links, reloading, and callers that are refused."""

from __future__ import annotations

import queue
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest

from consensus.errors import SnapshotRejected
from consensus.leases import streams
from consensus.model.members import Member, Membership
from consensus.snapshots import service
from consensus.snapshots.download import PartialSnapshot
from consensus.snapshots.store import SnapshotStore
from consensus.system import clock
from consensus.transport.frames import encode, heartbeat_frame
from consensus.transport.grpc import DeferredHandlers
from consensus.transport.handshake import MEMBER_ID_KEY, MemberIds, dns_name
from consensus.transport.outbound import REMOVED_STATUS
from node.pki.ca import CertificateAuthority
from tests.support.raft.hostile_peers import TIMEOUT_SECONDS, hello_metadata, raw_stream
from tests.support.raft.transports import CLUSTER_ID, TransportMember, credentials_of
from tests.support.waiting import eventually

MEMBERS = Membership("cluster", 1, (Member("a", "id-a"), Member("b", "id-b")))
ID = ((MEMBER_ID_KEY, "id-a"),)
DENIED = grpc.StatusCode.PERMISSION_DENIED


@pytest.fixture
def server(tmp_path: Path) -> Iterator[TransportMember]:
    """The member `b`, with a lease service that echoes messages and a snapshot service that has no snapshot."""
    handlers = DeferredHandlers()
    member = TransportMember("b", {"a": "127.0.0.1:1"}, handlers=[handlers])
    authenticator = member.transport.authenticator
    authenticator.membership = MEMBERS
    leases: streams.LeaseServer = streams.LeaseServer(authenticator, lambda name, message: leases.send(name, message))  # noqa: PLW0108
    handlers.add(leases.handler())
    store = SnapshotStore.open(tmp_path)
    handlers.add(service.SnapshotService(store, CLUSTER_ID, authenticate=authenticator.authenticate).handler())
    member.start()
    yield member
    member.transport.close()


@contextmanager
def channel_to(server: TransportMember, caller: str) -> Iterator[grpc.Channel]:
    keys = credentials_of(caller)
    tls = grpc.ssl_channel_credentials(keys.ca, keys.key, keys.certificate)
    options = [("grpc.ssl_target_name_override", dns_name("b", CLUSTER_ID))]
    with grpc.secure_channel(server.transport.address, tls, options) as channel:
        yield channel


def lease_stream(channel: grpc.Channel, messages: Iterator[bytes]) -> Any:
    method = channel.stream_stream(f"/{streams.SERVICE}/{streams.STREAM}", None, None)
    return method(messages, metadata=ID, timeout=TIMEOUT_SECONDS)


def snapshot_reply(channel: grpc.Channel) -> bytes:
    method = channel.unary_stream(f"/{service.SERVICE}/Read", None, None)
    return b"".join(method(b"", metadata=ID, timeout=TIMEOUT_SECONDS))


def test_set_peers_opens_moves_and_closes_links(server: TransportMember) -> None:
    with ExitStack() as stack:
        client, moved = TransportMember("a", {}), TransportMember("b", {})
        for member in (client, moved):
            stack.callback(member.transport.close)
            member.start()
        assert not client.send("b", 0)
        for target in (server, moved, server):
            received = len(target.recorder.messages)
            client.transport.set_peers({"b": target.transport.address})
            client.wait_linked("b")
            client.transport.set_peers({"b": target.transport.address})  # An unchanged link stays up.
            assert client.send("b", 1)
            target.recorder.wait(lambda target=target, count=received: len(target.recorder.messages) > count)  # type: ignore[misc]
        client.transport.set_peers({})
        assert not client.send("b", 2)
        assert client.recorder.links == [("b", True), ("b", False)] * 3


def test_new_credentials_apply_to_new_connections(server: TransportMember) -> None:
    address, authority = server.transport.address, replace(CertificateAuthority.create(), cluster_id=CLUSTER_ID)
    with raw_stream(address, credentials_of("a"), hello_metadata(1)) as existing:
        assert existing.accepted()
        server.transport.credentials = credentials_of("b", authority)
        with raw_stream(address, credentials_of("c", authority), hello_metadata()) as new:
            assert new.accepted()
        with raw_stream(address, credentials_of("a"), hello_metadata(2)) as outdated:
            assert outdated.wait_for_status() == grpc.StatusCode.UNAVAILABLE
        existing.send(heartbeat_frame(1))
        assert existing.receive() == heartbeat_frame(1)


def test_node_that_is_not_a_member_may_only_open_a_raft_stream(server: TransportMember) -> None:
    with raw_stream(server.transport.address, credentials_of("d"), hello_metadata()) as stream:
        assert stream.accepted()
    with channel_to(server, "d") as channel:
        assert lease_stream(channel, iter(())).code() == DENIED
        assert b"does not belong to a cluster member" in snapshot_reply(channel)


def test_member_of_another_cluster_with_the_same_names_gets_no_lease_or_snapshot(server: TransportMember) -> None:
    server.transport.authenticator.membership = MEMBERS.with_member(Member("a", "other"))

    with channel_to(server, "a") as channel:
        assert lease_stream(channel, iter(())).code() == DENIED
        assert "different clusters" in service.probe_sender(channel, TIMEOUT_SECONDS, MemberIds("id-a"))
        assert "different clusters" in service.probe_sender(channel, TIMEOUT_SECONDS, MemberIds("other", "second"))
        assert service.probe_sender(channel, TIMEOUT_SECONDS, MemberIds("other", "cluster")) == ""
        assert service.probe_sender(channel, TIMEOUT_SECONDS) == ""  # A node that has not joined sends no id.


def test_snapshot_download_identifies_the_receiver(server: TransportMember, tmp_path: Path) -> None:
    with closing(PartialSnapshot.open(tmp_path / "incoming")) as incoming, channel_to(server, "a") as channel:
        fetcher = service.SnapshotFetcher(incoming, CLUSTER_ID, after=0, own_ids=MemberIds("other"))

        with pytest.raises(SnapshotRejected, match="different clusters"):
            fetcher.fetch([channel], seconds=TIMEOUT_SECONDS)


@pytest.mark.parametrize(("reason", "status"), [("removed", REMOVED_STATUS), ("revoked", DENIED)])
def test_former_member_is_refused_by_every_service(
    server: TransportMember, reason: str, status: grpc.StatusCode
) -> None:
    address, keys, requests = server.transport.address, credentials_of("a"), queue.SimpleQueue[bytes]()
    with raw_stream(address, keys, hello_metadata(1) + ID) as raft, channel_to(server, "a") as channel:
        leases = lease_stream(channel, iter(requests.get, b""))
        requests.put(b"before")
        assert (raft.accepted(), next(leases)) == (True, b"before")
        assert reason.encode() not in snapshot_reply(channel)
        revoked = Membership("cluster", 2, MEMBERS.members, revoked={"a": clock.wall_ms() // 1000 + 60})
        server.transport.authenticator.membership = MEMBERS.without("a") if reason == "removed" else revoked
        raft.send(heartbeat_frame(1))
        requests.put(b"after")
        assert raft.wait_for_status() == status
        assert list(leases) == []
        requests.put(b"")
        assert lease_stream(channel, iter(())).code() == DENIED
        assert reason.encode() in snapshot_reply(channel)
    with raw_stream(address, keys, hello_metadata(2) + ID) as raft:
        assert raft.wait_for_status() == status


@pytest.mark.parametrize(("joined", "is_told"), [("cluster", True), ("second", False)])
def test_removal_applies_only_to_the_cluster_that_the_node_has_joined(
    server: TransportMember, caplog: pytest.LogCaptureFixture, joined: str, is_told: bool
) -> None:
    recovered = Membership("recovered", 3, (), MEMBERS.without("a").removed)
    server.transport.authenticator.membership = recovered
    reasons: list[str] = []
    client = TransportMember("a", {"b": server.transport.address}, member_id="id-a", on_removed=reasons.append)
    client.transport.authenticator.membership = Membership(joined, 1, MEMBERS.members)

    with closing(client.transport):
        client.start()
        eventually(lambda: any(getattr(record, "status", "") == REMOVED_STATUS.name for record in caplog.records))

    assert bool(reasons) == is_told


def test_removed_member_is_told_so(server: TransportMember) -> None:
    server.transport.authenticator.membership = MEMBERS.without("a")
    reasons = queue.SimpleQueue[str]()
    client = TransportMember("a", {"b": server.transport.address}, member_id="id-a", on_removed=reasons.put)
    client.start()
    try:
        assert reasons.get(timeout=TIMEOUT_SECONDS) == "b reports that member a has been removed from the cluster"
    finally:
        client.transport.close()


def test_second_node_with_a_members_name_does_not_displace_it(server: TransportMember) -> None:
    address, keys = server.transport.address, credentials_of("a")
    with raw_stream(address, keys, hello_metadata(incarnation=1) + ID) as member:
        assert member.accepted()
        with raw_stream(address, keys, (*hello_metadata(incarnation=2), (MEMBER_ID_KEY, "other"))) as second:
            assert second.accepted()
            member.send(encode({"n": 1}))
            server.recorder.wait(lambda: server.recorder.values_from("a") == [1])


def test_tls_context_is_kept_while_the_credentials_are_unchanged(
    server: TransportMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    # gRPC frees the old context while other handshakes still use it, so frequent replacement crashes the process.
    rebuilt: list[object] = []
    monkeypatch.setattr(grpc, "ssl_server_certificate_configuration", lambda *arguments: rebuilt.append(arguments))
    for generation in (1, 2):
        with raw_stream(server.transport.address, credentials_of("a"), hello_metadata(generation)) as stream:
            assert stream.accepted()
    assert not rebuilt


@pytest.mark.parametrize(("member_id", "status"), [("id-a", REMOVED_STATUS), ("another-id", DENIED)])
def test_former_member_cannot_keep_its_stream_by_omitting_heartbeats(
    server: TransportMember, member_id: str, status: grpc.StatusCode
) -> None:
    metadata = (*hello_metadata(), (MEMBER_ID_KEY, member_id))
    with raw_stream(server.transport.address, credentials_of("a"), metadata) as stream:
        assert stream.accepted()
        server.transport.authenticator.membership = MEMBERS.without("a", revoke_ms=clock.wall_ms())

        stream.send(encode({"type": "hello"}))
        stream.send(heartbeat_frame(1))
        assert stream.wait_for_status() == status
    assert not server.recorder.messages
