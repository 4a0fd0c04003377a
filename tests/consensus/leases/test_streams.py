"""Tests of lease streams over loopback relays: delivery, reconnection, limits and authentication."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace

import grpc
import pytest

from consensus.errors import InvalidCommand
from consensus.leases import streams
from consensus.leases.streams import MAX_MESSAGE_BYTES, MAX_QUEUED_MESSAGES, SERVICE, STREAM, LeaseClient, LeaseServer
from consensus.transport.grpc import GrpcTransport, TlsCredentials
from consensus.transport.handshake import dns_name
from consensus.transport.inbound import PeerAuthenticator
from node.pki.ca import CertificateAuthority
from tests.support.raft.relay import TcpRelay
from tests.support.raft.transports import AUTHORITY, CLUSTER_ID, TransportMember, credentials_of
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

NAMES = ("a", "b", "c")
DEADLINE_SECONDS = 30.0


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lengthen the timeouts, because a reply can take seconds on a busy machine. The reply timeout has its own test."""
    monkeypatch.setattr(streams, "REPLY_TIMEOUT_SECONDS", DEADLINE_SECONDS)
    monkeypatch.setattr(streams, "CONNECT_TIMEOUT_SECONDS", DEADLINE_SECONDS)


class Leader:
    """A member that runs a `LeaseServer` behind a relay."""

    def __init__(self, name: str, stack: ExitStack) -> None:
        self.received: list[tuple[str, bytes]] = []
        self.replying = True
        others = frozenset(NAMES) - {name}
        self.server = LeaseServer(PeerAuthenticator(name, others, CLUSTER_ID), self.receive)
        self.member = TransportMember(name, dict.fromkeys(others, "127.0.0.1:1"), handlers=[self.server.handler()])
        self.relay = stack.enter_context(TcpRelay(self.member.transport.address))
        stack.callback(self.member.transport.close)
        self.member.start()

    def receive(self, member: str, message: bytes) -> None:
        if message.startswith(b"nonsense"):
            raise InvalidCommand("not a message")
        self.received.append((member, message))
        if self.replying:
            self.server.send(member, b"answer to " + message)


class Holder:
    """A member that runs a `LeaseClient` and records the messages that it receives."""

    def __init__(self, name: str, leaders: dict[str, Leader]) -> None:
        peers = {leader: instance.relay.address for leader, instance in leaders.items() if leader != name}
        self.transport = GrpcTransport(
            name,
            "127.0.0.1:0",
            peers,
            CLUSTER_ID,
            credentials_of(name),
            incarnation=1,
            heartbeat_seconds=60.0,  # A throttled Raft link must not time out.
        )
        self.connection_count = 0
        self.received: list[tuple[str, bytes]] = []
        self.client = LeaseClient(self.transport.async_channel, self.receive, self.on_connected)

    def on_connected(self) -> None:
        self.connection_count += 1

    def receive(self, leader: str, message: bytes) -> None:
        if message.startswith(b"answer to spoil"):
            raise InvalidCommand("not a message")
        self.received.append((leader, message))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Holder]:
        task = asyncio.create_task(self.client.run())
        try:
            yield self
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
            await asyncio.to_thread(self.transport.close)

    async def request(self, text: bytes) -> None:
        """Resend `text` until its reply arrives, as the lease service does."""
        async with asyncio.timeout(DEADLINE_SECONDS):
            while not any(message == b"answer to " + text for _, message in self.received):
                self.client.send(text)
                await asyncio.sleep(0.02)


@pytest.fixture
async def leaders() -> AsyncIterator[dict[str, Leader]]:
    """The servers `a` and `b`, to which the client `c` connects."""
    with ExitStack() as stack:
        yield {name: Leader(name, stack) for name in "ab"}


@pytest.fixture
async def holder(leaders: dict[str, Leader]) -> AsyncIterator[Holder]:
    async with Holder("c", leaders).running() as instance:
        yield instance


async def test_messages_flow_both_ways_and_identify_their_sender(leaders: dict[str, Leader], holder: Holder) -> None:
    holder.client.set_leader("a")
    await holder.request(b"1")
    await holder.request(b"2")
    assert {member for member, _ in leaders["a"].received} == {"c"}
    assert {leader for leader, _ in holder.received} == {"a"}
    leaders["a"].server.send("c", b"unsolicited")
    await until(lambda: ("a", b"unsolicited") in holder.received)
    leaders["a"].server.send("b", b"not connected")
    assert holder.connection_count == 1


async def test_client_switches_to_a_new_leader(leaders: dict[str, Leader], holder: Holder) -> None:
    holder.client.set_leader("a")
    await holder.request(b"1")
    holder.client.set_leader("b")
    await holder.request(b"2")
    assert ("c", b"2") not in leaders["a"].received
    leaders["a"].server.send("c", b"late")
    holder.client.set_leader(None)
    await until(lambda: holder.client._timeout is None)  # The stream is closed.
    holder.client.send(b"3")
    holder.client.set_leader("b")
    await holder.request(b"4")
    assert ("a", b"late") not in holder.received
    assert ("c", b"3") not in leaders["b"].received, "a message sent without a stream must be dropped"


async def test_client_switches_away_from_an_unreachable_leader(
    leaders: dict[str, Leader], holder: Holder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "CONNECT_TIMEOUT_SECONDS", 2 * DEADLINE_SECONDS)
    leaders["a"].relay.freeze()
    holder.client.set_leader("a")
    await until(lambda: leaders["a"].relay.accepted > 0)
    holder.client.set_leader("b")
    await holder.request(b"1")


async def test_client_reconnects_after_the_connection_is_cut(leaders: dict[str, Leader], holder: Holder) -> None:
    holder.client.set_leader("a")
    for text in (b"1", b"2", b"3"):
        await holder.request(text)
        before = leaders["a"].relay.accepted
        leaders["a"].relay.cut()
        await until(lambda before=before: leaders["a"].relay.accepted > before)  # type: ignore[misc]
        leaders["a"].relay.heal()
    await holder.request(b"4")
    assert holder.connection_count == 4


async def test_client_reopens_a_stream_on_which_a_request_gets_no_reply(
    leaders: dict[str, Leader], holder: Holder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "REPLY_TIMEOUT_SECONDS", 0.5)
    holder.client.set_leader("a")
    await holder.request(b"1")
    leaders["a"].replying = False
    before = leaders["a"].relay.accepted
    holder.client.send(b"unanswered")
    await until(lambda: leaders["a"].relay.accepted > before)
    leaders["a"].replying = True
    await holder.request(b"2")


async def test_newest_stream_of_a_member_replaces_the_previous_one(leaders: dict[str, Leader], holder: Holder) -> None:
    holder.client.set_leader("a")
    await holder.request(b"1")
    async with Holder("c", leaders).running() as restarted:
        restarted.client.set_leader("a")
        await restarted.request(b"2")
        holder.client.set_leader(None)  # Otherwise the two clients keep replacing each other.

        def arrived() -> bool:
            leaders["a"].server.send("c", b"to the newest")
            return ("a", b"to the newest") in restarted.received

        await until(arrived)
        assert ("a", b"to the newest") not in holder.received


async def test_bulk_raft_traffic_does_not_delay_lease_messages(leaders: dict[str, Leader], holder: Holder) -> None:
    holder.client.set_leader("a")
    await holder.request(b"1")
    holder.transport.start(lambda *_: None, lambda *_: None)
    await until(lambda: holder.transport.send("a", {"bulk": b""}))
    leaders["a"].relay.bytes_per_second = 128 * 1024  # For each connection. The bulk messages take two minutes.
    assert holder.transport.send("a", {"n": "bulk follows"})
    for _ in range(16):
        assert holder.transport.send("a", {"n": "bulk", "bulk": bytes(1024 * 1024)})
    recorder = leaders["a"].member.recorder
    await until(lambda: "bulk follows" in recorder.values_from("c"))
    await holder.request(b"2")
    assert recorder.values_from("c").count("bulk") < 16


async def test_queues_are_bounded_and_keep_the_newest_message(
    leaders: dict[str, Leader], holder: Holder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "REPLY_TIMEOUT_SECONDS", 60.0)
    holder.client.set_leader("a")
    await holder.request(b"1")
    leaders["a"].relay.freeze()
    server = leaders["a"].server
    for number in range(20_000):
        server.send("c", b"%d" % number * 100)
    assert len(server._streams["c"]._queue) <= MAX_QUEUED_MESSAGES
    leaders["a"].relay.heal()
    await until(lambda: holder.received[-1][1] == b"19999" * 100)
    for number in range(1000):
        holder.client.send(b"report %d" % number)
    await until(lambda: leaders["a"].received[-1] == ("c", b"report 999"))
    assert len(leaders["a"].received) < 500


@pytest.mark.parametrize("message", [b"nonsense", bytes(MAX_MESSAGE_BYTES + 1)], ids=["nonsense", "too long"])
async def test_invalid_message_closes_only_its_own_stream(
    leaders: dict[str, Leader], holder: Holder, message: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    async with Holder("b", {"a": leaders["a"]}).running() as other:
        for each in (holder, other):
            each.client.set_leader("a")
            await each.request(b"1")
        caplog.clear()
        holder.client.send(message)
        await until(lambda: "lease_stream_rejected" in caplog.messages)
        assert all(record.levelno == logging.WARNING for record in caplog.records)
        assert [vars(record)["peer"] for record in caplog.records if record.msg == "lease_stream_rejected"] == ["c"]
        await holder.request(b"2")
        await other.request(b"2")
        assert (holder.connection_count, other.connection_count) == (2, 1)


async def test_client_reconnects_after_an_invalid_reply(
    leaders: dict[str, Leader], holder: Holder, caplog: pytest.LogCaptureFixture
) -> None:
    holder.client.set_leader("a")
    holder.client.send(b"1")
    await until(lambda: holder.connection_count == 1)
    holder.client.send(b"spoil")
    await until(lambda: holder.connection_count == 2)
    assert "lease_stream_closed" in caplog.messages
    await holder.request(b"2")
    leaders["a"].server.send("c", bytes(5 * 1024 * 1024))  # This exceeds the channel's message size limit.
    await until(lambda: holder.connection_count == 3)
    await holder.request(b"3")


FOREIGN = replace(CertificateAuthority.create(), cluster_id=AUTHORITY.cluster_id)
SIBLING = replace(AUTHORITY, cluster_id="0" * 32)


@pytest.mark.parametrize(
    ("credentials", "status"),
    [
        (credentials_of("d"), grpc.StatusCode.PERMISSION_DENIED),
        (credentials_of("a"), grpc.StatusCode.PERMISSION_DENIED),
        (credentials_of("c", SIBLING), grpc.StatusCode.PERMISSION_DENIED),
        (replace(credentials_of("c", FOREIGN), ca=credentials_of("c").ca), grpc.StatusCode.UNAVAILABLE),
    ],
    ids=["not a member", "the server itself", "another cluster", "another CA"],
)
async def test_only_members_can_open_a_stream(
    leaders: dict[str, Leader], credentials: TlsCredentials, status: grpc.StatusCode
) -> None:
    channel_credentials = grpc.ssl_channel_credentials(credentials.ca, credentials.key, credentials.certificate)
    options = [("grpc.ssl_target_name_override", dns_name("a", CLUSTER_ID)), ("grpc.enable_retries", 0)]
    async with grpc.aio.secure_channel(leaders["a"].member.transport.address, channel_credentials, options) as channel:
        call = channel.stream_stream(f"/{SERVICE}/{STREAM}", None, None)(None)
        assert await call.code() == status
    assert leaders["a"].received == []


async def test_closed_streams_leave_no_threads(leaders: dict[str, Leader], holder: Holder) -> None:
    for number in range(5):
        holder.client.set_leader("a")
        await holder.request(b"%d" % number)
        holder.client.set_leader(None)
    await until(lambda: not [each for each in threading.enumerate() if each.name.startswith("lease-stream")])
