"""Finds the blobs that are old enough to be deleted, without asking a bucket about the others in every round."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from cachetools import TTLCache

from consensus.model.names import Digest
from consensus.system import clock
from node.runtime import threads
from node.storage.base import NodeStore

CHECKS_PER_MARGIN = 10
MAX_RECENT_BLOBS = 100_000


class AgeCheck:
    """Checks the ages of the blobs in a store, for a job that runs in rounds.

    A bucket keeps each blob for its age margin, which can be many rounds, and each check costs a request. A blob that
    was too recent is therefore skipped for a fraction of that margin. A disk has no margin, so nothing is skipped.
    """

    def __init__(self, store: NodeStore) -> None:
        self._store = store
        pause_seconds = store.age_margin_seconds / CHECKS_PER_MARGIN
        self._recent = TTLCache[Digest, None](MAX_RECENT_BLOBS, pause_seconds, clock.monotonic)

    async def older_than(self, digests: Iterable[Digest], cutoff: float) -> list[Digest]:
        """Return the result of `NodeStore.older_than`, without the skipped blobs. Raises StoreFailed."""
        due = [digest for digest in digests if digest not in self._recent]
        old = await threads.run(self._store.readers, partial(self._store.older_than, due, cutoff))
        self._recent.update(dict.fromkeys(set(due).difference(old)))
        return old
