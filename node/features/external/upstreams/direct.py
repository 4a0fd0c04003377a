"""Serving a blob straight from its upstream, while the cache has no room for it."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing

from consensus.model.names import Digest, RepositoryName
from node.features.external.client.client import RegistryClient
from node.features.external.client.session import RegistrySession, RemoteError, guarded_client
from node.features.external.upstreams.kinds import UPSTREAM, UpstreamRoute
from node.management.services import Services
from replication.fetch.sources import TransferAborted
from replication.stores import BlobReader

_closing: set[asyncio.Task[None]] = set()


class RouteClients:
    """A gateway's own clients, one for each version of an upstream."""

    def __init__(self, services: Callable[[], Services]) -> None:
        self._services = services
        self._clients: dict[tuple[str, bytes], RegistryClient] = {}
        self._closers: list[Callable[[], Awaitable[None]]] = []

    def may_connect(self, route: UpstreamRoute) -> bool:
        """Return whether this member may send requests to an upstream."""
        return not route.spec.regions or self._services().this_member.region in route.spec.regions

    async def of(self, route: UpstreamRoute) -> RegistryClient:
        """Return the client of an upstream."""
        key = (route.name, route.stored)
        if key not in self._clients:
            services = self._services()
            spec = await services.keyring.decrypt_spec(UPSTREAM, route.name, route.stored)
            http = guarded_client(services.config, spec)
            self._closers.append(http.close)
            self._clients[key] = RegistryClient(RegistrySession(http, spec))
        return self._clients[key]

    async def close(self) -> None:
        """Close the connections."""
        for close in self._closers:
            await close()


class DirectReader(BlobReader):
    """A `BlobReader` on an upstream's blob. The last bytes of a whole blob are returned only if its digest matches."""

    size_bytes = 0

    def __init__(
        self, client: RegistryClient, repository: RepositoryName, digest: Digest, size_bytes: int, *, is_whole: bool
    ) -> None:
        self.size_bytes = size_bytes
        self._client = client
        self._repository = repository
        self._digest = digest
        self._uses_ranges = not is_whole
        self._chunks = self._verified_chunks()
        self._chunk = b""
        self._chunk_offset = 0

    async def read(self, offset: int, length: int) -> bytes:
        """Return up to `length` bytes. Raises TransferAborted if the upstream fails or sends wrong bytes."""
        try:
            if self._uses_ranges:
                stop = min(offset + length, self.size_bytes)
                if content := await self._client.blob_range(self._repository, self._digest, offset, stop):
                    return content
                self._uses_ranges = False
            return await self._read_download(offset, length)
        except RemoteError as error:
            raise TransferAborted(f"the upstream {error}", self._digest) from error

    def close(self) -> None:
        """End the download."""
        task = asyncio.ensure_future(self._chunks.aclose())
        _closing.add(task)
        task.add_done_callback(_closing.discard)

    async def _read_download(self, offset: int, length: int) -> bytes:
        if offset < self._chunk_offset:
            raise RemoteError("does not serve ranges")
        while offset >= self._chunk_offset + len(self._chunk):
            self._chunk_offset += len(self._chunk)
            self._chunk = await anext(self._chunks)
        start = offset - self._chunk_offset
        return self._chunk[start : start + length]

    async def _verified_chunks(self) -> AsyncGenerator[bytes]:
        hasher = hashlib.new(self._digest.algorithm)
        received_bytes = 0
        _, chunks = await self._client.blob(self._repository, self._digest)
        async with aclosing(chunks):
            async for chunk in chunks:
                hasher.update(chunk)
                received_bytes += len(chunk)
                if received_bytes >= self.size_bytes and hasher.hexdigest() != self._digest.hex:
                    break
                yield chunk
        raise RemoteError("sent wrong bytes")
