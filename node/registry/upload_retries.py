"""Upload requests that a client sends again after a timeout or a broken connection.

A request without Content-Range does not say where its body belongs, and a blob may really contain the same bytes twice.
Three mechanisms make such a push succeed (decision 33):

1. The URL of an upload names the offset at which the next request starts. A request to an earlier URL is compared with
   the stored bytes, and whatever it repeats is skipped (`BodyWriter`).
2. The upload remembers the body of each request as a range of the stored bytes. If those bytes do not have the final
   digest, the bodies are combined in the other plausible ways (`find_intended_ranges`).
3. A request whose client has stopped sending releases the upload when another request needs it (`yield_if_stalled`).
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from itertools import chain, combinations_with_replacement, islice, pairwise

from consensus.model.names import Digest
from node.errors import ContentTooLarge
from replication.stores import MAX_RECEIVED_BODIES, ReceivedBody, Upload, UploadBusy

STALL_SECONDS = 2.0
MAX_GUESSES = 128
# The search reads at most this many times as many bytes as the client sent, plus _MIN_SEARCH_BYTES.
SEARCH_FACTOR = 4

_MIN_SEARCH_BYTES = 256 * 1024 * 1024
_MIN_READ_COST_BYTES = 64 * 1024  # A small read takes as long as hashing this many bytes.
_BLOCK_BYTES = 256 * 1024

Chunks = AsyncIterator[bytes]


class ResentBytesDiffer(Exception):
    """A request with Content-Range differs from the bytes that the upload already has at those offsets."""


def resend_offsets(upload: Upload, url_offset: int) -> list[int]:
    """Return the offsets from which a request without Content-Range may be sending stored bytes again.

    A client that ignores the Location header uses the first URL for all requests. Its request may repeat the previous
    one, start the blob again, or be new. Skipping its bytes is safe only while the upload can still record that
    they were skipped.
    """
    if url_offset == upload.offset:
        return []
    if url_offset:
        return [url_offset]
    return sorted({upload.bodies[-1].start, 0}, reverse=True) if len(upload.bodies) < MAX_RECEIVED_BODIES else []


class BodyWriter:
    """The writer of one request's body. It skips the bytes that repeat the upload from one of `offsets` onwards.

    A body that differs from all of those is appended whole. If `is_placed` is true, it is refused instead.
    """

    def __init__(self, upload: Upload, offsets: Sequence[int], *, is_placed: bool, max_bytes: int) -> None:
        self.size_bytes = 0
        self._upload = upload
        self._offsets = offsets
        self._is_placed = is_placed
        self._max_bytes = max_bytes
        self._stored_bytes = upload.offset
        self._start = offsets[0] if offsets else upload.offset

    @property
    def stop(self) -> int:
        """The offset at which the client's next request would start."""
        return self._start + self.size_bytes

    async def write(self, chunk: bytes) -> None:
        """Write the next chunk of the body.

        Raises:
            ContentTooLarge: the upload would exceed `max_bytes`.
            ResentBytesDiffer: see the class.
        """
        new_bytes = await self._skip_resent(chunk) if self._offsets else chunk
        await self._append(new_bytes)
        self.size_bytes += len(chunk)

    def record(self, *, acknowledged: bool) -> None:
        """Record the body in the upload. `acknowledged` means that the client is told that it was received."""
        bodies = self._upload.bodies
        if self.size_bytes and len(bodies) < MAX_RECEIVED_BODIES:
            bodies.append(ReceivedBody(self._start, self.stop, acknowledged))
            if len(bodies) == MAX_RECEIVED_BODIES:
                _merge_oldest(bodies)

    async def _skip_resent(self, chunk: bytes) -> bytes:
        """Compare the chunk with the stored bytes, and return the part of it that must be appended."""
        matching = []
        for offset in self._offsets:
            stored = await self._upload.read(offset + self.size_bytes, len(chunk))
            if chunk.startswith(stored):
                matching.append(offset)
                if offset + self.size_bytes + len(stored) == self._stored_bytes:
                    self._start = offset
                    self._offsets = ()
                    return chunk[len(stored) :]

        if matching:
            self._start = matching[0]
            self._offsets = matching
            return b""
        if self._is_placed:
            raise ResentBytesDiffer

        skipped = range(self._start, self.stop)  # The body is new, although it began like the stored bytes.
        self._start = self._stored_bytes
        self._offsets = ()
        async for block in read_ranges(self._upload, [skipped]):
            await self._append(block)
        return chunk

    async def _append(self, chunk: bytes) -> None:
        if self._upload.offset + len(chunk) > self._max_bytes:
            raise ContentTooLarge("a blob", self._max_bytes)
        await self._upload.write(chunk)


def _merge_oldest(bodies: list[ReceivedBody]) -> None:
    """Make room in the list by merging the first two consecutive bodies that were not sent again, if there are any."""
    for number, (first, second, third) in enumerate(zip(bodies, bodies[1:], bodies[2:], strict=False)):
        if first.acknowledged and second.acknowledged and (first.stop, second.stop) == (second.start, third.start):
            bodies[number : number + 2] = [first._replace(stop=second.stop)]
            return


async def read_ranges(upload: Upload, ranges: Sequence[range]) -> Chunks:
    """Yield the given ranges of the upload's bytes, in blocks."""
    for span in ranges:
        for offset in range(span.start, span.stop, _BLOCK_BYTES):
            yield await upload.read(offset, min(_BLOCK_BYTES, span.stop - offset))


async def find_intended_ranges(upload: Upload, digest: Digest) -> list[range] | None:
    """Return ranges of the upload's bytes that together have the digest, or None if a bounded search finds none."""
    bodies = [range(body.start, body.stop) for body in upload.bodies]
    unrecorded = range(max(body.stop for body in bodies), upload.offset)
    failed = [number for number, body in enumerate(upload.bodies[:-1]) if not body.acknowledged]
    succeeded = sorted(set(range(len(bodies))) - set(failed))
    repeats = await _find_repeats(upload, bodies, succeeded)
    duplicates = await _find_duplicates(upload, bodies, succeeded)

    remaining_bytes = SEARCH_FACTOR * sum(map(len, [*bodies, unrecorded])) + _MIN_SEARCH_BYTES
    tried: set[tuple[range, ...]] = {(range(upload.offset),)}  # The caller has tried the stored bytes.
    for omitted in islice(_guess_omitted(bodies, failed, repeats, duplicates), MAX_GUESSES):
        kept = [body for number, body in enumerate(bodies) if number not in omitted]
        ranges = tuple(_join_adjacent([*kept, unrecorded]))
        if ranges in tried:
            await asyncio.sleep(0)  # A guess takes up to a millisecond to build.
            continue
        tried.add(ranges)
        remaining_bytes -= sum(max(len(span), _MIN_READ_COST_BYTES) for span in ranges)
        if remaining_bytes < 0:
            break

        hasher = hashlib.new(digest.algorithm)
        async for block in read_ranges(upload, ranges):
            hasher.update(block)
        if hasher.hexdigest() == digest.hex:
            return [*ranges]
    return None


def _guess_omitted(
    bodies: list[range], failed: list[int], repeats: list[list[int]], duplicates: list[int]
) -> Iterator[set[int]]:
    """Yield sets of the bodies that may not be part of the blob, with the likeliest set first.

    The first guess is that exactly the failed requests were sent again. The later ones differ from it by more and more
    lost responses, each of which omits one of `repeats`, and failed requests that the client resumed.
    """
    yield {*failed}
    yield {*failed, *chain(*repeats)}
    yield set()
    yield {*failed, *duplicates}  # Some requests arrived again after later ones.
    yield {*range(len(bodies) - 1)}  # The last request sent the whole blob.
    last_restart = max(number for number, body in enumerate(bodies) if body.start == 0)
    yield set(range(last_restart))  # The client started again.

    groups = [*repeats, *([number] for number in failed)]
    for count in range(1, sum(map(len, groups)) + 1):
        for chosen in combinations_with_replacement(range(len(groups)), count):
            toggled = set[int]()
            for group, times in Counter(chosen).items():
                toggled.update(groups[group][:times])
            yield set(failed) ^ toggled


async def _find_repeats(upload: Upload, bodies: list[range], numbers: list[int]) -> list[list[int]]:
    """Return those of the numbered bodies that the next one may have sent again, perhaps with a different length.

    Consecutive equal bodies form one group, because it makes no difference which of them is omitted.
    """
    groups: list[list[int]] = []
    follows_equal = False
    for number, following in pairwise(numbers):
        is_repeated = await _begin_alike(upload, bodies[number], bodies[following])
        if is_repeated and follows_equal:
            groups[-1].append(number)
        elif is_repeated:
            groups.append([number])
        follows_equal = is_repeated and len(bodies[number]) == len(bodies[following])
    return groups


async def _find_duplicates(upload: Upload, bodies: list[range], numbers: list[int]) -> list[int]:
    """Return those of the numbered bodies that have the same length and beginning as an earlier one of them."""
    duplicates = []
    seen = set[tuple[int, int]]()
    for number in numbers:
        body = bodies[number]
        beginning = await upload.read(body.start, min(len(body), _MIN_READ_COST_BYTES))
        key = len(body), hash(beginning)
        if key in seen:
            duplicates.append(number)
        seen.add(key)
    return duplicates


async def _begin_alike(upload: Upload, first: range, second: range) -> bool:
    """Return whether the bytes of the shorter range are a prefix of those of the other."""
    if first.start == second.start:
        return True
    offset = second.start
    async for block in read_ranges(upload, [first[: len(second)]]):
        if block != await upload.read(offset, len(block)):
            return False
        offset += len(block)
    return True


def _join_adjacent(ranges: Sequence[range]) -> Iterator[range]:
    joined = range(0)
    for span in filter(None, ranges):
        if joined and joined.stop != span.start:
            yield joined
            joined = range(0)
        joined = range(joined.start if joined else span.start, span.stop)
    yield joined


@asynccontextmanager
async def yield_if_stalled(upload: Upload, chunks: Chunks) -> AsyncIterator[Chunks]:
    """Provide the chunks of a request, and end the block if they stall while another request waits for the upload.

    A client that has timed out may have abandoned its connection without closing it.

    Raises:
        UploadBusy: the block was ended for that reason.
    """
    loop = asyncio.get_running_loop()
    stalled_at = float("inf")
    timer: asyncio.TimerHandle

    async def watch() -> Chunks:
        nonlocal stalled_at
        stalled_at = loop.time() + STALL_SECONDS
        async for chunk in chunks:
            stalled_at = float("inf")
            yield chunk
            stalled_at = loop.time() + STALL_SECONDS
        stalled_at = float("inf")

    def check() -> None:
        nonlocal timer
        if loop.time() >= stalled_at and upload.is_contended():
            deadline.reschedule(loop.time())
        else:
            timer = loop.call_later(STALL_SECONDS / 4, check)

    timer = loop.call_later(STALL_SECONDS, check)
    try:
        async with asyncio.timeout(None) as deadline:
            yield watch()
    except TimeoutError as error:
        if not deadline.expired():
            raise
        raise UploadBusy(upload.upload_id) from error
    finally:
        timer.cancel()
