"""The soak test's clients, which push and pull images and delete their older ones.

Each client cycles through a fixed set of images. The node therefore stores no more data at the end than at the start,
and any growth is a leak.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Awaitable, Callable
from time import monotonic
from urllib.parse import urlsplit

import aiohttp

from chaos.harness import images
from chaos.harness.images import IMAGE_MANIFEST, PLAIN_LAYER, build_manifest, descriptor_of, digest_of

TAGS = 10  # Tags per client, and therefore the number of images that a client has in the registry at a time.
IMAGES = 3 * TAGS  # The number of distinct images that a client cycles through.
PULLS = 10  # Pulls for each pushed image.
LARGE_LAYER = hashlib.shake_256(b"soak").digest(256 * 1024)
CONFIG = b"{}"
REQUEST_TIMEOUT_SECONDS = 30.0

Pace = Callable[[], Awaitable[None]]


class SoakClient:
    """A client with its own repository.

    `iterations` counts the completed iterations, each of about 40 requests. `errors` lists the failed requests and
    unexpected responses.
    """

    def __init__(self, session: aiohttp.ClientSession, name: str) -> None:
        self._session = session
        self._path = f"/v2/soak/{name}"
        self._name = name
        self._images: deque[tuple[str, str]] = deque()  # (manifest digest, layer digest)
        self.iterations = 0
        self.errors: list[str] = []

    async def prepare(self) -> None:
        """Push the blobs that all of this client's images share."""
        for content in (CONFIG, LARGE_LAYER):
            await self._push(content)

    async def run(self, pace: Pace, until: float) -> None:
        """Run iterations until the monotonic time `until`, awaiting `pace` before each."""
        while monotonic() < until:
            await pace()
            await self._run_iteration()
            self.iterations += 1

    async def _run_iteration(self) -> None:
        tag = f"{self._path}/manifests/t{self.iterations % TAGS}"
        layer = f"{self._name} {self.iterations % IMAGES} ".encode() * 50
        manifest = _image(layer, LARGE_LAYER)
        await self._push(layer)
        await self._request("PUT", tag, 201, manifest)
        for _ in range(PULLS):
            await self._request("HEAD", tag, 200)
            await self._request("GET", tag, 200)
            await self._request("GET", f"{self._path}/blobs/{digest_of(layer)}", 200)
        await self._request("GET", f"{self._path}/blobs/{digest_of(LARGE_LAYER)}", 200)
        await self._request("GET", f"{self._path}/tags/list", 200)
        self._images.append((digest_of(manifest), digest_of(layer)))
        if len(self._images) > TAGS:
            manifest_digest, layer_digest = self._images.popleft()
            await self._request("DELETE", f"{self._path}/manifests/{manifest_digest}", 202)
            await self._request("DELETE", f"{self._path}/blobs/{layer_digest}", 202)

    async def _push(self, content: bytes) -> None:
        location = await self._request("POST", f"{self._path}/blobs/uploads/", 202)
        await self._request("PUT", f"{location}?digest={digest_of(content)}", 201, content)

    async def _request(self, method: str, target: str, expected: int, body: bytes = b"") -> str:
        """Send a request and record any error. Return the path of the response's Location, or "" if there is none."""
        headers = {"content-type": IMAGE_MANIFEST} if "/manifests/" in target and body else {}
        try:
            async with self._session.request(method, target, data=body, headers=headers) as response:
                response_body = await response.read()
                if response.status != expected:
                    self.errors.append(f"{method} {target}: {response.status} {response_body[:200]!r}")
                return urlsplit(response.headers.get("location", "")).path
        except (aiohttp.ClientError, TimeoutError) as error:
            self.errors.append(f"{method} {target}: {error!r}")
            return ""


def _image(*layers: bytes) -> bytes:
    config = descriptor_of(CONFIG, images.CONFIG)
    return build_manifest(config, [descriptor_of(layer, PLAIN_LAYER) for layer in layers])
