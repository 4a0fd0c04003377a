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
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, Literal, NamedTuple

import aiohttp
from yarl import URL

from chaos.checkers.operations import Operation
from chaos.drills.routing import Route, RoutedClient
from chaos.harness.images import IMAGE_MANIFEST, PLAIN_LAYER, build_manifest, descriptor_of, digest_of
from consensus.system.clock import monotonic

ProbeKind = Literal["pull", "push"]
MissingPart = Literal["tag", "blob", "unchecked"]
KINDS: tuple[ProbeKind, ...] = ("pull", "push")
INTERVAL_SECONDS: Mapping[ProbeKind, float] = {"pull": 0.2, "push": 0.5}
TIMEOUT_SECONDS = 20.0  # For each request. This also bounds the number of attempts in flight.
PARALLEL_REQUESTS = 32  # While verifying and deleting.
VERIFY_ATTEMPTS = 3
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
        await self._send(first, first.route, "POST", f"blobs/uploads/?digest={digest_of(_CONFIG)}", _CONFIG)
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

        async def check(path: str, digest: str, image: CanaryImage) -> bool:
            for attempt in range(VERIFY_ATTEMPTS):
                await asyncio.sleep(attempt and INTERVAL_SECONDS["push"])
                client, route = await self._route_for(image, avoid, is_retry=attempt > 0)
                with contextlib.suppress(ProbeFailed):
                    if digest_of((await self._send(client, route, "GET", path)).content) == digest:
                        return True
            return False

        async def check_tag(image: CanaryImage) -> None:
            if not await check(f"manifests/{image.tag}", image.digest, image):
                missing[image] = "tag"

        async def check_blob(image: CanaryImage) -> None:
            if missing[image] == "unchecked":
                missing[image] = "blob"  # A request for an unavailable blob can hang until the time is up.
                if await check(f"blobs/{image.layer}", image.layer, image):
                    del missing[image]

        images = sorted(missing, key=lambda image: image.route.region in avoid)  # Those that may hang come last.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await _in_parallel([partial(check_tag, image) for image in images])
                await _in_parallel([partial(check_blob, image) for image in images])
        return missing

    async def _route_for(
        self, image: CanaryImage, avoid: Collection[str], *, is_retry: bool
    ) -> tuple[RoutedClient, Route]:
        """Wait until some client has a route to a region that is not in `avoid`."""
        while True:
            routes = [] if is_retry else [(image.client, image.route)]
            for client, route in (*routes, *((each, each.route) for each in (image.client, *self.clients))):
                if route.region not in avoid:
                    return client, route
            await asyncio.sleep(INTERVAL_SECONDS["pull"])

    async def delete(self, digests: Sequence[str]) -> None:
        """Delete manifests with their tags. Raises ProbeFailed."""

        async def delete_one(digest: str) -> None:
            client = min(self.clients, key=lambda each: -self.last_success.get((each.site.name, "push"), 0))
            try:
                await self._send(client, client.route, "DELETE", f"manifests/{digest}")
            except ProbeFailed as error:
                failures.extend([error] if error.status != 404 else [])

        failures: list[ProbeFailed] = []
        await _in_parallel([partial(delete_one, digest) for digest in digests], lambda: bool(failures))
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
            is_stale = await (self._pull if kind == "pull" else self._push)(client, route)
            self.last_success[name, kind] = monotonic()
        except ProbeFailed as failure:
            error = str(failure)
        self.attempts.append(Attempt(name, kind, route.region, start, monotonic(), error, is_stale))

    async def _pull(self, client: RoutedClient, route: Route) -> bool:
        """Return whether the response was marked as stale."""
        manifest = await self._send(client, route, "GET", f"manifests/{self.images[0].tag}")
        blob = await self._send(client, route, "GET", f"blobs/{digest_of(_CONFIG)}")
        if digest_of(manifest.content) != self.images[0].digest or blob.content != _CONFIG:
            raise ProbeFailed("the image does not match its digest")
        return "meridian-stale" in manifest.headers

    async def _read_shared_tag(self, client: RoutedClient, route: Route) -> None:
        """Add a read to the history. It waits for any write to the tag, so it does not count towards the pull RTO."""
        self._readers.add((client.site.name, route))
        with contextlib.suppress(ProbeFailed):
            await self._use_shared_tag(client, route, "GET", f"manifests/{SHARED_TAG}")
        self._readers.discard((client.site.name, route))

    async def _push(self, client: RoutedClient, route: Route) -> bool:
        layer = os.urandom(self._layer_bytes)
        tag = f"probe-{next(self._numbers)}"
        manifest = build_manifest(descriptor_of(_CONFIG, CANARY_TYPE), [blob := descriptor_of(layer, PLAIN_LAYER)])
        await self._send(client, route, "POST", f"blobs/uploads/?digest={blob['digest']}", layer)
        path = f"manifests/{digest_of(manifest)}?tag={tag}"
        writer = (client.site.name, route)
        if writer in self._writers:  # Many concurrent writes would make the linearizability check too slow.
            await self._send(client, route, "PUT", path, manifest)
        else:
            self._writers.add(writer)
            try:
                await self._use_shared_tag(client, route, "PUT", f"{path}&tag={SHARED_TAG}", manifest)
            finally:
                self._writers.remove(writer)
        self.images.append(CanaryImage(tag, digest_of(manifest), blob["digest"], monotonic(), client, route))
        return False

    async def _use_shared_tag(
        self, client: RoutedClient, route: Route, method: str, path: str, manifest: bytes | None = None
    ) -> _Reply:
        """Send a request that reads or moves the shared tag, and add it to the history."""
        fields: dict[str, Any] = {"client": client.site.name, "region": route.region, "start": monotonic()}
        fields |= {"verb": "put", "value": digest_of(manifest)} if manifest else {"verb": "get"}
        is_recorded = self.is_recording_history
        try:
            reply = await self._send(client, route, method, path, manifest)
        except ProbeFailed as error:
            is_recorded &= error.was_sent
            fields |= {"end": monotonic(), "status": 404} if error.status == 404 and not manifest else {}
            raise
        else:
            fields |= {"end": monotonic(), "status": 201 if manifest else 200}
            fields |= {} if manifest else {"response_digest": digest_of(reply.content)}
            fields |= {"stale": float(age)} if (age := reply.headers.get("meridian-stale")) else {}
            return reply
        finally:
            if is_recorded:
                tag = {"kind": "tag", "repository": self.repository, "name": SHARED_TAG}
                self.history.append(Operation(number=len(self.history), **(fields | tag)))

    async def _send(
        self, client: RoutedClient, route: Route, method: str, path: str, body: bytes | None = None
    ) -> _Reply:
        content_type = IMAGE_MANIFEST if method == "PUT" else "application/octet-stream"
        headers = self.credentials | ({"content-type": content_type} if body else {"accept": IMAGE_MANIFEST})
        request = partial(client.request, route, method, f"/v2/{self.repository}/{path}", headers=headers, data=body)
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS), request() as response:
                content = await response.read()
                status = response.status
                if method == "GET" and status == 307:  # An object store gets neither the credentials nor the host name.
                    async with client.session.get(URL(response.headers.get("location", ""), encoded=True)) as stored:
                        content = await stored.read()
                        status = stored.status
        except TimeoutError as error:
            raise ProbeFailed(f"no response within {TIMEOUT_SECONDS:g} s") from error
        except aiohttp.ClientConnectorError as error:
            raise ProbeFailed(f"cannot connect to {route.url}: {error.os_error}", was_sent=False) from error
        except aiohttp.ClientError as error:
            raise ProbeFailed(f"the connection to {route.url} failed: {error}") from error
        if status != {"GET": 200, "DELETE": 202}.get(method, 201):
            raise ProbeFailed(f"HTTP {status}: {_error_message(content)}", status)
        return _Reply(content, response.headers)


def verification_seconds(pushes: float, layer_bytes: int) -> float:
    """Return the time that is allowed for pulling this many acknowledged pushes."""
    return min(10 + pushes * (0.05 + layer_bytes / 20e6), 2400)


def _error_message(content: bytes) -> str:
    with contextlib.suppress(ValueError, LookupError, TypeError):
        return str(json.loads(content)["errors"][0]["message"])[:300]
    return content[:200].decode(errors="replace").strip()


async def _in_parallel(jobs: Sequence[Callable[[], Awaitable[None]]], is_done: Callable[[], bool] = bool) -> None:
    """Run the jobs in order, PARALLEL_REQUESTS at a time. No job is started once `is_done` returns true."""
    remaining = iter(jobs)

    async def work() -> None:
        for job in remaining:
            if not is_done():
                await job()

    await asyncio.gather(*(work() for _ in range(PARALLEL_REQUESTS)))
