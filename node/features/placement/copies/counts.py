"""The number of blobs for each set of stores, kept up to date from the changes to the state (decision 58).

The counts depend only on the state, so they stay valid when members become unreachable or rules change. The maintenance
process saves them in the runtime directory, from which they are removed when the node starts. Each reader applies the
changes since then, so an old file costs time but never gives an old result.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.state.read.gc_queries import BlobCursor
from consensus.state.read.view import ReadTxn
from node.config.schema import Config
from node.features.placement.copies.queries import BlobGroup, all_pages, changed_pages, read_page
from node.metadata.background_reads import LocalReader
from node.runtime.launch import BLOB_COUNTS_FILE
from node.supervisor.handles import runtime_directory


class GroupCount(NamedTuple):
    """A `BlobGroup` without the ids of its blobs."""

    stores: frozenset[str]
    blobs: int
    size_bytes: int
    oldest_ms: int


class BlobCounts(msgspec.Struct, frozen=True):
    """The groups of each page of blobs. They include at least the changes up to `cursor`."""

    cursor: BlobCursor | None = None
    pages: dict[int, list[GroupCount]] = {}

    def groups(self) -> Iterator[GroupCount]:
        """Yield the groups of all pages. The same set of stores can occur many times."""
        for groups in self.pages.values():
            yield from groups

    async def find(
        self, read_local: LocalReader, is_wanted: Callable[[frozenset[str]], bool]
    ) -> AsyncIterator[BlobGroup]:
        """Yield the current groups whose stores satisfy `is_wanted`. Only pages that had such a group are read."""
        for page, counted in sorted(self.pages.items()):
            if not any(is_wanted(group.stores) for group in counted):
                continue
            for group in await read_page(read_local, page):
                if is_wanted(group.stores):
                    yield group

    async def updated(self, read_local: LocalReader) -> BlobCounts:
        """Return the counts for the current state. Only the pages that have changed are read."""
        counts, outdated_pages = await read_local(self._start_update)
        for page in outdated_pages:
            groups = await read_page(read_local, page)
            counts.pages[page] = [
                GroupCount(group.stores, group.blobs, group.size_bytes, group.oldest_ms) for group in groups
            ]
        return counts

    def _start_update(self, txn: ReadTxn) -> tuple[BlobCounts, list[int]]:
        if self.cursor and self.cursor.can_resume(txn):
            return BlobCounts(BlobCursor.at(txn), dict(self.pages)), changed_pages(txn, self.cursor.applied)
        return BlobCounts(BlobCursor.at(txn)), all_pages(txn)


async def current_counts(config: Config, read_local: LocalReader) -> BlobCounts:
    """Return the counts for this node's current state. Without saved counts, this scans all blobs."""
    saved = BlobCounts()
    with suppress(OSError, *DECODE_ERRORS):
        content = await asyncio.to_thread(_counts_file(config).read_bytes)
        saved = msgspec.msgpack.decode(content, type=BlobCounts)
    return await saved.updated(read_local)


def save_counts(config: Config, counts: BlobCounts) -> None:
    """Share the counts with the node's other processes, if the disk allows it. Blocks."""
    file = _counts_file(config)
    temporary = file.with_suffix(".new")
    with suppress(OSError):
        temporary.write_bytes(msgspec.msgpack.encode(counts))
        temporary.replace(file)


def _counts_file(config: Config) -> Path:
    return runtime_directory(config) / BLOB_COUNTS_FILE
