"""The writing of the records and links that `withdrawals` describes. Every step can be interrupted and repeated."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from consensus.errors import LogUnavailable
from consensus.model.names import Digest
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.resources import ResourceWrite, WriteResources
from node.features.security.inspection.model import Claim
from node.features.security.scanning.suppression import withdrawals
from node.management.controllers import ControllerContext
from node.registry.images.graph import entries_of

MAX_WRITES = 100  # Per command.


async def record_withdrawals(context: ControllerContext, claims: Sequence[Claim]) -> None:
    """Record the withdrawals in verified claims, and link their platforms. Raises LogFull or LogUnavailable."""
    while writes := await context.read_local(lambda txn: list(withdrawals.missing_writes(txn, claims))):
        await _write(context, writes)

    by_image = await context.read_local(partial(withdrawals.statements_to_record, claims=claims))
    await link_entries(context, by_image.keys())


async def link_entries(context: ControllerContext, images: Iterable[Digest]) -> None:
    """Link the entries of those images that are indexes, at any depth. Raises LogFull or LogUnavailable.

    Each index is read in a transaction of its own, so the walk needs no limit that a writer could exceed on purpose.
    """
    seen = set(images)
    pending = list(seen)
    while pending:
        index = pending.pop()
        entries = await context.read_local(partial(entries_of, digest=index))
        if not entries:
            continue

        links = await context.read_local(partial(withdrawals.missing_links, index=index, entries=entries))
        await _write(context, links)
        pending += entries - seen
        seen |= entries


async def _write(context: ControllerContext, writes: Iterable[ResourceWrite]) -> None:
    for command in _in_batches(writes):
        result = await context.proposer.propose(command)
        if result.status not in (ResultStatus.DONE, ResultStatus.CONFLICT):
            raise LogUnavailable(f"the log refused the record of a VEX attestation: {result.reason}")


def _in_batches(writes: Iterable[ResourceWrite]) -> Iterator[WriteResources]:
    """Yield commands that are within the limits on their size."""
    batch: list[ResourceWrite] = []
    batch_bytes = 0
    for write in writes:
        size_bytes = len(write.spec or b"")
        if batch and (len(batch) == MAX_WRITES or batch_bytes + size_bytes > withdrawals.MAX_RECORD_BYTES):
            yield WriteResources(tuple(batch))
            batch = []
            batch_bytes = 0
        batch.append(write)
        batch_bytes += size_bytes
    if batch:
        yield WriteResources(tuple(batch))
