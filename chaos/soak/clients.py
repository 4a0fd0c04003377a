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

from chaos.harness import images, oci
from chaos.harness.images import PLAIN_LAYER, build_manifest, descriptor_of, digest_of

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
        self._repository = f"soak/{name}"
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
        repository = self._repository
        tag = f"t{self.iterations % TAGS}"
        layer = f"{self._name} {self.iterations % IMAGES} ".encode() * 50
        manifest = _image(layer, LARGE_LAYER)
        await self._push(layer)
        await self._send(oci.put_manifest(repository, tag, manifest))

        for _ in range(PULLS):
            await self._send(oci.get_manifest(repository, tag).as_head())
            await self._send(oci.get_manifest(repository, tag))
            await self._send(oci.get_blob(repository, digest_of(layer)))

        await self._send(oci.get_blob(repository, digest_of(LARGE_LAYER)))
        await self._send(oci.list_tags(repository))

        self._images.append((digest_of(manifest), digest_of(layer)))
        if len(self._images) > TAGS:
            manifest_digest, layer_digest = self._images.popleft()
            await self._send(oci.delete_manifest(repository, manifest_digest))
            await self._send(oci.delete_blob(repository, layer_digest))

    async def _push(self, content: bytes) -> None:
        location = await self._send(oci.start_upload(self._repository))
        await self._send(oci.finish_upload(location, digest_of(content), content))

    async def _send(self, request: oci.Request) -> str:
        """Send a request and record any error. Return the path of the response's Location, or "" if there is none."""
        try:
            async with self._session.request(
                request.method, request.target, data=request.body, headers=request.headers
            ) as response:
                response_body = await response.read()
                if response.status != request.success:
                    self.errors.append(f"{request}: {response.status} {response_body[:200]!r}")
                return urlsplit(response.headers.get("location", "")).path
        except (aiohttp.ClientError, TimeoutError) as error:
            self.errors.append(f"{request}: {error!r}")
            return ""


def _image(*layers: bytes) -> bytes:
    config = descriptor_of(CONFIG, images.CONFIG)
    return build_manifest(config, [descriptor_of(layer, PLAIN_LAYER) for layer in layers])
