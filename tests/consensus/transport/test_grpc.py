"""Tests of the gRPC transport on loopback: ordering, at-most-once delivery, limits, heartbeats and shutdown."""

from __future__ import annotations

import math
import threading

import grpc
import pytest

from consensus.system import clock
from consensus.transport import outbound
from consensus.transport.grpc import GrpcTransport
from consensus.transport.inbound import PeerAuthenticator
from consensus.transport.port import MAX_FRAME_BYTES
from tests.support.raft.transports import (
    CLUSTER_ID,
    TransportMember,
    credentials_of,
    transport_cluster,
)
from tests.support.waiting import eventually

pytestmark = pytest.mark.e2e

NAMES = ("eu-1", "us-1", "ap-1")


class ManualClock:
    """A monotonic clock that moves only when the test changes `now`, so that no link times out by itself."""

    def __init__(self) -> None:
        self.now = clock.monotonic()


@pytest.fixture
def manual_clock(monkeypatch: pytest.MonkeyPatch) -> ManualClock:
    manual = ManualClock()
    monkeypatch.setattr(clock, "monotonic", lambda: manual.now)
    return manual


def test_messages_arrive_in_order_between_all_members() -> None:
    with transport_cluster(*NAMES) as cluster:
        for n in range(300):
            for name in NAMES:
                for peer in cluster[name].peers:
                    assert cluster[name].send(peer, n)
        for name in NAMES:
            recorder = cluster[name].recorder
            for peer in cluster[name].peers:
                recorder.wait(lambda recorder=recorder, peer=peer: len(recorder.values_from(peer)) >= 300)  # type: ignore[misc]
                assert recorder.values_from(peer) == list(range(300))


def test_msgpack_values_arrive_unchanged_with_lists_as_tuples() -> None:
    message = {"bytes": b"\xff\x00", "text": "ä", "list": [1, [2.5, None]], "map": {"a": True}, "big": 2**63}
    with transport_cluster("a", "b") as cluster:
        assert cluster["a"].transport.send("b", message)
        cluster["b"].recorder.wait(lambda: bool(cluster["b"].recorder.messages))
        assert cluster["b"].recorder.messages == [("a", message | {"list": (1, (2.5, None))})]


def test_largest_message_arrives_and_invalid_sends_raise() -> None:
    with transport_cluster("a", "b") as cluster:
        transport, recorder = cluster["a"].transport, cluster["b"].recorder
        max_payload = MAX_FRAME_BYTES - len(b"\x81\xa1n\xc6....")
        with pytest.raises(ValueError, match="message too large"):
            transport.send("b", {"n": bytes(max_payload + 1)})
        assert transport.send("b", {"n": bytes(max_payload)})
        recorder.wait(lambda: bool(recorder.messages))
        assert recorder.values_from("a") == [bytes(max_payload)]
        assert not transport.send("c", {})  # There is no link to that node.
        with pytest.raises(TypeError):
            transport.send("b", {"n": object()})


def test_reconnects_never_duplicate_or_reorder_messages() -> None:
    with transport_cluster("a", "b") as cluster:
        sender, recorder = cluster["a"], cluster["b"].recorder
        n = 0
        for round_ in range(4):
            until = len(recorder.messages) + 50
            while len(recorder.messages) < until:
                n += sender.send("b", n)
            cluster.relays["b"].cut()
            cluster.relays["b"].heal()
            sender.recorder.wait(lambda cuts=round_ + 1: sender.recorder.links.count(("b", False)) == cuts)  # type: ignore[misc]
            sender.wait_linked("b")
        assert sender.send("b", "last")
        recorder.wait(lambda: "last" in recorder.values_from("a"))
        *received, _ = recorder.values_from("a")
        assert received == sorted(set(received))
        assert len(received) >= 200
        assert sender.recorder.links == [("b", True), *[("b", False), ("b", True)] * 4]


def test_messages_sent_while_the_link_is_down_are_dropped() -> None:
    with transport_cluster("a", "b") as cluster:
        sender = cluster["a"]
        cluster.relays["b"].cut()
        sender.wait_linked("b", up=False)
        assert not sender.send("b", "lost")
        cluster.relays["b"].heal()
        sender.wait_linked("b")
        assert sender.send("b", "kept")
        cluster["b"].recorder.wait(lambda: bool(cluster["b"].recorder.messages))
        assert cluster["b"].recorder.values_from("a") == ["kept"]


def test_new_stream_replaces_an_old_stream_that_is_still_open(manual_clock: ManualClock) -> None:
    """The old stream is stalled rather than broken. Its remaining messages must not be delivered later."""
    heartbeat = 0.1
    with transport_cluster("a", "b", heartbeat=heartbeat) as cluster:
        sender, recorder = cluster["a"], cluster["b"].recorder
        receiver_blocked = threading.Event()
        resume = threading.Event()

        def block(peer: str, message: dict[str, object]) -> None:
            if message["n"] == 1:
                receiver_blocked.set()
                assert resume.wait(30)

        # Wait for the reply to the first heartbeat. If it arrived after the clock jumps, it would keep the link up.
        eventually(lambda: sender.transport._links["b"]._attempt.pong_count)
        recorder.before_receive = block
        for n in (1, 2, 3):
            assert sender.send("b", n)
        assert receiver_blocked.wait(30)
        manual_clock.now += heartbeat  # The next heartbeat is stuck behind message 1.
        sender.transport._links["b"].tick(manual_clock.now)
        manual_clock.now += 4 * heartbeat
        sender.recorder.wait(lambda: ("b", False) in sender.recorder.links)
        sender.wait_linked("b")
        assert sender.send("b", 4)
        resume.set()
        recorder.wait(lambda: 4 in recorder.values_from("a"))
        assert recorder.values_from("a") == [1, 4]


def test_restarted_member_is_received_from_its_first_message() -> None:
    with transport_cluster("a", "b") as cluster:
        recorder = cluster["b"].recorder
        assert cluster["a"].send("b", "before")
        recorder.wait(lambda: recorder.values_from("a") == ["before"])
        cluster["a"].transport.close()
        restarted = cluster.start_member("a", incarnation=2)
        restarted.wait_linked("b")
        assert restarted.send("b", "after")
        recorder.wait(lambda: recorder.values_from("a") == ["before", "after"])
        cluster["b"].recorder.wait(lambda: cluster["b"].recorder.links[-2:] == [("a", False), ("a", True)])


def test_send_queue_is_bounded_in_messages_and_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbound, "QUEUE_MESSAGES", 100)
    with transport_cluster("a", "b", heartbeat=60.0) as cluster:  # The frozen link must not time out.
        cluster.relays["b"].freeze()
        sent = 0
        while cluster["a"].send("b", bytes(100_000)):
            sent += 1
        assert sent >= 100
        assert sent < 300, "the gRPC and socket buffers must be bounded too"
    monkeypatch.undo()
    with transport_cluster("a", "b", heartbeat=60.0) as cluster:  # The frozen link must not time out.
        cluster.relays["b"].freeze()
        sent = 0
        while cluster["a"].send("b", bytes(4 * 1024 * 1024)):
            sent += 1
        assert 7 <= sent <= 24, "the queue holds seven, and the buffers a few more"


def test_slow_receiver_applies_backpressure_to_one_sender_only() -> None:
    resume = threading.Event()
    with transport_cluster(*NAMES) as cluster:

        def block(peer: str, message: dict[str, object]) -> None:
            if peer == "eu-1":
                assert resume.wait(30)

        cluster["us-1"].recorder.before_receive = block
        sent = 0
        while cluster["eu-1"].send("us-1", bytes(1024 * 1024)):
            sent += 1
        assert sent < 100
        assert cluster["ap-1"].send("us-1", 1)
        cluster["us-1"].recorder.wait(lambda: cluster["us-1"].recorder.values_from("ap-1") == [1])
        assert cluster["us-1"].recorder.values_from("eu-1") == []
        resume.set()
        cluster["us-1"].recorder.wait(lambda: len(cluster["us-1"].recorder.values_from("eu-1")) == sent)


def test_round_trip_time_is_measured_only_while_both_links_work() -> None:
    started = clock.monotonic()
    with transport_cluster("a", "b") as cluster:
        transport = cluster["a"].transport
        eventually(lambda: transport.round_trip_seconds("b") is not None)
        measured = transport.round_trip_seconds("b")
        assert measured is not None
        assert 0 < measured < clock.monotonic() - started
        cluster.relays["b"].cut()
        cluster["a"].wait_linked("b", up=False)
        assert transport.round_trip_seconds("b") is None


def test_peer_that_cannot_connect_has_no_round_trip_time() -> None:
    with transport_cluster("a", "b", heartbeat=0.1) as cluster:
        transport = cluster["a"].transport
        eventually(lambda: transport.round_trip_seconds("b") is not None)
        cluster.relays["a"].freeze()
        eventually(lambda: transport.round_trip_seconds("b") is None and cluster["a"].recorder.is_linked("b"))


def test_unresponsive_link_goes_down_within_three_to_six_heartbeats_and_recovers(
    manual_clock: ManualClock, caplog: pytest.LogCaptureFixture
) -> None:
    heartbeat = 0.1
    with transport_cluster("a", "b", heartbeat=heartbeat) as cluster:
        sender = cluster["a"]
        eventually(lambda: sender.transport.round_trip_seconds("b") is not None)
        cluster.relays["b"].freeze()
        for _ in range(3):
            manual_clock.now += heartbeat
            sender.transport._links["b"].tick(manual_clock.now)
        assert sender.recorder.links == [("b", True)]
        manual_clock.now += 3 * heartbeat
        sender.recorder.wait(lambda: ("b", False) in sender.recorder.links)
        eventually(lambda: "TIMEOUT" in [vars(record).get("status") for record in caplog.records])
        cluster.relays["b"].heal()
        sender.wait_linked("b")
        assert sender.send("b", 1)
        cluster["b"].recorder.wait(lambda: cluster["b"].recorder.values_from("a") == [1])


@pytest.mark.parametrize(
    ("messages", "peer_silence", "all_silence", "heartbeats"),
    [
        pytest.param(5, 0.3, 0.3, 2, id="the peer responds"),
        pytest.param(0, 5.0, 0.3, 2, id="the members have nothing to send each other"),
        pytest.param(2, 5.0, 0.3, 22, id="the peer does not respond"),
        pytest.param(0, 5.0, 5.0, 22, id="no member is heard"),
    ],
)
def test_link_sends_a_heartbeat_in_every_interval_only_while_it_is_in_doubt(
    manual_clock, messages, peer_silence, all_silence, heartbeats
):
    with transport_cluster("a", "b", heartbeat=1000.0) as cluster:
        link = cluster["a"].transport._links["b"]
        attempt = link._attempt

        def pass_interval(*silences):
            eventually(lambda: attempt.awaited_since is None)
            manual_clock.now += 1000.0
            link.tick(manual_clock.now, *(1000.0 * silence for silence in silences))

        pass_interval(5.0, 5.0)  # The second round trip confirms the first one.
        eventually(lambda: attempt.pong_count == 2)
        for _ in range(22):
            attempt.messages_since_ping = messages
            pass_interval(peer_silence, all_silence)
        eventually(lambda: attempt.awaited_since is None)
        assert attempt.pong_count == 2 + heartbeats


def test_link_has_four_intervals_for_each_megabyte_of_a_backlog(manual_clock):
    with transport_cluster("a", "b", heartbeat=1000.0) as cluster:
        link = cluster["a"].transport._links["b"]
        eventually(lambda: link._attempt.pong_count)
        cluster.relays["b"].freeze()
        assert cluster["a"].send("b", bytes(outbound.HEARTBEAT_BYTES))
        eventually(lambda: link._attempt.awaited_since is not None)
        for intervals, is_up in ((3.9, True), (4.1, False)):
            link.tick(manual_clock.now + 1000.0 * intervals)
            assert cluster["a"].recorder.is_linked("b") is is_up


def test_slow_link_does_not_time_out(manual_clock: ManualClock) -> None:
    """The backlog takes five heartbeat intervals to arrive, and periodic heartbeats are queued behind it."""
    with transport_cluster("a", "b", heartbeat=1.0) as cluster:
        link, all_queued = cluster["a"].transport._links["b"], threading.Event()

        def receive_slowly(peer: str, message: dict[str, object]) -> None:
            assert all_queued.wait(30)
            eventually(lambda: manual_clock.now - (link._attempt.awaited_since or math.inf) < 2)  # Replies in flight.
            manual_clock.now += 5 / 40
            link.tick(manual_clock.now)

        cluster["b"].recorder.before_receive = receive_slowly
        for n in range(40):
            assert cluster["a"].transport.send("b", {"n": n, "bulk": bytes(256 * 1024)})
        all_queued.set()
        cluster["b"].recorder.wait(lambda: len(cluster["b"].recorder.messages) == 40)
        assert cluster["b"].recorder.values_from("a") == list(range(40))
        assert cluster["a"].recorder.links == [("b", True)]


def test_reconnects_continue_with_bounded_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbound, "MAX_BACKOFF_SECONDS", 0.15)
    with transport_cluster("a", "b") as cluster:
        closed = cluster["a"].transport._links["b"]._closed
        backoffs: list[float] = []

        def record_backoff(seconds: float) -> bool:
            backoffs.append(seconds)
            return threading.Event.wait(closed, seconds)

        monkeypatch.setattr(closed, "wait", record_backoff)
        relay = cluster.relays["b"]
        relay.cut()
        before = relay.accepted
        cluster["a"].wait_linked("b", up=False)
        eventually(lambda: relay.accepted >= before + 3 and len(backoffs) >= 4)
        assert cluster["a"].recorder.links == [("b", True), ("b", False)], "the outage must be reported once"
        relay.heal()
        cluster["a"].wait_linked("b")
        assert max(backoffs) == outbound.MAX_BACKOFF_SECONDS


def test_close_stops_all_threads_and_callbacks() -> None:
    with transport_cluster("warm", "up"):
        pass  # gRPC starts its own threads on first use, and keeps them.
    eventually(lambda: not [each for each in threading.enumerate() if "grpc" in each.name.lower()])
    before = set(threading.enumerate())
    with transport_cluster(*NAMES) as cluster:
        assert cluster["eu-1"].send("us-1", 1)
        cluster["us-1"].recorder.wait(lambda: cluster["us-1"].recorder.values_from("eu-1") == [1])
        cluster.relays["ap-1"].freeze()
        reported_links = list(cluster["eu-1"].recorder.links)
        raft_threads = {each for each in threading.enumerate() if each.name.startswith("raft-")}
        assert {"raft-heartbeat", "raft-link-us-1", "raft-call-us-1"} <= {each.name for each in raft_threads}
        assert all(each.daemon for each in set(threading.enumerate()) - before)
        for name in NAMES:
            cluster[name].transport.close()  # This must return although one relay stays frozen.
            cluster[name].transport.close()
        assert not cluster["eu-1"].send("us-1", 2)
        assert cluster["eu-1"].recorder.links == reported_links
        eventually(lambda: not [each for each in threading.enumerate() if each.name.startswith("raft-")])
    eventually(lambda: set(threading.enumerate()) <= before)


def test_close_returns_while_a_receiver_is_stuck(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("consensus.transport.grpc.CLOSE_TIMEOUT_SECONDS", 0.2)
    resume, stuck = threading.Event(), threading.Event()

    def block(peer: str, message: dict[str, object]) -> None:
        stuck.set()
        assert resume.wait(600)

    with transport_cluster("a", "b") as cluster:
        cluster["b"].recorder.before_receive = block
        assert cluster["a"].send("b", 1)
        assert stuck.wait(30)
        try:
            cluster["b"].transport.close()
            assert cluster["b"].recorder.messages == [], "the receiver must still be stuck"
        finally:
            resume.set()


def test_closing_an_unstarted_transport_frees_its_address() -> None:
    first = GrpcTransport("a", "127.0.0.1:0", {}, CLUSTER_ID, credentials_of("a"), incarnation=1)
    with pytest.raises(OSError, match="cannot listen on 127"):
        GrpcTransport("a", first.address, {}, CLUSTER_ID, credentials_of("a"), incarnation=2)
    first.close()
    first.start(lambda peer, message: None, lambda peer, up: None)
    again = GrpcTransport("a", first.address, {}, CLUSTER_ID, credentials_of("a"), incarnation=2)
    again.close()


def test_other_services_share_the_port_and_authenticate_callers() -> None:
    membership = PeerAuthenticator("a", frozenset({"b"}), CLUSTER_ID)

    def identify(request: bytes, context: grpc.ServicerContext) -> bytes:
        return request + membership.authenticate(context).name.encode()

    handler = grpc.method_handlers_generic_handler("Other", {"Who": grpc.unary_unary_rpc_method_handler(identify)})
    member = TransportMember("a", {"b": "127.0.0.1:1"}, handlers=[handler])
    member.start()
    keys = credentials_of("b")
    channel_credentials = grpc.ssl_channel_credentials(keys.ca, keys.key, keys.certificate)
    options = [("grpc.ssl_target_name_override", f"a.{CLUSTER_ID}.meridian")]
    try:
        with grpc.secure_channel(member.transport.address, channel_credentials, options) as channel:
            assert channel.unary_unary("/Other/Who", None, None)(b"I am ", timeout=30) == b"I am b"
    finally:
        member.transport.close()
