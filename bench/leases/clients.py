"""Registry clients for the lease benchmarks, one per region, that record every request and response."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from random import Random
from typing import Literal, Self

import aiohttp
from yarl import URL

from bench.leases.bounds import SETTLE_SECONDS
from chaos.harness import images, oci
from chaos.harness.cluster import ProcessCluster
from chaos.harness.history import Write
from chaos.harness.images import Descriptor
from consensus.system.clock import monotonic

REPOSITORY = "bench/leases"
REQUEST_TIMEOUT_SECONDS = 20.0

_STARTUP_TIMEOUT_SECONDS = 90.0
_MAX_IN_FLIGHT = 200
_SEED_CONCURRENCY = 40
_BLOB_BYTES = 20_000

RequestKind = Literal["tag", "digest", "blob", "push", "open", "upload"]
Action = Callable[[], Awaitable[object]]


@dataclass(frozen=True, slots=True)
class RecordedResponse:
    """The outcome of one request.

    `status` is 0 if no response arrived. Timestamps come from CLOCK_MONOTONIC. `digest` is the digest of the body that
    was received or sent. `age` (in seconds) and `index` are set if the response was marked stale.
    """

    region: str
    kind: RequestKind
    name: str
    started: float
    ended: float
    status: int
    digest: str | None = None
    age: float | None = None
    index: int | None = None
    explained: str = ""
    location: str = ""

    def __str__(self) -> str:
        """Return a one-line summary."""
        name = "" if self.kind == "open" else f" {self.name[:20]}"
        details = f", stale {self.age:g} s" if self.age is not None else ""
        details += f", index {self.index}" if self.index is not None else ""
        details += f", read mode {self.explained}" if self.explained else ""
        outcome = f"{self.status} {(self.digest or '')[:20]}".strip() if self.status else "no response"
        return (
            f"{self.kind}{name} in {self.region} at {self.started:.2f}: {outcome}{details} after {self.seconds:.2f} s"
        )

    @property
    def seconds(self) -> float:
        """The duration of the request."""
        return self.ended - self.started

    @property
    def is_write(self) -> bool:
        """Whether the request modifies the registry."""
        return self.kind in {"push", "open", "upload"}

    @property
    def is_ok(self) -> bool:
        """Whether the request succeeded and the response was not marked stale."""
        return self.status in {200, 201, 202} and self.age is None


@dataclass(eq=False, slots=True)
class RequestHistory:
    """All responses in order of completion, and the writes to each tag."""

    responses: list[RecordedResponse] = field(default_factory=list)
    writes: defaultdict[str, list[Write]] = field(default_factory=lambda: defaultdict(list))

    def copy(self) -> RequestHistory:
        """Return a copy of the current history."""
        return RequestHistory(
            list(self.responses), defaultdict(list, {tag: list(writes) for tag, writes in self.writes.items()})
        )

    def restore(self, saved: RequestHistory) -> None:
        """Reset this history to an earlier copy."""
        self.responses[:] = saved.responses
        self.writes.clear()
        self.writes.update(saved.copy().writes)


class RecordingClient:
    """A client for one region. A failed request does not raise; it is recorded like any other response."""

    def __init__(self, region: str, address: str, history: RequestHistory) -> None:
        self.region = region
        self.history = history
        self._rng = Random()
        self._config: Descriptor | None = None
        self._base = f"http://{address}"
        self._http = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._http.close()

    async def get_tag(self, name: str) -> RecordedResponse:
        """GET a manifest by tag."""
        return await self._read("tag", name, oci.get_manifest(REPOSITORY, name))

    async def get_manifest(self, digest: str) -> RecordedResponse:
        """GET a manifest by digest."""
        return await self._read("digest", digest, oci.get_manifest(REPOSITORY, digest))

    async def get_blob(self, digest: str) -> RecordedResponse:
        """GET a blob."""
        return await self._read("blob", digest, oci.get_blob(REPOSITORY, digest))

    async def push(self, tag: str) -> RecordedResponse:
        """PUT a new, unique manifest that references an existing blob."""
        if self._config is None:
            _, self._config = await self.push_blob()
        image = images.image_manifest([self._config], self._rng)
        write = Write(image.digest, monotonic(), address=self.region)
        self.history.writes[tag].append(write)
        result = await self._send("push", tag, oci.put_manifest(REPOSITORY, tag, image.content))
        if result.status == 201:
            write.ended = result.ended
        elif 400 <= result.status < 500:
            self.history.writes[tag].remove(write)
        return result

    async def push_blob(self, size_bytes: int = 300) -> tuple[RecordedResponse, Descriptor]:
        """Open an upload session and PUT a new blob. Return the last response and the descriptor."""
        content = self._rng.randbytes(size_bytes)
        blob = Descriptor(images.digest_of(content), len(content))
        opened = await self._send("open", "", oci.start_upload(REPOSITORY))
        if not opened.is_ok:
            return opened, blob
        uploaded = await self._send("upload", blob.digest, oci.finish_upload(opened.location, blob.digest, content))
        return uploaded, blob

    async def _read(self, kind: RequestKind, name: str, request: oci.Request) -> RecordedResponse:
        return await self._send(kind, name, request.with_headers({"meridian-explain": "1"}))

    async def _send(self, kind: RequestKind, name: str, request: oci.Request) -> RecordedResponse:
        url = URL(self._base + request.target, encoded=True)
        sent_digest = images.digest_of(request.body) if isinstance(request.body, bytes) else None
        result = RecordedResponse(self.region, kind, name, monotonic(), ended=0.0, status=0, digest=sent_digest)

        with suppress(aiohttp.ClientError, TimeoutError):
            sending = self._http.request(
                request.method, url, headers=request.headers, data=request.body, allow_redirects=False
            )
            async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS), sending as response:
                result = _with_response(result, response, await response.read())

        result = replace(result, ended=monotonic())
        self.history.responses.append(result)
        return result


def _with_response(sent: RecordedResponse, response: aiohttp.ClientResponse, body: bytes) -> RecordedResponse:
    headers = response.headers
    has_content = not sent.is_write and response.status == 200
    return replace(
        sent,
        status=response.status,
        digest=images.digest_of(body) if has_content else sent.digest,
        age=float(headers["meridian-stale"]) if "meridian-stale" in headers else None,
        index=int(headers["meridian-index"]) if "meridian-index" in headers else None,
        location=headers.get("location", ""),
        explained=headers.get("meridian-explained", ""),
    )


@asynccontextmanager
async def open_clients(
    cluster: ProcessCluster, history: RequestHistory | None = None
) -> AsyncIterator[dict[str, RecordingClient]]:
    """Create one client for each region. All of them share one history."""
    shared_history = history or RequestHistory()
    async with AsyncExitStack() as stack:
        yield {
            name: await stack.enter_async_context(RecordingClient(name, node.address, shared_history))
            for name, node in cluster.nodes.items()
        }


@asynccontextmanager
async def background_load(*loads: tuple[float, Action]) -> AsyncIterator[None]:
    """Run background load for the duration of the block.

    Each load is a pair of a rate per second and an action. The load is open-loop: an action starts on schedule even if
    earlier ones have not finished, up to `_MAX_IN_FLIGHT` at a time.
    """
    stop = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        for rate, action in loads:
            group.create_task(_run_at_rate(rate, action, stop))
        try:
            yield
        finally:
            stop.set()


async def _run_at_rate(rate: float, action: Action, stop: asyncio.Event) -> None:
    next_start = monotonic()
    running: set[asyncio.Task[object]] = set()
    async with asyncio.TaskGroup() as group:
        while not stop.is_set():
            if len(running) < _MAX_IN_FLIGHT:
                task = group.create_task(_run_action(action))
                running.add(task)
                task.add_done_callback(running.discard)
            next_start = max(next_start + 1 / rate, monotonic() - 1)
            with suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, next_start - monotonic())):
                    await stop.wait()


async def _run_action(action: Action) -> object:
    return await action()


async def seed_tags(region_clients: Mapping[str, RecordingClient], tags: Sequence[str]) -> None:
    """Push an image under each tag, rotating through the regions.

    Raises:
        RuntimeError: a push failed.
    """
    slots = asyncio.Semaphore(_SEED_CONCURRENCY)
    regions = list(region_clients.values())

    async def push_one(number: int, tag: str) -> None:
        async with slots:
            result = await regions[number % len(regions)].push(tag)
        if not result.is_ok:
            raise RuntimeError(f"benchmark setup failed: {result}")

    for client in regions:
        await client.push("begin")
    async with asyncio.TaskGroup() as group:
        for number, tag in enumerate(tags):
            group.create_task(push_one(number, tag))


async def push_blobs_to_all_regions(region_clients: Mapping[str, RecordingClient], count: int) -> list[str]:
    """Push `count` new blobs, pull them in every other region, and return their digests.

    Raises:
        RuntimeError: a push or a pull failed.
    """
    pusher, *pullers = region_clients.values()
    digests = []
    for _ in range(count):
        pushed, blob = await pusher.push_blob(_BLOB_BYTES)
        pulled = [await client.get_blob(blob.digest) for client in pullers]
        for result in (pushed, *pulled):
            if not result.is_ok:
                raise RuntimeError(f"benchmark setup failed: {result}")
        digests.append(blob.digest)
    return digests


async def wait_until_settled(cluster: ProcessCluster, region_clients: Mapping[str, RecordingClient]) -> None:
    """Wait until every region acknowledges writes and the leader has had time to grant leases.

    Raises:
        NodeNotReady: a node failed to start.
        TimeoutError: a region did not acknowledge a write in time.
    """
    await cluster.wait_ready()
    async with asyncio.timeout(_STARTUP_TIMEOUT_SECONDS):
        for client in region_clients.values():
            # There is no event to wait for, so poll.
            while not (await client.push(f"settled-{client.region}")).is_ok:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
    await asyncio.sleep(SETTLE_SECONDS)
