"""The probes of a drill, which push and pull canary images from every client and record each result.

A push uploads a new layer, and then a manifest under a new tag. A pull gets the first canary image by its tag, and that
image's configuration blob. New layers are pulled only by `verify`, because a pull would copy them to another region and
so hide a late background copy. For the linearizability checker, all clients also move and read the tag `latest`.

The probes start on a schedule and do not wait for each other, so a request that hangs does not hide a recovery.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import ssl
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Literal, NamedTuple

import aiohttp
from msgspec.structs import replace
from yarl import URL

from chaos.checkers.operations import Operation
from chaos.drills.routing import Route, RoutedClient
from chaos.harness import oci
from chaos.harness.images import PLAIN_LAYER, build_manifest, descriptor_of, digest_of
from consensus.system.clock import monotonic

ProbeKind = Literal["pull", "push"]
MissingPart = Literal["tag", "blob", "unchecked"]
KINDS: tuple[ProbeKind, ...] = ("pull", "push")
INTERVAL_SECONDS: Mapping[ProbeKind, float] = {"pull": 0.2, "push": 0.5}
TIMEOUT_SECONDS = 20.0  # For each request. This also bounds the number of attempts in flight.
PARALLEL_REQUESTS = 32  # While verifying and deleting.
VERIFY_ATTEMPTS = 3
# The time between two checks that may fetch a layer from another region. A burst of them would delay the second copies
# that the probes' pushes wait for, and the drill would measure an outage that its own check has caused.
FETCH_INTERVAL_SECONDS = 0.1
SHARED_TAG = "latest"
CANARY_TYPE = "application/vnd.meridian.drill.canary.v1+json"  # The artifact type. No other image is ever deleted.

_CONFIG = b'{"purpose": "A canary image of `meridian drill`."}'


class ProbeFailed(Exception):
    """A request failed. `status` is 0 if there was no response, and `was_sent` is false if there was no connection."""

    def __init__(self, message: str, status: int = 0, *, was_sent: bool = True) -> None:
        super().__init__(message)
        self.status = status
        self.was_sent = was_sent


class Attempt(NamedTuple):
    """One pull or push. Times are seconds on the monotonic clock. `error` is "" if the attempt succeeded."""

    client: str
    kind: ProbeKind
    region: str
    start: float
    end: float
    error: str = ""
    stale: bool = False

    @property
    def seconds(self) -> float:
        """The duration of the attempt."""
        return self.end - self.start


@dataclass(frozen=True, slots=True)
class CanaryImage:
    """An image whose push was acknowledged at the time `pushed_at`."""

    tag: str
    digest: str
    layer: str
    pushed_at: float
    client: RoutedClient
    route: Route


class _Reply(NamedTuple):
    content: bytes
    headers: Mapping[str, str]


class Prober:
    """The probes of all clients. `credentials` holds the Authorization header, if there is one."""

    def __init__(
        self, clients: Sequence[RoutedClient], repository: str, layer_bytes: int, credentials: dict[str, str]
    ) -> None:
        self.clients = clients
        self.repository = repository
        self.credentials = credentials
        self.store_tls: ssl.SSLContext | None = None  # For redirects to an object store, which has another CA.
        self.attempts: list[Attempt] = []
        self.images: list[CanaryImage] = []
        self.history: list[Operation] = []  # The requests for the shared tag.
        self.is_recording_history = True
        self.last_success: dict[tuple[str, ProbeKind], float] = {}
        self._layer_bytes = layer_bytes
        self._numbers = count(1)
        self._stopping = False
        self._writers: set[tuple[str, Route]] = set()  # The clients that are moving the shared tag.
        self._readers: set[tuple[str, Route]] = set()

    async def prepare(self) -> None:
        """Push a first image, and pull it from every client. Raises ProbeFailed."""
        first = self.clients[0]
        await self._send(first, first.route, oci.post_blob(self.repository, _CONFIG))
        await self._push(first, first.route)
        for client in self.clients:
            await self._pull(client, client.route)
        self.last_success = {(client.site.name, kind): monotonic() for client in self.clients for kind in KINDS}

    async def run(self) -> None:
        """Probe until `stop` is called, and then wait for the attempts that are in flight."""
        async with asyncio.TaskGroup() as group:
            for position, client in enumerate(self.clients):
                for kind in KINDS:
                    group.create_task(self._schedule(group, client, kind, position / len(self.clients)))

    def stop(self) -> None:
        """Start no further attempts."""
        self._stopping = True

    async def verify(self, seconds: float, avoid: Collection[str]) -> dict[CanaryImage, MissingPart]:
        """Pull every acknowledged image within `seconds`, and return the missing part of each one that failed.

        An image is pulled from the region that received it, but never from a region in `avoid`.
        """
        missing: dict[CanaryImage, MissingPart] = dict.fromkeys(self.images, "unchecked")
        fetch_turn = asyncio.Lock()

        async def check_tag(image: CanaryImage) -> None:
            if not await self._can_read(image, oci.get_manifest(self.repository, image.tag), image.digest, avoid):
                missing[image] = "tag"

        async def check_blob(image: CanaryImage) -> None:
            if image.route.region in avoid and not self._stopping:
                async with fetch_turn:
                    await asyncio.sleep(FETCH_INTERVAL_SECONDS)
            if missing[image] == "unchecked":
                missing[image] = "blob"  # A request for an unavailable blob can hang until the time is up.
                if await self._can_read(image, oci.get_blob(self.repository, image.layer), image.layer, avoid):
                    del missing[image]

        images = sorted(missing, key=lambda image: image.route.region in avoid)  # Those that may hang come last.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await _in_parallel([partial(check_tag, image) for image in images])
                await _in_parallel([partial(check_blob, image) for image in images])
        return missing

    async def _can_read(self, image: CanaryImage, request: oci.Request, digest: str, avoid: Collection[str]) -> bool:
        """Return whether a request for a part of the image returns content with this digest, within a few attempts."""
        for attempt in range(VERIFY_ATTEMPTS):
            is_retry = attempt > 0
            if is_retry:
                await asyncio.sleep(INTERVAL_SECONDS["push"])
            client, route = await self._route_for(image, avoid, is_retry=is_retry)
            with contextlib.suppress(ProbeFailed):
                reply = await self._send(client, route, request)
                if digest_of(reply.content) == digest:
                    return True
        return False

    async def _route_for(
        self, image: CanaryImage, avoid: Collection[str], *, is_retry: bool
    ) -> tuple[RoutedClient, Route]:
        """Wait until some client has a route to a region that is not in `avoid`."""
        if not is_retry and image.route.region not in avoid:
            return image.client, image.route

        while True:
            for client in (image.client, *self.clients):
                if client.route.region not in avoid:
                    return client, client.route
            await asyncio.sleep(INTERVAL_SECONDS["pull"])

    async def delete(self, digests: Sequence[str]) -> None:
        """Delete manifests with their tags. Raises ProbeFailed."""
        failures: list[ProbeFailed] = []

        async def delete_one(digest: str) -> None:
            if failures:
                return
            last_pusher = max(self.clients, key=lambda client: self.last_success.get((client.site.name, "push"), 0))
            try:
                await self._send(last_pusher, last_pusher.route, oci.delete_manifest(self.repository, digest))
            except ProbeFailed as error:
                if error.status != 404:
                    failures.append(error)

        await _in_parallel([partial(delete_one, digest) for digest in digests])
        if failures:
            raise failures[0]

    async def _schedule(self, group: asyncio.TaskGroup, client: RoutedClient, kind: ProbeKind, phase: float) -> None:
        await asyncio.sleep(phase * INTERVAL_SECONDS[kind])
        while not self._stopping:
            group.create_task(self._attempt(client, kind, client.route))
            if kind == "push" and (client.site.name, client.route) not in self._readers:
                group.create_task(self._read_shared_tag(client, client.route))
            await asyncio.sleep(INTERVAL_SECONDS[kind])

    async def _attempt(self, client: RoutedClient, kind: ProbeKind, route: Route) -> None:
        name = client.site.name
        start = monotonic()
        error = ""
        is_stale = False
        try:
            if kind == "pull":
                is_stale = await self._pull(client, route)
            else:
                await self._push(client, route)
            self.last_success[name, kind] = monotonic()
        except ProbeFailed as failure:
            error = str(failure)
        self.attempts.append(Attempt(name, kind, route.region, start, monotonic(), error, is_stale))

    async def _pull(self, client: RoutedClient, route: Route) -> bool:
        """Return whether the response was marked as stale."""
        manifest = await self._send(client, route, oci.get_manifest(self.repository, self.images[0].tag))
        blob = await self._send(client, route, oci.get_blob(self.repository, digest_of(_CONFIG)))
        if digest_of(manifest.content) != self.images[0].digest or blob.content != _CONFIG:
            raise ProbeFailed("the image does not match its digest")
        return "meridian-stale" in manifest.headers

    async def _read_shared_tag(self, client: RoutedClient, route: Route) -> None:
        """Add a read to the history. It waits for any write to the tag, so it does not count towards the pull RTO."""
        reader = (client.site.name, route)
        self._readers.add(reader)
        with contextlib.suppress(ProbeFailed):
            await self._use_shared_tag(client, route, oci.get_manifest(self.repository, SHARED_TAG))
        self._readers.discard(reader)

    async def _push(self, client: RoutedClient, route: Route) -> None:
        tag = f"probe-{next(self._numbers)}"
        content = os.urandom(self._layer_bytes)
        layer = descriptor_of(content, PLAIN_LAYER)
        await self._send(client, route, oci.post_blob(self.repository, content, layer["digest"]))

        manifest = build_manifest(descriptor_of(_CONFIG, CANARY_TYPE), [layer])
        digest = digest_of(manifest)
        writer = (client.site.name, route)
        if writer in self._writers:  # Many concurrent writes would make the linearizability check too slow.
            await self._send(client, route, oci.put_manifest(self.repository, digest, manifest, tags=[tag]))
        else:
            request = oci.put_manifest(self.repository, digest, manifest, tags=[tag, SHARED_TAG])
            self._writers.add(writer)
            try:
                await self._use_shared_tag(client, route, request, new_digest=digest)
            finally:
                self._writers.remove(writer)

        self.images.append(CanaryImage(tag, digest, layer["digest"], monotonic(), client, route))

    async def _use_shared_tag(
        self, client: RoutedClient, route: Route, request: oci.Request, new_digest: str | None = None
    ) -> None:
        """Send a request that reads the shared tag or moves it to `new_digest`, and add it to the history.

        A request that could not be sent is left out. A read that gets a 404 has a definite result. After any other
        failure, the operation has no end, so the checker allows it to take effect at any later time, or never.
        """
        is_read = new_digest is None
        is_recorded = self.is_recording_history
        operation = Operation(
            number=0,
            client=client.site.name,
            region=route.region,
            start=monotonic(),
            verb="get" if is_read else "put",
            kind="tag",
            repository=self.repository,
            name=SHARED_TAG,
            value=new_digest,
        )

        try:
            reply = await self._send(client, route, request)
        except ProbeFailed as error:
            if not error.was_sent:
                is_recorded = False
            if is_read and error.status == 404:
                operation = replace(operation, end=monotonic(), status=404)
            raise
        else:
            age = reply.headers.get("meridian-stale")
            operation = replace(
                operation,
                end=monotonic(),
                status=request.success,
                response_digest=digest_of(reply.content) if is_read else None,
                stale=float(age) if age else None,
            )
        finally:
            if is_recorded:
                self.history.append(replace(operation, number=len(self.history)))

    async def _send(self, client: RoutedClient, route: Route, request: oci.Request) -> _Reply:
        headers = {**self.credentials, **request.headers}
        try:
            sending = client.request(route, request.method, request.target, headers=headers, data=request.body)
            async with asyncio.timeout(TIMEOUT_SECONDS), sending as response:
                content = await response.read()
                status = response.status
                if request.method == "GET" and status == 307:
                    # An object store gets neither the credentials nor the host name.
                    location = URL(response.headers.get("location", ""), encoded=True)
                    async with client.session.get(location, ssl=self.store_tls or True) as stored:
                        content = await stored.read()
                        status = stored.status
        except TimeoutError as error:
            raise ProbeFailed(f"no response within {TIMEOUT_SECONDS:g} s") from error
        except aiohttp.ClientConnectorError as error:
            raise ProbeFailed(f"cannot connect to {route.url}: {error.os_error}", was_sent=False) from error
        except aiohttp.ClientError as error:
            raise ProbeFailed(f"the connection to {route.url} failed: {error}") from error

        if status != request.success:
            raise ProbeFailed(f"HTTP {status}: {_error_message(content)}", status)
        return _Reply(content, response.headers)


def verification_seconds(pushes: float, layer_bytes: int) -> float:
    """Return the time that is allowed for pulling this many acknowledged pushes."""
    return min(10 + pushes * (FETCH_INTERVAL_SECONDS + layer_bytes / 20e6), 2400)


def _error_message(content: bytes) -> str:
    with contextlib.suppress(ValueError, LookupError, TypeError):
        return str(json.loads(content)["errors"][0]["message"])[:300]
    return content[:200].decode(errors="replace").strip()


async def _in_parallel(jobs: Sequence[Callable[[], Awaitable[None]]]) -> None:
    """Run the jobs in order, PARALLEL_REQUESTS at a time."""
    remaining = iter(jobs)

    async def work() -> None:
        for job in remaining:
            await job()

    await asyncio.gather(*(work() for _ in range(PARALLEL_REQUESTS)))
