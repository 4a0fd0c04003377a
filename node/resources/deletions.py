"""The writes to other resources that accompany a deletion (see `ResourceKind.on_delete`).

They are normally part of the deletion's command. Those resources can belong to other projects, though, which must not
be able to delay a revocation by changing or enlarging them. Whatever that command did not cover therefore follows it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from consensus.proposer import Proposer
from consensus.state.commands import ResourceWrite, WriteResources
from consensus.state.view import ReadTxn
from node.metadata.background_reads import BackgroundReader
from node.resources.kinds import ResourceKind
from node.resources.plan import Key, Plan

MAX_BATCH_BYTES = 128 * 1024
ATTEMPTS = 3


class AccompanyingWrites:
    """The writes that accompany the deletions of one plan. They leave out the resources that the request names."""

    def __init__(
        self, kinds: Mapping[str, ResourceKind[Any]], read: BackgroundReader, plan: Plan, wanted: Collection[Key]
    ) -> None:
        self._kinds = kinds
        self._read = read
        self._deleted = [key for key, write in plan.writes.items() if write.spec is None and kinds[key.kind].on_delete]
        self._excluded = {*wanted, *plan.writes}

    async def first_batch(self) -> tuple[ResourceWrite, ...]:
        """Return the writes to make together with the deletions."""
        return next(_batches(await self._remaining()), ())

    async def finish(self, proposer: Proposer) -> bool:
        """Make the writes that remain after the deletions have been committed, and return whether none is left.

        Raises:
            LogFull, LogUnavailable: the log is full or unavailable.
        """
        still_deleted = tuple(ResourceWrite(key.kind, key.name, None, 0) for key in self._deleted)
        for _ in range(ATTEMPTS):
            by_project = defaultdict[str, list[ResourceWrite]](list)
            for write in await self._remaining():
                by_project[Key(write.kind, write.name).project].append(write)
            if not by_project:
                return True

            for writes in by_project.values():
                for batch in _batches(writes):
                    await proposer.propose(WriteResources((*still_deleted, *batch)))
        return not await self._remaining()

    async def _remaining(self) -> list[ResourceWrite]:
        return await self._read(self._find) if self._deleted else []

    def _find(self, txn: ReadTxn) -> list[ResourceWrite]:
        writes = []
        for on_delete in dict.fromkeys(self._kinds[key.kind].on_delete for key in self._deleted):
            assert on_delete
            writes += on_delete(txn, [key for key in self._deleted if self._kinds[key.kind].on_delete is on_delete])
        return [write for write in writes if Key(write.kind, write.name) not in self._excluded]


def _batches(writes: Iterable[ResourceWrite]) -> Iterator[tuple[ResourceWrite, ...]]:
    batch: list[ResourceWrite] = []
    size_bytes = 0
    for write in writes:
        batch.append(write)
        size_bytes += len(write.name) + len(write.spec or b"")
        if size_bytes >= MAX_BATCH_BYTES:
            yield tuple(batch)
            batch = []
            size_bytes = 0
    if batch:
        yield tuple(batch)
