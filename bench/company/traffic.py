"""The company's pushes, pulls and rollout, and the checks on their responses.

Operations start on a fixed schedule, whether or not earlier ones have finished. A latency counts from the scheduled
time. A request that gets an error response is not repeated.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import json
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

import aiohttp

from bench.company.dataset import Company, Image, new_image
from bench.harness.load import percentile
from chaos.harness import oci
from chaos.harness.images import digest_of
from consensus.model.projects import project_of
from consensus.system import clock

TIMEOUT = aiohttp.ClientTimeout(sock_connect=60, sock_read=60)
PUSHED_SHARE = 0.25  # The share of the pulls that ask for an image that was pushed during the run.
ROLLOUT = "rollout request"
ROLLOUT_IMAGES = 20
ROLLOUT_CONNECTIONS = 64
CHECK_CONCURRENCY = 8


class RequestFailed(Exception):
    """A request got no response, an unexpected status, or the wrong content."""


class Session(NamedTuple):
    """A client's connection pool, the node that it uses, and its Authorization header."""

    pool: aiohttp.ClientSession
    node: str
    authorization: str


@dataclass
class Series:
    """The operations of one kind. `latencies` has the seconds of each successful one, by its scheduled time."""

    offered_rate: float
    started: float
    seconds: float = 0.0
    latencies: dict[float, float] = field(default_factory=dict)

    def percentile_ms(self, fraction: float, outside: Series | None = None) -> float:
        """Return a percentile of the latencies, without the operations that overlap the series `outside`."""
        latencies = [
            latency
            for scheduled, latency in self.latencies.items()
            if outside is None or not outside.started - latency <= scheduled <= outside.started + outside.seconds
        ]
        return 1e3 * percentile(latencies, fraction)


@dataclass
class Problems:
    """A description of each failed request, stale read and lost image."""

    failed_requests: list[str] = field(default_factory=list)
    stale_reads: list[str] = field(default_factory=list)
    lost_images: list[str] = field(default_factory=list)


class Traffic:
    """The clients of the company. `addresses` has the registry address of each node that they may use."""

    def __init__(
        self,
        company: Company,
        accounts: Mapping[str, tuple[str, str]],
        addresses: Mapping[str, str],
        pool: aiohttp.ClientSession,
    ) -> None:
        self.addresses = dict(addresses)
        self.series: dict[str, Series] = {}
        self.problems = Problems()
        self.pushed: list[Image] = []
        self._company = company
        self._accounts = accounts
        self._pool = pool
        self._random = Random(1)
        self._kept = [number for number in range(company.images) if not company.is_expired(number)]

    async def replay(
        self, name: str, rate: float, operation: Callable[[int], Awaitable[object]], numbers: Iterable[int]
    ) -> None:
        """Start `operation` with each of the consecutive `numbers`, at `rate` per second, and record the series."""
        started = clock.monotonic()
        series = self.series[name] = Series(rate, started)

        async def run(number: int, scheduled: float) -> None:
            try:
                await operation(number)
            except RequestFailed as error:
                self.problems.failed_requests.append(f"{name} at {scheduled - started:.0f} s: {error}")
            else:
                series.latencies[scheduled] = clock.monotonic() - scheduled

        async with asyncio.TaskGroup() as group:
            for number in numbers:
                group.create_task(run(number, started + number / rate))
                await asyncio.sleep(started + (number + 1) / rate - clock.monotonic())
        series.seconds = clock.monotonic() - started

    async def push(self, number: int) -> None:
        """Push an image with new layers, and check at once that another region returns its tag."""
        image = new_image(self._company.repository(number), f"build-{number}")
        session = await self._log_in(self._node(number), image.repository, "pull,push")
        uploads = [self._upload(session, image.repository, content) for content in image.blobs]
        for result in await asyncio.gather(*uploads, return_exceptions=True):
            if result is not None:
                raise result

        await self._send(session, oci.put_manifest(image.repository, image.tag, image.manifest))
        self.pushed.append(image)
        await self._check_visible(session._replace(node=self._node(number + 1)), image)

    async def pull(self, number: int) -> None:
        """Pull a random image."""
        if self.pushed and self._random.random() < PUSHED_SHARE:
            image = self._random.choice(self.pushed)
        else:
            image = self._company.image(self._random.choice(self._kept))
        await self._pull(self._node(number), image)

    async def roll_out(self, requests: int, seconds: float) -> None:
        """Request the blobs of a few images from all regions, with one token for each image."""
        connector = aiohttp.TCPConnector(limit=ROLLOUT_CONNECTIONS)
        async with aiohttp.ClientSession(connector=connector, timeout=TIMEOUT) as pool:
            blobs: list[tuple[Session, str, bytes]] = []
            for image in self._seeded_sample(ROLLOUT_IMAGES):
                try:
                    session = await self._log_in(self._node(0), image.repository, "pull")
                except RequestFailed as error:
                    self.problems.failed_requests.append(f"rollout: {error}")
                    return
                blobs += [(session._replace(pool=pool), image.repository, content) for content in image.blobs]

            async def download(number: int) -> None:
                session, repository, content = self._random.choice(blobs)
                await self._download(session._replace(node=self._node(number)), repository, content)

            await self.replay(ROLLOUT, requests / seconds, download, range(requests))

    async def find_lost_images(self, sample: int) -> int:
        """Pull every pushed image and `sample` seeded ones from each region, and return the number of images."""
        images = [*self.pushed, *self._seeded_sample(sample)]
        regions = len(self._nodes_by_region())
        remaining = enumerate(images)

        async def check() -> None:
            for position, image in remaining:
                try:
                    for region in range(regions):
                        await self._pull(self._node(position * regions + region), image)
                except RequestFailed as error:
                    self.problems.lost_images.append(f"{image.repository}:{image.tag}: {error}")

        await asyncio.gather(*(check() for _ in range(CHECK_CONCURRENCY)))
        return len(images)

    async def count_present(self, images: Sequence[Image]) -> int:
        """Return how many of the images' tags exist. Raises RequestFailed."""
        present = 0
        for position, image in enumerate(images):
            session = await self._log_in(self._node(position), image.repository, "pull")
            response, _ = await self._send(session, oci.get_manifest(image.repository, image.tag), also=404)
            present += response.ok
        return present

    def _seeded_sample(self, count: int) -> list[Image]:
        numbers = self._random.sample(self._kept, min(count, len(self._kept)))
        return [self._company.image(number) for number in numbers]

    def _nodes_by_region(self) -> list[list[str]]:
        regions = defaultdict[str, list[str]](list)
        for name in self.addresses:
            regions[name.partition("-")[0]].append(name)
        return list(regions.values())

    def _node(self, number: int) -> str:
        """Return the node for an operation. The regions take turns, and so do the nodes of each region."""
        regions = self._nodes_by_region()
        turn, region = divmod(number, len(regions))
        return regions[region][turn % len(regions[region])]

    async def _log_in(self, node: str, repository: str, actions: str) -> Session:
        credentials = ":".join(self._accounts[project_of(repository)])
        basic = Session(self._pool, node, f"Basic {base64.b64encode(credentials.encode()).decode()}")
        _, body = await self._send(basic, oci.Request("GET", f"/token?scope=repository:{repository}:{actions}", 200))
        return basic._replace(authorization=f"Bearer {json.loads(body)['token']}")

    async def _upload(self, session: Session, repository: str, content: bytes) -> None:
        digest = digest_of(content)
        await self._send(session, oci.get_blob(repository, digest).as_head(), also=404)
        response, _ = await self._send(session, oci.start_upload(repository))
        await self._send(session, oci.finish_upload(response.headers["location"], digest, content))

    async def _check_visible(self, session: Session, image: Image) -> None:
        _, body = await self._send(session, oci.get_manifest(image.repository, image.tag), also=404)
        if body != image.manifest:
            self.problems.stale_reads.append(f"{session.node} lacks the pushed tag {image.repository}:{image.tag}")

    async def _pull(self, node: str, image: Image) -> None:
        session = await self._log_in(node, image.repository, "pull")
        _, body = await self._send(session, oci.get_manifest(image.repository, image.tag))
        if body != image.manifest:
            raise RequestFailed(f"{node} returned the wrong manifest for {image.repository}:{image.tag}")
        for content in image.blobs:
            await self._download(session, image.repository, content)

    async def _download(self, session: Session, repository: str, content: bytes) -> None:
        digest = digest_of(content)
        _, body = await self._send(session, oci.get_blob(repository, digest))
        if digest_of(body) != digest:
            raise RequestFailed(f"{session.node} returned the wrong content for blob {digest}")

    async def _send(
        self, session: Session, request: oci.Request, *, also: int | None = None
    ) -> tuple[aiohttp.ClientResponse, bytes]:
        """Return the response and its body. Raises RequestFailed unless it is a success or has the status `also`."""
        url = f"http://{self.addresses[session.node]}{request.target}"
        headers = {**request.headers, "authorization": session.authorization}
        try:
            async with session.pool.request(request.method, url, headers=headers, data=request.body) as response:
                body = await response.read()
        except (aiohttp.ClientError, TimeoutError) as error:
            raise RequestFailed(f"{request} on {session.node}: {error!r}") from error

        if "meridian-stale" in response.headers:
            self.problems.stale_reads.append(f"{request} on {session.node} has the header Meridian-Stale")
        if response.status not in (request.success, also):
            raise RequestFailed(f"{request} on {session.node}: {response.status} {body[:300]!r}")
        return response, body


def count_until(event: asyncio.Event) -> Iterable[int]:
    """Count from 0 until the event is set."""
    return itertools.takewhile(lambda _: not event.is_set(), itertools.count())
