"""Deletes the uploads whose records a residency rule has refused, without waiting for garbage collection.

A member can acknowledge an upload under a write intent just before it learns of a rule that denies its region. The log
then records the blob in no repository. Garbage collection deletes what this job misses, for example after a crash.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from consensus.model.names import Digest
from consensus.state.read.gc_queries import unlinked_and_unknown_blobs
from consensus.state.read.intents import newest_intent_index
from consensus.system.tasks import run_all
from node.cluster.client import ClusterClient
from node.features.placement.gc.erasure import BlobEraser, purge_blobs
from node.management.controllers import ControllerContext
from node.registry.intents.pending import PendingRecords, blob_of
from node.schemas.replication import MAX_DIGESTS, DigestsRequest

ROUND_SECONDS = 2.0  # The pause between rounds while the member has intents.

log = logging.getLogger(__name__)


class RefusedUploads:
    """The rounds of one member. The other members delete their copies too, which they may have fetched meanwhile."""

    def __init__(self, records: PendingRecords, eraser: BlobEraser, cluster: ClusterClient) -> None:
        self._records = records
        self._eraser = eraser
        self._cluster = cluster
        self._handled: set[Path] = set()

    async def run_round(self) -> bool:
        """Delete the refused blobs that no repository has. Return whether the member has intents."""
        intents = await asyncio.to_thread(self._records.intents)
        refusals = await asyncio.to_thread(self._records.refusal_files, intents, None)
        denied = {path for path, violation in refusals.items() if violation.kind == "residency"}

        digests = list({blob_of(path) for path in denied - self._handled})
        for start in range(0, len(digests), MAX_DIGESTS):
            await self._delete(digests[start : start + MAX_DIGESTS])
        self._handled = denied
        return bool(intents)

    async def _delete(self, digests: Sequence[Digest]) -> None:
        unlinked, _ = await self._eraser.read_local(partial(unlinked_and_unknown_blobs, digests=digests))
        if not unlinked:
            return

        erased = await self._eraser.purge(unlinked)
        log.info("refused_blobs_deleted", extra={"blobs": erased})
        request = DigestsRequest(digests=tuple(map(str, unlinked)))
        await run_all(self._cluster.call(member, purge_blobs, request) for member in self._cluster.others)


async def delete_refused_uploads(context: ControllerContext, eraser: BlobEraser) -> None:
    """Run rounds until cancelled."""
    uploads = RefusedUploads(context.intents.holder.records, eraser, context.cluster)
    new_intents = context.watch(partial(newest_intent_index, member=context.config.node.name))
    while True:
        if await uploads.run_round():
            await asyncio.sleep(ROUND_SECONDS)
        else:
            await new_intents.wait()
