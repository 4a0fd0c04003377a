"""Lookups for pulls that need not wait for another region or for the disk, which is nearly all pulls.

A lookup returns None if it would have to wait, or if the content is missing. The request then goes through
`node.registry.service`, which waits or reports the error.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from consensus.model.names import Digest, Reference, RepositoryName
from consensus.state.read.lookup_cache import CachedLookup, LookupCache
from consensus.state.read.view import ManifestView, ReadTxn, StateReader
from consensus.system import clock
from node.metadata.consistency import Consistency
from node.registry.checks import ContentChecks
from node.registry.integrity.verifier import PullVerifier
from node.registry.manifest_cache import ManifestCache
from node.storage.filesystem import FilesystemStore
from node.storage.reader import FileReader
from replication.stores import BlobStore


class FastPulls:
    """Non-blocking lookups of manifests, blobs and tags, which find only what `checks` lets every reader pull.

    `valid_until` returns the Unix time in milliseconds from which a manifest needs an admission check or a
    revalidation, or None if it never does. `is_cached` returns whether a repository caches an upstream.

    Methods raise sqlite.Error or StateRejected if the state database cannot be read.
    """

    def __init__(
        self,
        checks: ContentChecks,
        views: StateReader,
        consistency: Consistency,
        manifest_cache: ManifestCache,
        blobs: BlobStore,
        *,
        verifier: PullVerifier | None,
        valid_until: Callable[[ReadTxn, RepositoryName, Reference, Digest], int | None],
        is_cached: Callable[[RepositoryName, ReadTxn], bool],
    ) -> None:
        self._views = views
        self._verifier = verifier
        self._is_cached = is_cached
        self._checks = checks
        self._valid_until = valid_until
        self._manifests = LookupCache(views, self._resolve, lambda found: found[1] is not None)
        self._clock = clock.CacheClock(self._manifests.clear)
        self._sizes = LookupCache(views, self._size)
        self._consistency = consistency
        self.record_read = consistency.record_fast_read  # Call once for each pull served from here.
        self._manifest_cache = manifest_cache
        self._files = blobs if isinstance(blobs, FilesystemStore) else None

    def resolve(self, repository: RepositoryName, reference: Reference) -> ManifestView | None:
        """Resolve a tag or digest, or return None if that is not possible immediately or needs a check."""
        now_ms = self._clock.now_ms()
        found = self._consistency.try_fast_read(partial(self._manifests.find, repository, reference))
        if found is None:
            return None
        view, valid_until_ms = found
        if valid_until_ms is not None and valid_until_ms <= now_ms:
            self._manifests.forget(repository, reference)  # The slow path is about to make the check.
            return None
        return view

    def content(self, view: ManifestView) -> bytes | None:
        """Return the content of a manifest that was just resolved, if it is cached."""
        return self._manifest_cache.get(view.digest)

    def open_blob(self, repository: RepositoryName, digest: Digest) -> FileReader | None:
        """Open a blob of the repository if it is a local file, or else return None. The caller closes the reader.

        Raises:
            OSError: the file cannot be opened.
        """
        if self._files is None:
            return None
        size_bytes = self._consistency.try_fast_read(partial(self._sizes.find, repository, digest))
        reader = None if size_bytes is None else self._files.open_if_cached(digest)
        if reader and reader.size_bytes != size_bytes:
            reader.close()
            return None
        return reader

    def is_intact(self, digest: Digest, reader: FileReader) -> bool:
        """Return whether an open blob may be sent without a check that has to be waited for. Raises StoreFailed."""
        return self._verifier is None or self._verifier.may_send_at_once(digest, reader)

    def tags(self, repository: RepositoryName, after: str | None, limit: int) -> list[str] | None:
        """Return up to `limit` tags that follow `after`, or None if an upstream may have more of them.

        Lists are not cached. A client polls each one about once a minute, and a cache would have to hold them all.
        """

        def lookup() -> CachedLookup[list[str]]:
            with self._views.snapshot() as txn:
                tags = None if self._is_cached(repository, txn) else txn.tags(repository, after, limit)
            return CachedLookup(tags, txn.applied, txn.generation, txn.mod_index)

        return self._consistency.try_fast_read(lookup)

    def _resolve(
        self, txn: ReadTxn, repository: RepositoryName, reference: Reference
    ) -> tuple[ManifestView, int | None] | None:
        view = txn.resolve(repository, reference)
        return (view, self._valid_until(txn, repository, reference, view.digest)) if view else None

    def _size(self, txn: ReadTxn, repository: RepositoryName, digest: Digest) -> int | None:
        view = txn.blob(repository, digest)
        if view is None or self._checks.pullable_until(txn, repository) is not None:
            return None
        return None if self._checks.blob_block(txn, repository, digest) else view.size_bytes
