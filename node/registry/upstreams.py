"""The interface through which pulls use the pull-through cache (`node.features.external.upstreams`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import NamedTuple

from consensus.model.names import Digest, Reference, RepositoryName
from consensus.state.read.view import ManifestView, ReadTxn
from node.errors import UpstreamUnavailable
from replication.stores import BlobReader

pull_share = ContextVar("pull_share", default="")  # The share of the current pull, for its turns at an upstream.


class UnstoredBlob(NamedTuple):
    """A blob that is queued or being downloaded. `open` returns a reader for the bytes [start, stop)."""

    size_bytes: int
    open: Callable[[int, int], Awaitable[BlobReader]]


class UpstreamAccess:
    """A gateway's access to the upstreams. This base class has none.

    The methods that fetch do nothing for a repository that caches no upstream. They raise UpstreamUnavailable only if
    the stored content cannot answer the request. At the end of the request's hold, that error is also a NodeBusy.
    """

    def is_cached(self, repository: RepositoryName, txn: ReadTxn | None = None) -> bool:
        """Return whether a repository caches an upstream. Outside the event loop's thread, pass a transaction."""
        return False

    def for_host(self, repository: RepositoryName, host: str, reference: Reference | None) -> RepositoryName | None:
        """Return the repository that caches `host/repository`, or that was declared to answer for it.

        Return None if there is none, or if the reference is a tag that was pushed and does not follow the upstream.
        """
        return None

    def may_have_prefix(self, repository: RepositoryName, host: str) -> bool:
        """Return whether the name, as it is, can be that of a cached repository of the host."""
        return False

    def official_image(self, repository: RepositoryName) -> RepositoryName:
        """Return `hub/library/alpine` for an unused name `hub/alpine` that caches Docker Hub. Keep any other."""
        return repository

    def has_default(self) -> bool:
        """Return whether `by_default` may change any name. This is much cheaper than a read transaction."""
        return False

    def by_default(self, txn: ReadTxn, repository: RepositoryName) -> RepositoryName:
        """Map a name that has never existed here to its official image or the default upstream. Keep any other.

        A name is also kept if the upstream may not answer for its project, or if the mapping would avoid a policy.
        """
        return repository

    def fresh_until(self, txn: ReadTxn, repository: RepositoryName, reference: Reference) -> int | None:
        """Return the Unix time in milliseconds from which a pull of a stored manifest must call `manifest`, or None."""
        return None

    async def manifest(
        self, repository: RepositoryName, reference: Reference, *, must_be_stored: bool
    ) -> tuple[ManifestView, bytes] | None:
        """Fetch a missing manifest, or revalidate a tag. Return None if the state then has the answer.

        A manifest whose blobs are not stored yet is returned, unless an admission policy has to check it. Without a
        policy or `must_be_stored`, its layers are fetched only when a client asks for one of them.

        Raises:
            ManifestUnknown: the upstream does not have it either.
        """
        return None

    async def store_whole(self, repository: RepositoryName, reference: Reference) -> None:
        """Store the image that a pull would get, with all of its platforms, so that it can be copied."""

    async def attachments(self, repository: RepositoryName, digest: Digest) -> None:
        """Fetch any new signatures and other referrers of a manifest, at most once per TTL. This never fails."""

    async def blob(
        self, repository: RepositoryName, digest: Digest, *, must_be_stored: bool, is_partial: bool
    ) -> UnstoredBlob | None:
        """Fetch a blob that the repository lacks. Return None if the state then has the answer.

        With `is_partial`, the client wants only ranges, so this returns as soon as the download is queued or started.
        Otherwise a blob that is still queued is returned at the end of the request's hold, if its size is known.
        """
        return None

    async def tags(self, repository: RepositoryName, after: str | None, limit: int, *, is_optional: bool) -> list[str]:
        """Return up to `limit` of the upstream's tags that follow `after`. If `is_optional`, the wait is short."""
        return []

    async def ping(self, upstream: str) -> str:
        """Log in to an upstream, and return the name of the member that fetches from it."""
        raise UpstreamUnavailable("this node does not fetch from upstreams")


NO_UPSTREAMS = UpstreamAccess()
