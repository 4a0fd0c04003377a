"""The changes to grants and keys that accompany a deletion or a loss of access (`on_delete` and `on_change`).

They are normally part of the deletion's command. Those resources can belong to other projects, though, which must not
be able to delay a revocation by changing or enlarging them. Whatever that command did not cover therefore follows it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from consensus.proposer import Proposer
from consensus.state.commands.base import CommandResult, ResultStatus
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.view import ReadTxn
from node.access import Caller
from node.metadata.consistency import LinearizableReader
from node.resources.kinds import DeletionEffects, ResourceKind
from node.resources.plan import Key, Plan, SideEffects

MAX_BATCH_BYTES = 128 * 1024
ATTEMPTS = 3

OnDelete = Callable[[ReadTxn, list[Key]], list[ResourceWrite]]


class AccompanyingWrites:
    """The writes that accompany some deletions, and the side effects of the same change."""

    def __init__(
        self, read: LinearizableReader, deleted: Mapping[Key, OnDelete], side_effects: Collection[SideEffects] = ()
    ) -> None:
        self._side_effects = side_effects
        self._read = read
        self._deleted = deleted

    async def commit(
        self, propose: Callable[[tuple[ResourceWrite, ...]], Awaitable[CommandResult]], written: Collection[Key] = ()
    ) -> CommandResult:
        """Make the deletions, if possible together with the first batch of writes. Call `finish` afterwards.

        `propose` proposes the deletions and the writes that it is given. Its command already writes `written`.
        """
        writes = [write for write in await self._remaining() if Key(write.kind, write.name) not in written]
        first_batch = next(_batches(writes), ())
        result = await propose(first_batch)
        if first_batch and result.status is not ResultStatus.DONE:
            return await propose(())
        return result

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
                    await proposer.propose(WriteResources((*still_deleted, *batch), changes_access=True))
        return not await self._remaining()

    async def _remaining(self) -> list[ResourceWrite]:
        return await self._read(self._find) if self._deleted or self._side_effects else []

    def _find(self, txn: ReadTxn) -> list[ResourceWrite]:
        writes = []
        for on_delete in dict.fromkeys(self._deleted.values()):
            writes += on_delete(txn, [key for key, function in self._deleted.items() if function is on_delete])
        for effects in self._side_effects:
            writes += effects.find_writes(txn)
        # Of two writes to one resource, the next attempt finds the other again.
        return list({Key(write.kind, write.name): write for write in writes}.values())


async def find_side_effects(
    read: LinearizableReader, kinds: Mapping[str, ResourceKind[Any]], plan: Plan, caller: Caller
) -> list[SideEffects]:
    """Return the side effects of a plan's writes."""
    functions = dict.fromkeys(kinds[key.kind].on_change for key in plan.writes)
    writes = list(plan.writes.values())

    def find(txn: ReadTxn) -> list[SideEffects]:
        return [on_change(txn, writes, caller) for on_change in functions if on_change]

    return await read(find) if any(functions) else []


async def deletion_warnings(
    read: LinearizableReader, kinds: Mapping[str, ResourceKind[Any]], plan: Plan, caller: Caller
) -> list[str]:
    """Return what the deletions of a plan end besides the resources themselves."""
    deleted = defaultdict[DeletionEffects, list[Key]](list)
    for key in plan.deleted:
        if describe := kinds[key.kind].describe_deletion:
            deleted[describe].append(key)

    warnings = []
    for describe, keys in deleted.items():
        warnings += await read(partial(describe, deleted=keys, caller=caller))
    return warnings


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
