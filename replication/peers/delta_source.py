"""The requests with which a transfer fetches only what changed (see `replication.fetch.delta`)."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import aiohttp
import msgspec
from aiohttp.http import HttpProcessingError

from consensus.model.names import Digest, StoreId
from replication.peers.client import BLOBS_PATH, PeerClient
from replication.peers.directory import PeerProtocolError
from replication.peers.messages import CHUNK_LIST_PATH, ChunkListRequest, TransferReason

_MAX_ENDING_BYTES = 256


class PeerDeltaSource:
    """Implements `replication.fetch.delta.DeltaSource` with the peer API."""

    def __init__(self, peers: PeerClient) -> None:
        self._peers = peers

    async def chunk_list(
        self, store: StoreId, digest: Digest, ranges: Sequence[range], average_bytes: int, max_bytes: int
    ) -> bytes:
        """Return the records of the chunks in these ranges of the blob."""
        request = ChunkListRequest(str(digest), average_bytes, tuple((span.start, span.stop) for span in ranges))
        records = bytearray()
        async with self._peers.stream(store, CHUNK_LIST_PATH, 200, body=msgspec.json.encode(request)) as response:
            async for block in response.content.iter_any():
                records += block
                if len(records) > max_bytes:
                    raise PeerProtocolError(f"the chunk list is larger than {max_bytes} bytes")
        return bytes(records)

    @asynccontextmanager
    async def stream_ranges(
        self, store: StoreId, digest: Digest, ranges: Sequence[range], reason: TransferReason
    ) -> AsyncIterator[Callable[[range], AsyncIterator[bytes]]]:
        """Request ranges of the blob. Several arrive as multipart/byteranges (RFC 9110, section 14.6)."""
        headers = [("range", "bytes=" + ",".join(map(_inclusive, ranges))), *reason.headers]
        async with self._peers.stream(store, f"{BLOBS_PATH}/{digest}", 206, headers=headers) as response:
            yield lambda span: _read_range(response, span, is_multipart=len(ranges) > 1)

            if len(ranges) > 1:  # The connection can be reused only after the end of the response.
                await response.content.read(_MAX_ENDING_BYTES)


async def _read_range(response: aiohttp.ClientResponse, span: range, *, is_multipart: bool) -> AsyncIterator[bytes]:
    head = response.headers.get("content-range", "")
    if is_multipart:
        try:
            head = (await response.content.readuntil(b"\r\n\r\n")).decode("latin-1")
        except HttpProcessingError as error:
            raise PeerProtocolError("the head of a range is too long") from error
    if f"bytes {_inclusive(span)}/" not in head:
        raise PeerProtocolError(f"the response does not have bytes {span.start} to {span.stop}")

    missing_bytes = len(span)
    while missing_bytes:
        block = await response.content.read(missing_bytes)
        if not block:
            raise PeerProtocolError("the source ended the response early")
        missing_bytes -= len(block)
        yield block


def _inclusive(span: range) -> str:
    return f"{span.start}-{span.stop - 1}"
