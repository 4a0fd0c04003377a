"""Reads a blob from a bucket, with parallel read-ahead when the end of the range is known."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass

from node.runtime import threads
from replication.stores import BlobReader

FIRST_PIECE_BYTES = 1024 * 1024  # The size of the first read-ahead piece. Each further piece doubles in size.
MAX_PIECE_BYTES = 8 * 1024 * 1024
MAX_PIECES = 4  # The most pieces per reader that are in flight or not yet consumed.
# Read-ahead limit for all readers of a process, excluding the bytes that they are waiting for.
READ_AHEAD_BYTES = 64 * 1024 * 1024

Fetch = Callable[[int, int], Future[bytes]]


class ReadAheadBudget:
    """A limit on the memory used for read-ahead.

    One reservation gets at most a quarter of the remaining bytes, so slow readers leave some for the others.
    """

    def __init__(self, size_bytes: int = READ_AHEAD_BYTES) -> None:
        self.available_bytes = size_bytes

    def reserve(self, max_bytes: int) -> int:
        """Reserve up to `max_bytes` and return the amount. Return 0 if only a small amount is available."""
        size_bytes = min(max_bytes, self.available_bytes // 4)
        if size_bytes < min(max_bytes, FIRST_PIECE_BYTES):
            return 0
        self.available_bytes -= size_bytes
        return size_bytes


@dataclass(frozen=True, slots=True)
class _Piece:
    start: int
    stop: int
    content: Future[bytes]
    reserved_bytes: int


class BucketReader(BlobReader):
    """A BlobReader on an object in a bucket. It supports one read at a time.

    `fetch(start, stop)` requests the byte range `[start, stop)`. The bytes that the caller announces with
    `expect` are fetched ahead of the reads. `copy_id` is the name of the data object.
    """

    def __init__(self, fetch: Fetch, size_bytes: int, budget: ReadAheadBudget, copy_id: str = "") -> None:
        self.copy_id = copy_id
        self.file_id = copy_id
        self._read_ahead_stop = 0
        self._may_end_early = False
        self._read_bytes = 0
        self._fetch = fetch
        self._size_bytes = size_bytes
        self._budget = budget
        self._pieces: deque[_Piece] = deque()  # Contiguous, starting where a sequential read would continue.
        self._next_piece_bytes = FIRST_PIECE_BYTES

    @property
    def size_bytes(self) -> int:
        """The size of the blob in bytes."""
        return self._size_bytes

    def expect(self, stop: int, *, may_end_early: bool = False) -> None:
        """Read ahead up to `stop`. If the reads may end early, the read-ahead is at most what has been read so far."""
        self._read_ahead_stop = stop
        self._may_end_early = may_end_early

    async def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`. A non-sequential read discards the read-ahead."""
        stop = min(offset + length, self._size_bytes)
        chunks = []
        while offset < stop:
            if self._pieces and not self._pieces[0].start <= offset < self._pieces[0].stop:
                self.close()
            if not self._pieces:
                self._request_piece(offset, stop)
            self._read_ahead(offset)
            chunks.append(await self._read_first_piece(offset, stop))
            offset += len(chunks[-1])
            self._read_bytes += len(chunks[-1])
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def close(self) -> None:
        """Cancel and discard all read-ahead. The reader can be used again afterwards."""
        while self._pieces:
            self._drop_first_piece()
        self._next_piece_bytes = FIRST_PIECE_BYTES

    async def _read_first_piece(self, offset: int, stop: int) -> bytes:
        """Return the bytes that the first piece has of a range that starts in it."""
        piece = self._pieces[0]
        try:
            content = await threads.wait_for_result(piece.content)
        except BaseException:
            self.close()
            raise
        if stop >= piece.stop and self._pieces and self._pieces[0] is piece:
            self._drop_first_piece()
        is_whole_piece = offset == piece.start and stop >= piece.stop
        return content if is_whole_piece else content[offset - piece.start : stop - piece.start]

    def _read_ahead(self, position: int) -> None:
        """Request further pieces, as far as the memory budget allows."""
        offset = self._pieces[-1].stop
        while len(self._pieces) < MAX_PIECES and offset < self._read_ahead_stop:
            piece_bytes = min(self._next_piece_bytes, self._read_ahead_stop - offset)
            if self._may_end_early and offset + piece_bytes - position > self._read_bytes:
                return
            reserved = self._budget.reserve(piece_bytes)
            if not reserved:
                return
            self._request_piece(offset, offset + reserved, reserved_bytes=reserved)
            self._next_piece_bytes = min(2 * self._next_piece_bytes, MAX_PIECE_BYTES)
            offset += reserved

    def _request_piece(self, start: int, stop: int, reserved_bytes: int = 0) -> None:
        self._pieces.append(_Piece(start, stop, self._fetch(start, stop), reserved_bytes))

    def _drop_first_piece(self) -> None:
        piece = self._pieces.popleft()
        self._budget.available_bytes += piece.reserved_bytes
        piece.content.cancel()
