"""The interface through which the fetcher gets its background work."""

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
