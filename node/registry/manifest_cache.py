"""An in-memory cache of manifest contents. It is keyed by digest, so entries never become stale."""

from __future__ import annotations

from cachetools import LRUCache

from consensus.model.names import Digest

_ENTRY_OVERHEAD_BYTES = 512  # Memory used by an entry in addition to its content.
_MAX_ENTRY_DIVISOR = 8  # An entry above this fraction (1/n) of the cache would evict too many others.


class ManifestCache:
    """An LRU cache that holds at most `limit_bytes`."""

    def __init__(self, limit_bytes: int) -> None:
        self._contents = LRUCache[Digest, bytes](limit_bytes, _entry_bytes)

    def get(self, digest: Digest) -> bytes | None:
        """Return the manifest's content, or None if it is not cached."""
        return self._contents.get(digest)

    def put(self, digest: Digest, content: bytes) -> None:
        """Cache a manifest and evict the least recently used ones as needed. Large manifests are not cached."""
        if _entry_bytes(content) <= self._contents.maxsize // _MAX_ENTRY_DIVISOR:
            self._contents[digest] = content


def _entry_bytes(content: bytes) -> int:
    return len(content) + _ENTRY_OVERHEAD_BYTES
