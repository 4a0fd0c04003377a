"""Tests for snapshot transfer over real gRPC connections, with broken streams, corrupt data and failing senders."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import msgpack
import pytest

from consensus.db.snapshot import CHUNK_BYTES, SnapshotMeta
from consensus.errors import SnapshotFull, SnapshotRejected, SnapshotUnavailable
from consensus.snapshots import service
from consensus.snapshots.download import PartialSnapshot
from consensus.snapshots.service import SERVICE, SnapshotFetcher, SnapshotService
from consensus.snapshots.store import SnapshotStore
from consensus.state.machine import StateMachine
from tests.support.consensus import states
from tests.support.consensus.states import CLUSTER, take_snapshot
from tests.support.waiting import eventually

pytestmark = pytest.mark.e2e

ReadHandler = Callable[[bytes, grpc.ServicerContext], Iterator[bytes]]


@dataclass(frozen=True)
class Sender:
    """A node that stores a snapshot and serves it."""

    store: SnapshotStore

    def take(self, upto: int) -> SnapshotMeta:
        with states.state_at(upto) as state:
            return take_snapshot(self.store, state, term=2)


def sender(directory: Path) -> Sender:
    return Sender(SnapshotStore.open(directory / "snapshots"))


@contextmanager
def serve(
    answer: ReadHandler | SnapshotService, *, port: int = 0, threads: int = 8
) -> Iterator[tuple[grpc.Channel, int]]:
    """Start a gRPC server for the service or handler, and yield a channel to it and its port."""
    if isinstance(answer, SnapshotService):
        handler = answer.handler()
    else:
        methods = {"Read": grpc.unary_stream_rpc_method_handler(answer)}
        handler = grpc.method_handlers_generic_handler(SERVICE, methods)
    server = grpc.server(ThreadPoolExecutor(threads), options=[("grpc.so_reuseport", 0)])
    server.add_generic_rpc_handlers((handler,))
    bound = server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    try:
        with channel_to(bound) as channel:
            yield channel, bound
    finally:
        server.stop(None).wait()


@contextmanager
def channel_to(port: int) -> Iterator[grpc.Channel]:
    options = [
        ("grpc.initial_reconnect_backoff_ms", 20),
        ("grpc.min_reconnect_backoff_ms", 20),
        ("grpc.max_reconnect_backoff_ms", 50),
        ("grpc.use_local_subchannel_pool", 1),
    ]
    with grpc.insecure_channel(f"127.0.0.1:{port}", options) as channel:
        yield channel


@pytest.fixture
def node(tmp_path: Path) -> Sender:
    return sender(tmp_path / "a")


@pytest.fixture
def partial(tmp_path: Path) -> Iterator[PartialSnapshot]:
    with closing(PartialSnapshot.open(tmp_path / "incoming")) as opened:
        yield opened


def real_service(node: Sender) -> SnapshotService:
    return SnapshotService(node.store, CLUSTER)


def header_for(metadata: SnapshotMeta, offset: int = 0) -> bytes:
    packed: bytes = msgpack.packb(("ok", metadata.encode(), offset))
    return packed


def content_of(node: Sender) -> bytes:
    reader, _ = node.store.read()
    with closing(reader):
        return b"".join(iter_chunks(reader.chunk))


def iter_chunks(chunk: Callable[[int], bytes]) -> Iterator[bytes]:
    offset = 0
    while found := chunk(offset):
        yield found
        offset += len(found)


def fetch(partial: PartialSnapshot, *channels: grpc.Channel, after: int = 0, seconds: float = 60.0) -> None:
    SnapshotFetcher(partial, CLUSTER, after=after).fetch(channels, seconds=seconds)


# Successful transfers


@pytest.mark.slow
def test_fetched_snapshot_becomes_the_receiver_state(tmp_path: Path, node: Sender, partial: PartialSnapshot) -> None:
    metadata = node.take(3000)
    with closing(StateMachine.open(tmp_path / "b", CLUSTER)) as state, serve(real_service(node)) as (channel, _):
        states.advance(state, 10)
        fetch(partial, channel, after=state.applied)
        verified = partial.verify(CLUSTER)
        assert verified.metadata == metadata
        state.install(verified)
        partial.discard()
        states.advance(state, 3010)
        assert state.hash() == states.hash_at(3010)


@pytest.mark.slow
def test_concurrent_receivers_fetch_the_same_snapshot(tmp_path: Path, node: Sender) -> None:
    metadata = node.take(2000)

    def receive(number: int) -> str:
        with closing(PartialSnapshot.open(tmp_path / f"incoming-{number}")) as partial:
            fetch(partial, channel)
            return partial.verify(CLUSTER).metadata.name

    with serve(real_service(node)) as (channel, _), ThreadPoolExecutor(8) as pool:
        assert set(pool.map(receive, range(8))) == {metadata.name}  # Twice as many receivers as MAX_STREAMS.


def test_state_with_too_many_chunks_is_sent_in_larger_ones(
    tmp_path: Path, node: Sender, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("consensus.db.snapshot.MAX_CHUNKS", 2)
    metadata = node.take(2000)
    content = content_of(node)
    assert CHUNK_BYTES < metadata.chunk_bytes < len(content)

    with closing(PartialSnapshot.open(tmp_path / "incoming")) as interrupted:
        interrupted.begin(metadata)
        interrupted.add(content[: metadata.chunk_bytes])

    with closing(PartialSnapshot.open(tmp_path / "incoming")) as resumed, serve(real_service(node)) as (channel, _):
        assert resumed.offset == metadata.chunk_bytes
        fetch(resumed, channel)
        assert resumed.verify(CLUSTER).path.read_bytes() == content

        resumed.discard()
        fetch(resumed, channel)
        assert resumed.verify(CLUSTER).path.read_bytes() == content


# Interrupted streams


class FlakySender:
    """A handler that aborts each stream after `chunks` chunks, and records the offset at which each stream started.

    With `wrong`, it sends one corrupt chunk before it aborts.
    """

    def __init__(self, node: Sender, *, chunks: int, wrong: bool = False) -> None:
        self.node = node
        self.chunks = chunks
        self.wrong = wrong
        self.starts: list[int] = []

    def __call__(self, request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        _, name, offset, _ = msgpack.unpackb(request)
        reader, start = self.node.store.read(name, offset)
        self.starts.append(start)
        with closing(reader):
            yield header_for(reader.metadata, start)
            for number in range(self.chunks):
                yield reader.chunk(start + number * CHUNK_BYTES)
            if self.wrong:
                yield bytes(CHUNK_BYTES)
        context.abort(grpc.StatusCode.UNAVAILABLE, "interrupted")


@pytest.mark.parametrize("wrong", [False, True], ids=["aborted", "corrupt chunk"])
def test_failed_stream_resumes_after_its_last_good_chunk(node: Sender, partial: PartialSnapshot, wrong: bool) -> None:
    node.take(3000)
    flaky = FlakySender(node, chunks=1, wrong=wrong)
    with serve(flaky) as (channel, _):
        fetch(partial, channel)
    assert partial.verify(CLUSTER).path.read_bytes() == content_of(node)
    assert flaky.starts == list(range(0, len(flaky.starts) * CHUNK_BYTES, CHUNK_BYTES))
    assert len(flaky.starts) > 2


def test_transfer_resumes_after_sender_restart(tmp_path: Path, node: Sender, partial: PartialSnapshot) -> None:
    metadata = node.take(3000)
    with serve(FlakySender(node, chunks=2)) as (channel, port):
        receive_until_aborted(partial, channel)
    assert partial.offset == 2 * CHUNK_BYTES
    restarted = sender(tmp_path / "a")
    flaky = FlakySender(restarted, chunks=100)
    with serve(flaky, port=port), channel_to(port) as again:
        fetch(partial, again)
    assert flaky.starts == [2 * CHUNK_BYTES]
    assert partial.verify(CLUSTER).metadata == metadata


def receive_until_aborted(partial: PartialSnapshot, channel: grpc.Channel) -> None:
    with pytest.raises(SnapshotUnavailable, match="stream failed"):
        SnapshotFetcher(partial, CLUSTER, after=0)._receive(channel, 30.0)


def test_transfer_restarts_when_the_sender_has_replaced_its_snapshot(node: Sender, partial: PartialSnapshot) -> None:
    node.take(2000)
    with serve(FlakySender(node, chunks=1)) as (channel, _):
        receive_until_aborted(partial, channel)
    newest = node.take(3000)
    with serve(real_service(node)) as (channel, _):
        fetch(partial, channel)
    assert partial.verify(CLUSTER).metadata == newest


@pytest.mark.slow
def test_fetcher_switches_sender_when_one_is_down(tmp_path: Path, node: Sender, partial: PartialSnapshot) -> None:
    node.take(2000)
    with serve(FlakySender(node, chunks=1)) as (channel, port):
        receive_until_aborted(partial, channel)
    other = sender(tmp_path / "b")
    with serve(real_service(other)) as (second, _), channel_to(port) as dead:
        metadata = other.take(2500)
        fetch(partial, dead, second)
    assert partial.verify(CLUSTER).metadata == metadata


def test_fetcher_switches_sender_after_corrupt_chunks(node: Sender, partial: PartialSnapshot) -> None:
    node.take(2000)
    with serve(FlakySender(node, chunks=0, wrong=True)) as (faulty, _), serve(real_service(node)) as (channel, _):
        fetch(partial, faulty, channel)
    assert partial.complete


@pytest.mark.parametrize(
    "messages",
    [[], [b""], [b"\xc1"], [msgpack.packb(["ok"])], [msgpack.packb(["ok", b"garbage", 0])], [bytes(CHUNK_BYTES)]],
    ids=["no messages", "empty header", "invalid msgpack", "short header", "invalid metadata", "no header"],
)
def test_fetcher_switches_sender_after_a_malformed_response(
    node: Sender, partial: PartialSnapshot, messages: list[bytes]
) -> None:
    node.take(500)

    def garbage(_: bytes, __: grpc.ServicerContext) -> Iterator[bytes]:
        yield from messages

    with serve(garbage) as (faulty, _), serve(real_service(node)) as (channel, _):
        fetch(partial, faulty, channel)
    assert partial.verify(CLUSTER).path.read_bytes() == content_of(node)


def test_stream_starting_at_the_wrong_offset_is_rejected(node: Sender, partial: PartialSnapshot) -> None:
    metadata = node.take(2000)

    def skipping(_: bytes, __: grpc.ServicerContext) -> Iterator[bytes]:
        yield header_for(metadata, CHUNK_BYTES)
        yield content_of(node)[CHUNK_BYTES : 2 * CHUNK_BYTES]

    flaky = FlakySender(node, chunks=100)
    with serve(skipping) as (faulty, _), serve(flaky) as (channel, _):
        fetch(partial, faulty, channel)
    assert flaky.starts == [0]
    assert partial.verify(CLUSTER).path.read_bytes() == content_of(node)


# Rejected requests and snapshots


def test_sender_and_receiver_both_reject_another_cluster(node: Sender, partial: PartialSnapshot) -> None:
    metadata = node.take(100)
    with (
        serve(real_service(node)) as (channel, _),
        pytest.raises(SnapshotRejected, match="node belongs to another cluster"),
    ):
        SnapshotFetcher(partial, "other", after=0).fetch([channel], seconds=30.0)

    def skip_cluster_check(_: bytes, __: grpc.ServicerContext) -> Iterator[bytes]:
        yield header_for(metadata)

    with (
        serve(skip_cluster_check) as (channel, _),
        pytest.raises(SnapshotRejected, match="snapshot belongs to cluster"),
    ):
        SnapshotFetcher(partial, "other", after=0).fetch([channel], seconds=30.0)
    assert partial.name == ""


def test_sender_requests_a_new_snapshot_instead_of_sending_a_stale_one(node: Sender, partial: PartialSnapshot) -> None:
    wanted: list[int] = []

    def take_one(after: int) -> None:
        wanted.append(after)
        if len(wanted) == 3:
            node.take(700)

    node.take(500)
    with serve(SnapshotService(node.store, CLUSTER, take_one)) as (channel, _):
        fetch(partial, channel, after=500)
    assert wanted == [500] * 3
    assert partial.applied == 700


@pytest.mark.slow
def test_partial_download_of_a_stale_snapshot_is_discarded(node: Sender, partial: PartialSnapshot) -> None:
    node.take(2000)
    with serve(FlakySender(node, chunks=1)) as (channel, _):
        receive_until_aborted(partial, channel)
    newest = node.take(2500)
    flaky = FlakySender(node, chunks=100)
    with serve(flaky) as (channel, _):
        fetch(partial, channel, after=2000)
    assert (partial.name, flaky.starts) == (newest.name, [0])


@pytest.mark.parametrize(
    ("request_", "timeout", "status"),
    [
        pytest.param(b"", 9, "invalid", id="empty"),
        pytest.param(b"\xc1", 9, "invalid", id="invalid msgpack"),
        pytest.param(bytes(100_000), 9, "invalid", id="too large"),
        pytest.param(msgpack.packb([CLUSTER, "../../etc/passwd", 0, 0]), 9, "invalid", id="invalid name"),
        pytest.param(msgpack.packb([CLUSTER, "", "0", 0]), 9, "invalid", id="invalid offset"),
        pytest.param(msgpack.packb([CLUSTER, "", 0, 0]), None, "invalid", id="no deadline"),
        pytest.param(msgpack.packb([CLUSTER, "", 0, 0]), 9999, "invalid", id="deadline too long"),
        pytest.param(msgpack.packb(["other", "", 0, 0]), 9, "refused", id="another cluster"),
        pytest.param(msgpack.packb([CLUSTER, "", 0, 0]), 9, "none", id="no snapshot"),
    ],
)
def test_unservable_request_gets_an_error_status(
    node: Sender, request_: bytes, timeout: float | None, status: str
) -> None:
    with serve(real_service(node)) as (channel, _):
        call = channel.unary_stream(f"/{SERVICE}/Read", None, None)
        (answer,) = call(request_, timeout=timeout)
    assert msgpack.unpackb(answer)[0] == status


# Limits and cancellation


@pytest.mark.slow
def test_sender_reports_busy_at_the_stream_limit(node: Sender) -> None:
    node.take(8000)
    request = msgpack.packb([CLUSTER, "", 0, 0])
    with serve(real_service(node)) as (channel, _):
        call = channel.unary_stream(f"/{SERVICE}/Read", None, None)
        streams: list[Any] = [call(request, timeout=60) for _ in range(service.MAX_STREAMS)]
        heads = [msgpack.unpackb(next(iter(stream)))[0] for stream in streams]
        (busy,) = call(request, timeout=60)
        assert (heads, msgpack.unpackb(busy)[0]) == (["ok"] * service.MAX_STREAMS, "busy")
        for stream in streams:
            stream.cancel()
        eventually(lambda: msgpack.unpackb(next(iter(call(request, timeout=60))))[0] != "busy")


def test_unresponsive_sender_is_abandoned_at_the_deadline(node: Sender, partial: PartialSnapshot) -> None:
    node.take(500)
    ended = threading.Event()

    def silent(_: bytes, __: grpc.ServicerContext) -> Iterator[bytes]:
        ended.wait(600)
        yield b""

    with serve(silent) as (silent_channel, _), serve(real_service(node)) as (channel, _):
        try:
            SnapshotFetcher(partial, CLUSTER, after=0, stream_seconds=0.3).fetch([silent_channel, channel], seconds=60)
            assert partial.complete
            partial.discard()
            # The stream deadline exceeds the test's timeout, so only the overall deadline can end this fetch in time.
            fetcher = SnapshotFetcher(partial, CLUSTER, after=0, stream_seconds=service.MAX_STREAM_SECONDS)
            with pytest.raises(SnapshotUnavailable, match="could not download a snapshot within"):
                fetcher.fetch([silent_channel], seconds=0.5)
        finally:
            ended.set()


def test_fetch_without_senders_fails(partial: PartialSnapshot) -> None:
    with pytest.raises(SnapshotUnavailable, match="no sender"):
        fetch(partial)


def test_cancel_stops_current_and_future_fetches(node: Sender, partial: PartialSnapshot) -> None:
    node.take(2000)
    first_chunk_sent, ended = threading.Event(), threading.Event()
    content = content_of(node)
    metadata = node.store.newest
    assert metadata is not None

    def stalling(_: bytes, __: grpc.ServicerContext) -> Iterator[bytes]:
        yield header_for(metadata)
        yield content[:CHUNK_BYTES]
        first_chunk_sent.set()
        ended.wait(60)

    fetcher = SnapshotFetcher(partial, CLUSTER, after=0)
    with serve(stalling) as (channel, _), ThreadPoolExecutor(1) as pool:
        running = pool.submit(fetcher.fetch, [channel], seconds=60.0)
        assert first_chunk_sent.wait(30)
        fetcher.cancel()
        with pytest.raises(SnapshotUnavailable, match="cancelled"):
            running.result(30)
        ended.set()
        with pytest.raises(SnapshotUnavailable, match="cancelled"):
            fetcher.fetch([channel], seconds=60.0)


def test_full_disk_ends_the_transfer_without_retry(tmp_path: Path, node: Sender) -> None:
    node.take(500)
    with (
        closing(PartialSnapshot.open(tmp_path / "incoming", free_bytes=2**60)) as partial,
        serve(real_service(node)) as (channel, _),
    ):
        with pytest.raises(SnapshotFull, match="must stay free"):
            fetch(partial, channel)
        assert list((tmp_path / "incoming").iterdir()) == []
