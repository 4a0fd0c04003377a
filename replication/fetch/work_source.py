"""The interface through which the fetcher gets its background work."""

from __future__ import annotations

from typing import Protocol

from consensus.model.names import Digest
from replication.fetch.sources import BlobRequest


class WorkSource(Protocol):
    """A source of blobs to fetch in the background, without a request from any reader."""

    def next(self) -> BlobRequest | None:
        """Return the most urgent blob that is not in flight, or None. Called only when a slot is free."""

    def on_finished(self, digest: Digest, *, stored: bool, tried: bool = True) -> None:
        """Record that a fetch has finished, whether or not this source planned it.

        `stored` is true if the blob is now present. `tried` is false if the fetch was skipped because no store that has
        the blob is reachable.
        """


class ChainedWorkSource:
    """Several work sources combined in priority order. With no sources, only requested blobs are fetched."""

    def __init__(self, *work_sources: WorkSource) -> None:
        self._work_sources = work_sources

    def next(self) -> BlobRequest | None:
        """Return the next blob from the first source that has one."""
        for work_source in self._work_sources:
            if request := work_source.next():
                return request
        return None

    def on_finished(self, digest: Digest, *, stored: bool, tried: bool = True) -> None:
        """Notify every source that a fetch has finished."""
        for work_source in self._work_sources:
            work_source.on_finished(digest, stored=stored, tried=tried)
