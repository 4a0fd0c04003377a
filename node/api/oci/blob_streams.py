"""Response bodies that stream a whole blob, one range of it, or several ranges (RFC 9110, section 14.6)."""

import asyncio
import os
from array import array
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress

from consensus.system import entropy
from consensus.system.hold import remaining_hold
from node.api.oci.ranges import ByteRange
from node.errors import RegistryError
from node.http.errors import ClientClosedRequest
from node.http.request import SEND_FILE, Message, Request
from node.http.response import Header
from replication.fetch.sources import TransferAborted
from replication.stores import MAX_GAP_BYTES, BlobReader, StoreError, StoreFailed

CHUNK_BYTES = 512 * 1024
FIRST_CHUNK_BYTES = 64 * 1024  # Chunks grow from this size, so that a client which never reads holds little memory.
FILE_CHUNK_BYTES = 2 * 1024 * 1024  # Per SEND_FILE message, for which the server holds at most a small part in memory.

OpenReader = Callable[[int, int], Awaitable[BlobReader]]  # Opens the bytes [start, stop) for sequential reading.


class BlobBody:
    """The body of a response with the given ranges of a blob. Several ranges are sent as multipart/byteranges.

    Call `open` before sending the head of the response, so that an error can still be reported. Call `close` last.
    If the blob is still waiting for its turn at the end of the request's hold, the head is sent and the wait continues.
    """

    def __init__(self, open_reader: OpenReader, ranges: Sequence[ByteRange], size_bytes: int) -> None:
        self._open_reader = open_reader
        self._starts = array("q", [part.start for part in ranges])  # A slow client keeps these in memory for long.
        self._stops = array("q", [part.stop for part in ranges])
        self._size_bytes = size_bytes
        self._boundary = entropy.token_bytes(16).hex().encode() if len(ranges) > 1 else b""
        self._reader: BlobReader
        self._opening: asyncio.Task[BlobReader] | None = None  # Until its result is in `_reader`.
        self._has_started = False  # Whether any of the body has been sent.

    @property
    def multipart_type(self) -> Header:
        """The Content-Type header of a response with several ranges."""
        return b"content-type", b"multipart/byteranges; boundary=" + self._boundary

    @property
    def length(self) -> int:
        """The length of the body in bytes."""
        heads = sum(len(self._part_head(number)) for number in range(len(self._starts)))
        return heads + sum(self._stops) - sum(self._starts) + len(self._ending)

    async def open(self, request: Request) -> None:
        """Open the first range, or wait for that until the end of the hold. The errors of `open_reader` propagate."""

        async def open_first() -> BlobReader:
            return await self._open_reader(self._starts[0], self._stop_of_nearby(0, MAX_GAP_BYTES))

        opening = self._opening = asyncio.Task(open_first(), loop=asyncio.get_running_loop(), eager_start=True)
        try:
            if not opening.done():
                async with request.cancel_on_disconnect():
                    await asyncio.wait([opening], timeout=remaining_hold())
        except BaseException:
            self.close()
            raise

        if opening.done():
            self._reader = opening.result()
            self._opening = None

    def close(self) -> None:
        """Close the blob, or stop waiting for it."""
        if self._opening:
            self._opening.cancel()
            self._opening.add_done_callback(_close_result)
        else:
            self._reader.close()

    async def send(self, request: Request) -> None:
        """Send the body as fast as the client reads it. `request.send` blocks while the client is slow."""
        if self._opening or self._reader.is_remote:
            if not remaining_hold():
                await request.send_body(b"", more=True)
            async with request.cancel_on_disconnect():
                await self._send_queued(request)
        else:
            await self._send(request)

    async def _send_queued(self, request: Request) -> None:
        """Send a body that may have no bytes yet. The server keeps the head until the first ones or the hold's end."""

        async def send_head_after_hold() -> None:
            await asyncio.sleep(remaining_hold())
            if not self._has_started:
                with suppress(ClientClosedRequest):
                    await request.send_body(b"", more=True)

        head_task = asyncio.create_task(send_head_after_hold())
        try:
            if self._opening:
                self._reader = await _after_head(self._opening)
                self._opening = None
            await self._send(request)
        finally:
            head_task.cancel()

    @property
    def _ending(self) -> bytes:
        return b"\r\n--%b--\r\n" % self._boundary if self._boundary else b""

    def _part_head(self, number: int) -> bytes:
        if not self._boundary:
            return b""
        head = b"--%b\r\nContent-Type: application/octet-stream\r\nContent-Range: bytes %d-%d/%d\r\n\r\n"
        separator = b"\r\n" if number else b""
        return separator + head % (self._boundary, self._starts[number], self._stops[number] - 1, self._size_bytes)

    def _stop_of_nearby(self, number: int, max_gap_bytes: int) -> int:
        """Return the end of the ranges that closely follow each other, beginning with the given one."""
        while number + 1 < len(self._starts):
            gap_bytes = self._starts[number + 1] - self._stops[number]
            if not 0 <= gap_bytes <= max_gap_bytes:
                break
            number += 1
        return self._stops[number]

    async def _send(self, request: Request) -> None:
        use_sendfile = request.should_sendfile(sum(self._stops) - sum(self._starts))
        is_open_ended = (request.header(b"range") or "").endswith("-")  # containerd hangs up after one chunk of it.
        offset = self._starts[0]
        read_stop = self._stop_of_nearby(0, MAX_GAP_BYTES)
        for number, (start, stop) in enumerate(zip(self._starts, self._stops, strict=True)):
            if number and offset == read_stop:
                offset = start
                read_stop = self._stop_of_nearby(number, self._reader.max_gap_bytes or MAX_GAP_BYTES)
                if self._reader.is_remote:
                    self._reader.close()
                    self._reader = await self._open_reader(offset, read_stop)

            self._reader.expect(read_stop, may_end_early=is_open_ended)
            while offset < start and self._reader.max_gap_bytes:
                offset += len(await self._read(offset, start - offset))

            if self._boundary:
                await asyncio.sleep(0)  # Many small ranges would otherwise block all other connections.
                self._has_started = True
                await request.send_body(self._part_head(number), more=True)
            await self._send_range(request, ByteRange(start, stop), use_sendfile=use_sendfile)
            offset = stop
        if self._boundary:
            await request.send_body(self._ending, more=False)

    async def _send_range(self, request: Request, part: ByteRange, *, use_sendfile: bool) -> None:
        """Send one range. Only data that is in the page cache is sent with SEND_FILE."""
        offset = part.start
        is_sent = False
        while not is_sent:
            length = min(FILE_CHUNK_BYTES, part.stop - offset)
            cached = await self._reader.find_cached(offset, length) if use_sendfile else None
            with ExitStack() as stack:
                if cached:
                    descriptor, length = cached
                    if self._reader.is_remote:  # The reader may close its file meanwhile, when the download ends.
                        descriptor = os.dup(descriptor)
                        stack.callback(os.close, descriptor)
                    message: Message = {"type": SEND_FILE, "file": descriptor, "offset": offset, "count": length}
                else:
                    chunk = await self._read(offset, min(length, max(FIRST_CHUNK_BYTES, request.bytes_out // 2)))
                    message = {"type": "http.response.body", "body": chunk}
                    length = len(chunk)
                offset += length
                is_sent = offset >= part.stop
                self._has_started = True
                await request.send({**message, "more_body": not is_sent or bool(self._boundary)})
            request.bytes_out += length

    async def _read(self, offset: int, length: int) -> bytes:
        chunk = await self._reader.read(offset, min(CHUNK_BYTES, length))
        if length and not chunk:
            raise StoreFailed("the blob file was truncated while it was being read")
        return chunk


async def _after_head(opening: asyncio.Task[BlobReader]) -> BlobReader:
    """Wait for the reader. It is too late for an error response, so any refusal becomes a TransferError."""
    try:
        return await opening
    except (StoreError, RegistryError) as error:
        raise TransferAborted(str(error)) from error


def _close_result(opening: asyncio.Task[BlobReader]) -> None:
    if not opening.cancelled() and opening.exception() is None:
        opening.result().close()
