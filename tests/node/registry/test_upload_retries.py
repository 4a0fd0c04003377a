"""Tests for upload requests that a client sends again, with a model of the ways in which clients retry."""

from __future__ import annotations

import asyncio
import errno
import math
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from typing import Any, Final, Literal
from unittest.mock import AsyncMock, Mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from consensus.errors import LogError
from consensus.model.names import RepositoryName
from consensus.proposer import Proposer
from consensus.system.backlog import Backlog
from node.errors import ContentTooLarge, UploadOutOfOrder, UploadProgress
from node.http.errors import ClientClosedRequest
from node.registry import upload_retries, uploads
from node.registry.checks import AddGrant
from node.registry.intents import writer
from node.registry.purposes import CONTINUATION
from node.registry.upload_ids import UploadIds, with_offset
from node.registry.uploads import ChunkRange, UploadLimits, UploadService
from replication.stores import (
    MAX_RECEIVED_BODIES,
    BlobStore,
    DigestMismatch,
    ReceivedBody,
    StoreFull,
    UploadBusy,
)
from tests.support.content import MIB, noise, typed_digest
from tests.support.gateway.node import InProcessNode
from tests.support.seeds import examples
from tests.support.storage.memory_store import MemoryStore, MemoryUpload, MemoryUploads
from tests.support.storage.suite import STORE_ID, pull

APP = RepositoryName("team/app")
A, B, C = (noise(100, seed) for seed in "abc")
ZEROS = bytes(100)
LOST: Final = "lost response"
Fault = int | Literal["lost response"]  # A number is the percentage of the body that arrives before a disconnect.
Step = tuple[bytes, Sequence[Fault]]  # The bytes of one request, and the faults of its attempts before the last.


@dataclass(frozen=True)
class Style:
    """How a client behaves. One that `resumes` asks for the upload's status after a fault, and sends only the rest."""

    follows_location: bool = False
    sends_range: bool = False
    resumes: bool = False


FIRST_URL, FOLLOWER = Style(), Style(follows_location=True)
EXACT_STYLES = [
    FOLLOWER,
    Style(follows_location=True, resumes=True),
    Style(sends_range=True),
    Style(sends_range=True, resumes=True),
]
STYLES = [*EXACT_STYLES, FIRST_URL, Style(resumes=True)]


async def arriving(content: bytes, fault: Fault | None = None) -> AsyncIterator[bytes]:
    """Yield a request's body in three chunks, or a part of it followed by a disconnect."""
    received = content[: len(content) * fault // 100] if isinstance(fault, int) else content
    for third in range(3):
        yield received[len(received) * third // 3 : len(received) * (third + 1) // 3]
    if isinstance(fault, int):
        raise ClientClosedRequest


class ModelClient:
    """A client that pushes one blob. The last step of a push is the closing PUT, and may have no bytes."""

    def __init__(self, service: UploadService, blobs: BlobStore, style: Style) -> None:
        self.service, self.blobs, self.style = service, blobs, style
        self.url, self.position = "", 0

    async def begin(self) -> ModelClient:
        self.url = (await self.service.begin(CONTINUATION, APP, "sha256")).signed_id
        return self

    async def patch(self, *bodies: bytes, fault: Fault | None = None) -> None:
        """Send each body once. With a fault, the client learns nothing about the outcome."""
        for body in bodies:
            with suppress(ClientClosedRequest):
                progress = await self.service.append(
                    CONTINUATION, APP, self.url, arriving(body, fault), self._span(body)
                )
                if fault is None:
                    self._follow(progress)
                    self.position += len(body)

    async def put(self, blob: bytes, body: bytes = b"", fault: Fault | None = None, algorithm: str = "sha256") -> None:
        """Send the closing PUT, and check the stored blob."""
        digest = typed_digest(blob, algorithm)
        with suppress(ClientClosedRequest):
            await self.service.finish(
                CONTINUATION, APP, self.url, arriving(body, fault), span=self._span(body), digest=digest
            )
            assert await pull(self.blobs, digest) == blob
            return
        assert isinstance(fault, int)

    async def push(self, steps: Sequence[Step], algorithm: str = "sha256") -> None:
        blob, stop = b"".join(body for body, _ in steps), 0
        await self.begin()
        for number, (body, faults) in enumerate(steps, 1):
            stop += len(body)
            for fault in (*faults, None):
                try:
                    if number == len(steps):
                        await self.put(blob, blob[self.position :], fault, algorithm)
                    elif self.position < stop:
                        await self.patch(blob[self.position : stop], fault=fault)
                except UploadOutOfOrder as error:
                    if not (self.style.sends_range and LOST in faults):  # Only an acknowledged chunk gets 416.
                        raise
                    self.position = error.progress.offset
                if number == len(steps) and not isinstance(fault, int):
                    self.style = Style(sends_range=self.style.sends_range)  # A completed upload has no status.
                if fault is not None and self.style.resumes:
                    progress = await self.service.progress(APP, self.url)
                    self._follow(progress)
                    if progress.offset > 1:  # `Range: 0-0` does not show whether the first byte has arrived.
                        self.position = progress.offset

    def _follow(self, progress: UploadProgress) -> None:
        if self.style.follows_location:
            self.url = with_offset(progress.signed_id, progress.next_offset)

    def _span(self, body: bytes) -> ChunkRange | None:
        return ChunkRange(self.position, len(body)) if self.style.sends_range and body else None


def client_of(node: InProcessNode, style: Style) -> ModelClient:
    return ModelClient(node.registry.uploads, node.blobs, style)


def memory_client(style: Style, blob_bytes: int = MIB) -> ModelClient:
    """Return a client of a service that has its data in memory and no log."""
    blobs = MemoryStore(STORE_ID)
    service = UploadService(
        MemoryUploads(blobs),
        blobs,
        intents=AsyncMock(pending_writer=lambda *_: None),
        mount=lambda requester, repository, digest, source: asyncio.sleep(0, blobs.contains(digest)),
        upload_ids=UploadIds("1" * 32, b"s" * 32),
        limits=UploadLimits(1, 1, blob_bytes),
        writes=Backlog(),
        checks=Mock(
            authorize_add=lambda *_, **__: asyncio.sleep(0, AddGrant(math.inf, {})),
            reserving=lambda *_: nullcontext(),
        ),
    )
    return ModelClient(service, blobs, style)


@pytest.fixture
def no_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "propose_or_raise", AsyncMock())


SCENARIOS: dict[str, list[Step]] = {
    "lost responses": [(A, [LOST]), (B, [LOST, LOST]), (C, [LOST])],
    "broken requests": [(A, [40]), (B, [70, 20]), (C, [50, 100])],
    "broken retry of a lost response": [(A, []), (B, [LOST, 30]), (b"", [LOST])],
    "repeated content": [(A, []), (A, []), (B, []), (A, []), (A, [])],
    "repeated content with a lost response": [(A, []), (A, [LOST]), (A, []), (b"", [])],
    "content that begins like the previous request": [(A + B, []), (A + C, [60]), (A, []), (b"", [])],
    "sparse file": [*[(body, []) for body in (A, ZEROS, ZEROS, ZEROS) * 8], (B, [LOST]), (ZEROS, [50])],
}


@pytest.mark.slow
@pytest.mark.parametrize("style", [*EXACT_STYLES, FIRST_URL], ids=str)
async def test_push_succeeds_despite_retries(node: InProcessNode, style: Style) -> None:
    for steps in SCENARIOS.values():
        await client_of(node, style).push(steps)
        assert node.open_upload_count() == 0


async def test_sha512_digest_decides_between_retry_and_repeated_content(node: InProcessNode) -> None:
    for faults in ([], [LOST], [50]):
        steps: list[Any] = [(A, faults), (A, []), (B, [])]
        await client_of(node, FIRST_URL).push(steps, "sha512")


@pytest.mark.parametrize(
    ("requests", "blob"),
    [
        ([A, B, A + B + C], A + B + C),
        ([A, B, A, B, C], A + B + C),
        ([A, B, B + C], A + B + C),
        ([A, B + C, B, C], A + B + C),
        ([A, C + B], C + B),
        ([A, B, C, B], A + B + C),
    ],
    ids=["whole blob", "from the first request", "longer retry", "shorter retry", "different blob", "late duplicate"],
)
async def test_client_may_retry_with_other_boundaries(node: InProcessNode, requests: list[bytes], blob: bytes) -> None:
    client = await client_of(node, FIRST_URL).begin()
    await client.patch(*requests)
    await client.put(blob)


async def test_delayed_first_attempt_is_ignored(node: InProcessNode) -> None:
    client = await client_of(node, FOLLOWER).begin()
    await client.patch(A)
    early_url = client.url
    await client.patch(B, C)
    assert (await client.service.append(CONTINUATION, APP, early_url, arriving(B), None)).offset == 300
    await client.put(A + B + C)


async def test_failed_chunk_with_content_range_must_be_resent_unchanged(node: InProcessNode) -> None:
    client = await client_of(node, Style(sends_range=True)).begin()
    await client.patch(A, fault=50)
    with pytest.raises(UploadOutOfOrder, match="byte 50"):
        await client.patch(B)
    await client.put(A, A)


async def test_wrong_digest_is_still_rejected(node: InProcessNode) -> None:
    client = await client_of(node, FIRST_URL).begin()
    await client.patch(A, A, B)
    with pytest.raises(DigestMismatch):
        await client.put(A * 3 + B)
    assert node.open_upload_count() == 0


@pytest.mark.parametrize("style", [FIRST_URL, FOLLOWER, Style(sends_range=True)], ids=str)
async def test_final_put_is_resent_after_log_failure(
    node: InProcessNode, monkeypatch: pytest.MonkeyPatch, style: Style
) -> None:
    client = await client_of(node, style).begin()
    await client.patch(A, A)
    with monkeypatch.context() as failing:
        failing.setattr(Proposer, "propose", AsyncMock(side_effect=LogError("no quorum")))
        for _ in range(2):
            with pytest.raises(LogError):
                await client.put(A + A + B, B)
    await client.put(A + A + B, B)
    assert node.open_upload_count() == 0


async def test_stalled_retry_of_final_put_releases_committed_upload(
    node: InProcessNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upload_retries, "STALL_SECONDS", 0.05)
    client, has_started = await client_of(node, FOLLOWER).begin(), asyncio.Event()
    with monkeypatch.context() as failing, pytest.raises(LogError):  # noqa: PT012
        failing.setattr(Proposer, "propose", AsyncMock(side_effect=LogError("no quorum")))
        await client.put(A, A)

    async def stalling() -> AsyncIterator[bytes]:
        has_started.set()
        yield await asyncio.Future[bytes]()

    stalled = asyncio.create_task(
        client.service.finish(CONTINUATION, APP, client.url, stalling(), span=None, digest=typed_digest(A))
    )
    await has_started.wait()
    await client.put(A, A)
    with pytest.raises(UploadBusy):
        await stalled


@pytest.mark.usefixtures("no_log")
async def test_active_writer_is_not_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    """The writer keeps the upload while it waits for a slow disk, and while it is stalled but alone."""
    monkeypatch.setattr(upload_retries, "STALL_SECONDS", 0.02)
    monkeypatch.setattr(uploads, "LOCK_WAIT_SECONDS", 0.1)
    client, write = await memory_client(FOLLOWER).begin(), MemoryUpload.write

    async def slow_write(upload: MemoryUpload, chunk: bytes) -> None:
        if chunk == B:
            with pytest.raises(UploadBusy):
                await client.service.progress(APP, client.url)
        await write(upload, chunk)

    async def pausing() -> AsyncIterator[bytes]:
        yield A
        await asyncio.sleep(5 * upload_retries.STALL_SECONDS)
        yield B

    monkeypatch.setattr(MemoryUpload, "write", slow_write)
    assert (await client.service.append(CONTINUATION, APP, client.url, pausing(), None)).offset == 200


@pytest.mark.parametrize("style", [FIRST_URL, FOLLOWER, Style(sends_range=True)], ids=str)
async def test_request_is_resent_after_disk_was_full(
    node: InProcessNode, monkeypatch: pytest.MonkeyPatch, style: Style
) -> None:
    """Only the first batch of the request fits on the disk."""
    content, pwritev = noise(4 * MIB), os.pwritev

    def limited(descriptor: int, buffers: Sequence[bytes], position: int) -> int:
        if position > MIB:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return pwritev(descriptor, buffers, position)

    client = await client_of(node, style).begin()
    with monkeypatch.context() as full, pytest.raises(StoreFull):  # noqa: PT012
        full.setattr(os, "pwritev", limited)
        await client.patch(content[: 7 * MIB // 2])
    assert 0 < (await client.service.progress(APP, client.url)).offset < 3 * MIB
    await client.patch(content[: 7 * MIB // 2])
    await client.put(content, content[7 * MIB // 2 :])


async def test_corrected_copy_is_retried_after_disk_was_full(
    node: InProcessNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await client_of(node, FIRST_URL).begin()
    await client.patch(A, A)
    with monkeypatch.context() as full, pytest.raises(StoreFull):  # noqa: PT012
        full.setattr(node.blobs, "require_free_space", Mock(side_effect=StoreFull("full")))
        await client.put(A + A)
    await client.put(A + A)
    assert node.open_upload_count() == 0


@pytest.mark.usefixtures("no_log")
async def test_size_limit_counts_repeated_content_but_not_resent_bytes() -> None:
    await memory_client(FIRST_URL, 200).push([(A, [LOST, LOST]), (B, [90, 90]), (b"", [])])
    with pytest.raises(ContentTooLarge):
        await memory_client(FIRST_URL, 200).push([(A, []), (A, []), (A, [])])


@pytest.mark.slow
@pytest.mark.usefixtures("no_log")
@pytest.mark.parametrize("style", STYLES, ids=str)
async def test_retries_succeed_after_more_requests_than_an_upload_remembers(style: Style) -> None:
    steps: list[Step] = [(b"%08d" % number, []) for number in range(MAX_RECEIVED_BODIES + 10)]
    await memory_client(style).push([*steps, (A, [LOST]), (B, [50]), (C, [50])])


@pytest.mark.usefixtures("no_log")
@pytest.mark.parametrize("style", [FIRST_URL, FOLLOWER], ids=str)
async def test_more_equal_requests_than_an_upload_remembers_are_all_kept(style: Style) -> None:
    await memory_client(style).push([(ZEROS, [])] * (MAX_RECEIVED_BODIES + 10))


@pytest.mark.parametrize(("count", "size_bytes"), [(MAX_RECEIVED_BODIES, 1), (12, 1), (12, 256 * 1024)])
async def test_search_for_wrong_digest_is_bounded(monkeypatch: pytest.MonkeyPatch, count: int, size_bytes: int) -> None:
    """Each failed request doubles the number of combinations."""
    monkeypatch.setattr(upload_retries, "_MIN_SEARCH_BYTES", 32 * MIB)
    upload = await MemoryUploads(MemoryStore(STORE_ID)).begin()
    for start in range(0, count * size_bytes, size_bytes):
        await upload.write(bytes(size_bytes))
        upload.bodies.append(ReceivedBody(start, upload.offset, acknowledged=start % (4 * size_bytes) == 0))
    read = AsyncMock(wraps=upload.read)
    monkeypatch.setattr(upload, "read", read)
    assert await upload_retries.find_intended_ranges(upload, typed_digest(b"other")) is None
    assert 0 < read.await_count <= 2 * count + 1024
    assert sum(call.args[1] for call in read.await_args_list) <= 6 * upload.offset + 32 * MIB


FAULTS = st.just(LOST) | st.integers(0, 100)
LOW_ENTROPY = st.sampled_from([b"\0", bytes(4), bytes(8), b"ab", b"abab"]) | st.text("ab", min_size=1).map(str.encode)


def plans(bodies: st.SearchStrategy[bytes]) -> st.SearchStrategy[list[Step]]:
    """Generate pushes with any number of faults. The closing PUT often has no bytes."""
    faults = st.lists(FAULTS, max_size=4)
    patches, put = st.lists(st.tuples(bodies, faults), max_size=12), st.tuples(st.just(b"") | bodies, faults)
    return st.builds(lambda first, last: [*first, last], patches, put)


def run_push(style: Style, steps: Sequence[Step]) -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(writer, "propose_or_raise", AsyncMock())
        asyncio.run(memory_client(style).push(steps))


@settings(max_examples=examples(200))
@given(st.sampled_from(EXACT_STYLES), plans(LOW_ENTROPY | st.binary(min_size=1)))
@example(Style(follows_location=True, resumes=True), [(b"ab", [50, 50])])  # The status cannot show a single byte.
def test_client_that_states_its_offset_survives_any_faults(style: Style, steps: list[Step]) -> None:
    run_push(style, steps)


@settings(max_examples=examples(100))
@given(st.booleans(), plans(st.integers(16, 200).map(bytes)))
def test_client_that_keeps_first_url_survives_any_faults_if_content_does_not_repeat(
    resumes: bool, steps: list[Step]
) -> None:
    run_push(
        Style(resumes=resumes), [(noise(len(body), number), faults) for number, (body, faults) in enumerate(steps)]
    )


@settings(max_examples=examples(200))
@given(st.lists(LOW_ENTROPY, min_size=1, max_size=12), st.booleans(), st.data())
def test_client_that_keeps_first_url_survives_two_lost_responses_with_any_content(
    bodies: list[bytes], has_empty_put: bool, data: st.DataObject
) -> None:
    bodies += [b""] * has_empty_put
    faults = [data.draw(st.lists(st.integers(0, 100), max_size=1)) for _ in bodies]
    lost = data.draw(st.lists(st.integers(0, len(bodies) - 1), max_size=2))
    steps: list[Any] = [
        (body, data.draw(st.permutations([*faults[number], *[LOST] * lost.count(number)])))
        for number, body in enumerate(bodies)
    ]
    run_push(FIRST_URL, steps)
