"""The images in a state database that no running node serves, such as that of a backup or of a halted member."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable

from consensus.model.manifest import parse_manifest
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.model.tag_order import TagAge
from consensus.state.read.view import ReadTxn
from node.features.content.catalog.queries import Listing, find_manifests, get_tag
from node.features.external.client.client import RemoteManifest
from node.features.external.client.session import RemoteError
from node.features.external.client.tag_times import RecordedTag

_NO_LIMIT = 2**62

BlobReader = Callable[[Digest, int], AsyncGenerator[bytes]]


class StateImages:
    """An `ImageSource` over a state. `read_blob` yields a blob by its digest and size, or raises RemoteError."""

    def __init__(self, txn: ReadTxn, read_blob: BlobReader) -> None:
        self._txn = txn
        self._read_blob = read_blob

    async def repositories(self) -> list[RepositoryName]:
        """Return the repositories that have manifests."""
        return [RepositoryName(name) for name in self._txn.repositories(None, _NO_LIMIT)]

    async def resolve(self, repository: RepositoryName, reference: Reference) -> Digest | None:
        """See `ImageSource.resolve`."""
        view = self._txn.resolve(repository, reference)
        return view.digest if view else None

    async def manifest(self, repository: RepositoryName, reference: Reference) -> RemoteManifest | None:
        """See `ImageSource.manifest`."""
        digest = await self.resolve(repository, reference)
        found = self._txn.manifest(repository, digest) if digest else None
        if found is None:
            return None
        view, content = found
        return RemoteManifest(view.digest, content, parse_manifest(content, view.media_type))

    async def blob(self, repository: RepositoryName, digest: Digest) -> tuple[int, AsyncGenerator[bytes]]:
        """See `ImageSource.blob`."""
        blob = self._txn.blob(repository, digest)
        if blob is None:
            raise RemoteError(f"has no blob {digest}", 404)
        return blob.size_bytes, self._read_blob(digest, blob.size_bytes)

    async def tags(self, repository: RepositoryName) -> list[Tag]:
        """See `ImageSource.tags`."""
        return [Tag(name) for name in self._txn.tags(repository, None, _NO_LIMIT) or ()]

    def untagged(self, repository: RepositoryName) -> list[Digest]:
        """Return the manifests that have no tag and are no part or attachment of another image."""
        listing = Listing(text="", offset=0, limit=_NO_LIMIT)
        found = find_manifests(self._txn, self._repository_id(repository), listing, only_untagged=True)
        return [Digest.from_bytes(packed) for packed in found]

    async def referrers(self, repository: RepositoryName, subject: Digest) -> list[Digest]:
        """See `ImageSource.referrers`."""
        digests: list[Digest] = []
        after = None
        while page := self._txn.referrers(repository, subject, None, after, _NO_LIMIT):
            digests += [referrer.digest for referrer in page]
            after = digests[-1]
        return digests

    async def recorded_tags(self, repository: RepositoryName) -> list[RecordedTag]:
        """Return the tags with their times."""
        return [self.recorded_tag(repository, tag) for tag in await self.tags(repository)]

    def recorded_tag(self, repository: RepositoryName, tag: Tag) -> RecordedTag:
        """Return the times of a tag that exists."""
        listed = get_tag(self._txn, self._repository_id(repository), tag.value)
        assert listed
        age = TagAge(listed.name, listed.digest, listed.set_index, listed.time_ms, listed.source_ms)
        return RecordedTag(age, listed.actor)

    def _repository_id(self, repository: RepositoryName) -> int:
        return self._txn.repository_id(repository) or 0
