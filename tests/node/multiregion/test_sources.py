"""Tests of fetching from a source that stalls, disconnects or sends corrupt data, with or without a healthy source.

The faults are injected at each of the offsets in a fixed list. The fast tier runs every fault and every offset at least
once, and the slow tier runs the remaining combinations.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from itertools import product
from typing import Any

import httpx
import pytest

from consensus.model import parts
from replication.fetch import scheduler
from tests.support.content import noise, typed_digest
from tests.support.gateway.cluster import ClusterNode, InProcessCluster, two_regions
from tests.support.gateway.fake_peer import RangeRequest, fake_peer
from tests.support.gateway.node import error_code
from tests.support.gateway.replication import blob_url
from tests.support.http_server import on_uvloop
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.usefixtures("fetch_in_spans")]

PIECE = 256 * 1024
SIZE = 6 * PIECE + 1313
OFFSETS = {
    "first-byte": 0,
    "last-byte": SIZE - 1,
    "middle": 3 * PIECE + PIECE // 2,
    "second-part-start": 16 * 1024,
    "piece-end": PIECE - 1,
    "piece-start": 2 * PIECE,
    "second-byte": 1,
    "first-part-end": 16 * 1024 - 1,
    "early": 70_001,
    "last-part-start": SIZE - 1313,
}
Fault = Callable[[RangeRequest, bytes, int], Awaitable[None]]


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "PART_BYTES", PIECE)


def fault_cases(faults: Sequence[Fault], offsets: dict[str, int], *, fast: int) -> list[Any]:
    """Return a test case for each fault at each offset.

    The first `fast` cases on the diagonal of that table are in the fast tier. The others are in the slow tier.
    """
    names = [*offsets]
    diagonal = {(faults[step % len(faults)], names[step % len(names)]) for step in range(fast)}
    return [
        pytest.param(
            fault,
            offsets[name],
            id=f"{fault.__name__}-{name}",
            marks=() if (fault, name) in diagonal else pytest.mark.slow,
        )
        for fault, name in product(faults, names)
    ]


async def reset(request: RangeRequest, content: bytes, at: int) -> None:
    await request.send_partial(content, at)
    raise ConnectionError("injected failure")


async def stall(request: RangeRequest, content: bytes, at: int) -> None:
    await request.send_partial(content, at)
    await request.resume.wait()


async def trickle(request: RangeRequest, content: bytes, at: int) -> None:
    await request.send_partial(content, at)
    while not request.resume.is_set() and request.sent_until < request.stop - 1:
        await request.send_body(content[request.sent_until : request.sent_until + 1])
        request.sent_until += 1
        await asyncio.sleep(0.2)


async def send_response(request: RangeRequest, headers: dict[str, str], status: int = 206, body: bytes = b"") -> None:
    raw_headers = [
        (name.encode(), text.encode()) for name, text in {"content-length": str(len(body)), **headers}.items()
    ]
    await request.send({"type": "http.response.start", "status": status, "headers": raw_headers})
    await request.send_body(body, more=False)


async def wrong_size(request: RangeRequest, content: bytes, at: int) -> None:
    """Report a blob size that is too large."""
    headers = {"content-range": f"bytes {request.offset}-{request.stop - 1}/{SIZE + 1 + at}"}
    await send_response(request, headers, body=content[request.offset : request.stop])


async def wrong_range(request: RangeRequest, content: bytes, at: int) -> None:
    """Report a different range from the requested one."""
    headers = {"content-range": f"bytes {request.offset + 1 + at}-{request.stop + at}/{SIZE}"}
    await send_response(request, headers, body=content[request.offset : request.stop])


async def long_body(request: RangeRequest, content: bytes, at: int) -> None:
    """Send more bytes than the Content-Range header declares."""
    headers = {"content-range": f"bytes {request.offset}-{request.stop - 1}/{SIZE}"}
    await send_response(request, headers, body=content[request.offset : request.stop] + bytes(1 + at))


async def short_body(request: RangeRequest, content: bytes, at: int) -> None:
    """Send a complete response with fewer bytes than the Content-Range header declares."""
    headers = {"content-range": f"bytes {request.offset}-{request.stop - 1}/{SIZE}"}
    await send_response(request, headers, body=content[request.offset : max(request.offset, min(at, request.stop - 1))])


async def invalid_size(request: RangeRequest, content: bytes, at: int) -> None:
    headers = {"content-range": f"bytes {request.offset}-{request.stop - 1}/{'9' * 5000 if at % 2 else '-1'}"}
    await send_response(request, headers, body=content[request.offset : request.stop])


async def server_error(request: RangeRequest, content: bytes, at: int) -> None:
    await send_response(request, {}, status=500 + at % 5, body=b"no")


async def ignore_range(request: RangeRequest, content: bytes, at: int) -> None:
    """Ignore the requested range and send the whole blob."""
    await send_response(request, {}, status=200, body=content)


async def flip_bit(request: RangeRequest, content: bytes, at: int) -> None:
    await request.send_all(content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :])


async def zero_tail(request: RangeRequest, content: bytes, at: int) -> None:
    await request.send_all(content[:at] + bytes(len(content) - at))


PROTOCOL_FAULTS: list[Fault] = [
    reset,
    wrong_size,
    wrong_range,
    long_body,
    short_body,
    invalid_size,
    server_error,
    ignore_range,
]
STALL_FAULTS: list[Fault] = [stall, trickle]
CORRUPTION_FAULTS: list[Fault] = [flip_bit, zero_tail]


async def assert_pulls_succeed(cluster: InProcessCluster, fault: Fault, at: int, clients: int = 3) -> None:
    content = noise(SIZE, f"{fault.__name__} {at} {clients}")

    async def serve(request: RangeRequest) -> None:
        await fault(request, content, at)

    async with fake_peer(cluster, "ap", serve) as ap, two_regions(cluster) as (eu, us):
        digest = await eu.push(content)
        await us.record_blob(content, ap.store, eu.store_id)
        us.prefer_sources(ap.store, eu.store_id)
        answers = await asyncio.gather(*(us.client.get(blob_url(digest)) for _ in range(clients)))
        assert [answer.content == content for answer in answers] == [True] * clients
        assert ap.offsets
        assert await us.wait_for_blob(digest)
        if fault in CORRUPTION_FAULTS:
            await until(lambda: us.fetcher._blocklist._blocked)


@on_uvloop
@pytest.mark.parametrize(("fault", "at"), fault_cases([*PROTOCOL_FAULTS, *CORRUPTION_FAULTS], OFFSETS, fast=10))
async def test_faulty_source_is_hidden_from_clients(cluster: InProcessCluster, fault: Fault, at: int) -> None:
    await assert_pulls_succeed(cluster, fault, at)


@on_uvloop
@pytest.mark.parametrize(("fault", "at"), fault_cases(STALL_FAULTS, OFFSETS, fast=2))
async def test_stalled_source_does_not_block_clients(
    cluster: InProcessCluster, fault: Fault, at: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler, "SILENCE_SECONDS", 0.3)
    monkeypatch.setattr(scheduler, "WINDOW_SECONDS", 0.5)
    await assert_pulls_succeed(cluster, fault, at)


@on_uvloop
@pytest.mark.parametrize(
    ("fault", "at"),
    fault_cases([reset, trickle, flip_bit], {"first-byte": 0, "last-byte": SIZE - 1, "middle": 3 * PIECE + 5}, fast=3),
)
async def test_faulty_source_is_hidden_from_many_concurrent_clients(
    cluster: InProcessCluster, fault: Fault, at: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if fault in STALL_FAULTS:
        monkeypatch.setattr(scheduler, "SILENCE_SECONDS", 0.3)
        monkeypatch.setattr(scheduler, "WINDOW_SECONDS", 0.5)
    await assert_pulls_succeed(cluster, fault, at, clients=16)


async def flip_bit_and_stall(request: RangeRequest, content: bytes, at: int) -> None:
    """Send corrupt data and stall before the end of each range, so that no single source sends a whole corrupt part."""
    await request.send_partial(content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :], request.stop - 100)
    await request.resume.wait()


@on_uvloop
@pytest.mark.parametrize(
    "at", [PIECE + 7, *(pytest.param(at, marks=pytest.mark.slow) for at in (PIECE - 101, 3 * PIECE + 7))]
)
async def test_pull_recovers_from_corruption_that_cannot_be_attributed(
    cluster: InProcessCluster, at: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler, "SILENCE_SECONDS", 0.3)
    monkeypatch.setattr(scheduler, "WINDOW_SECONDS", 0.5)
    content = noise(SIZE, f"unnamed {at}")
    async with (
        fake_peer(cluster, "ap", lambda request: flip_bit_and_stall(request, content, at)) as ap,
        two_regions(cluster) as (eu, us),
    ):
        digest = await eu.push(content)
        await us.record_blob(content, ap.store, eu.store_id)
        us.prefer_sources(ap.store, eu.store_id)
        assert (await us.client.get(blob_url(digest))).content == content
        assert await us.wait_for_blob(digest)


async def pull(us: ClusterNode, digest: str, content: bytes, first: int, stop: int) -> tuple[int, bytes]:
    """Pull a range, and return the status and the bytes that arrived before the response ended or was aborted."""
    received = b""
    async with us.client.stream("GET", blob_url(digest), headers={"range": f"bytes={first}-{stop - 1}"}) as answer:
        with contextlib.suppress(httpx.TransportError):
            async for chunk in answer.aiter_raw():
                received += chunk
        return answer.status_code, received


@on_uvloop
@pytest.mark.parametrize(("fault", "at"), fault_cases(CORRUPTION_FAULTS, OFFSETS, fast=2))
@pytest.mark.parametrize("first", [0, PIECE + 1])
async def test_corrupt_data_from_only_source_never_reaches_client(
    cluster: InProcessCluster, fault: Fault, at: int, first: int
) -> None:
    content = noise(SIZE, f"alone {fault.__name__} {at} {first}")

    async def serve(request: RangeRequest) -> None:
        await fault(request, content, at)

    async with fake_peer(cluster, "ap", serve) as ap, two_regions(cluster) as (eu, us):
        digest = await us.record_blob(content, ap.store)
        status, received = await pull(us, digest, content, first, SIZE)
        if status != 503:
            assert status == 206
            assert content[first:].startswith(received)
            if first <= at:
                assert len(received) <= parts.part_start(parts.part_at(at)) - first
        await us.wait_for_downloads()
        assert not await us.has_blob(digest)
        assert (await us.client.get(blob_url(digest))).status_code == 503
        requests_before = len(ap.offsets)
        await eu.push(content)
        await us.record_blob(content, eu.store_id)
        assert (await us.client.get(blob_url(digest))).content == content
        assert len(ap.offsets) == requests_before


@on_uvloop
async def test_corrupt_small_blob_is_transparently_fetched_from_another_source(
    cluster: InProcessCluster,
) -> None:
    content = noise(PIECE, "small")

    async def serve(request: RangeRequest) -> None:
        await flip_bit(request, content, 9)

    async with fake_peer(cluster, "ap", serve) as ap, two_regions(cluster) as (eu, us):
        digest = await eu.push(content)
        await us.record_blob(content, ap.store, eu.store_id)
        us.prefer_sources(ap.store, eu.store_id)
        answer = await us.client.get(blob_url(digest), headers={"range": "bytes=0-99"})
        assert (answer.status_code, answer.content) == (206, content[:100])
        assert ap.offsets == [0]


@on_uvloop
@pytest.mark.parametrize("fault", [stall, trickle, server_error, wrong_size], ids=lambda fault: fault.__name__)
async def test_failure_of_only_source_returns_503_with_digest(
    cluster: InProcessCluster, fault: Fault, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("FIRST_BYTE_SECONDS", "STALL_SECONDS"):
        monkeypatch.setattr(scheduler, name, 0.3)
    content = noise(1000, "alone")

    async def serve(request: RangeRequest) -> None:
        await fault(request, content, 0)

    async with fake_peer(cluster, "ap", serve) as ap, two_regions(cluster) as (_, us):
        digest = await us.record_blob(content, ap.store)
        answer = await us.client.get(blob_url(digest))
        assert (answer.status_code, error_code(answer)) == (503, "UNAVAILABLE")
        assert answer.json()["errors"][0]["detail"]["digest"] == digest
        assert int(answer.headers["retry-after"]) > 0
        assert us.state_reader.read_blocking(lambda txn: txn.blob_locations(typed_digest(content))) == [ap.store]
