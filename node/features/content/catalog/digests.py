"""The search for the repositories and tags that have a manifest, by its whole or abbreviated digest."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated

from msgspec import Meta

from consensus.model.globs import END
from consensus.model.names import Digest
from consensus.state.read.view import ReadTxn
from node.access import Action, Caller
from node.features.content.catalog import queries
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.images.queries import parent_indexes
from node.schemas.api import ApiRequest
from node.schemas.images import DIGEST_PREFIX_PATTERN, ImageLocation, ImageLocations, TaggedIndex

MAX_DIGESTS = 20
MAX_REPOSITORIES = 100
MAX_INDEXES = 20  # In each repository.
MAX_TAGS = 50  # Of each manifest.

_HEX_DIGITS = {"sha256": 64, "sha512": 128}


class DigestSearch(ApiRequest, frozen=True):
    """A request about the manifests whose digest starts with a text."""

    digest: Annotated[
        str,
        Meta(
            pattern=f"^{DIGEST_PREFIX_PATTERN}{END}",
            description="A digest or its start: 4 or more digits after the algorithm, or 12 or more without it.",
        ),
    ]
    within: Annotated[str, Meta(max_length=255, description="Search only this repository.")] = ""


@operation("GET", "/search/digests", Action.PULL, delegated=Action.PULL)
async def search_digests(services: Services, query: DigestSearch) -> ImageLocations:
    """Find the repositories and tags that have a manifest, among the repositories that the caller may pull."""
    return await read_in_background(services, partial(locate_digest, services.caller, query))


def locate_digest(caller: Caller, query: DigestSearch, txn: ReadTxn) -> ImageLocations:
    """Return the result of `search_digests`. Repositories that the caller may not pull have no effect on it."""
    manifests = visible_manifests(caller, query, txn)
    digests = list(dict.fromkeys(digest for digest, _ in manifests))
    repositories = [repository for digest, repository in manifests if digest == digests[0]]

    locator = _Locator(txn)
    items = tuple(locator.locate(repository, digests[0]) for repository in repositories[:MAX_REPOSITORIES])
    is_truncated = locator.is_truncated or len(repositories) > MAX_REPOSITORIES
    return ImageLocations(tuple(map(str, digests[:MAX_DIGESTS])), items, is_truncated)


def visible_manifests(
    caller: Caller, query: DigestSearch, txn: ReadTxn, actions: Sequence[Action] = (Action.PULL,)
) -> list[tuple[Digest, queries.FoundRepository]]:
    """Return each matching digest with each repository that has it and allows the caller any action, sorted."""
    algorithm, _, digits = query.digest.rpartition(":")
    found = []
    for name, length in _HEX_DIGITS.items():
        if algorithm in ("", name) and len(digits) <= length:
            first = Digest(name, digits.ljust(length, "0"))
            last = Digest(name, digits.ljust(length, "f"))
            found += queries.find_by_digest(txn, first.packed, last.packed)

    is_visible = caller.repository_filter(*actions)
    return [
        (Digest.from_bytes(bytes.fromhex(digest)), queries.FoundRepository(repository_id, repository))
        for digest, repository, repository_id in found
        if query.within in ("", repository) and is_visible(repository)
    ]


class _Locator:
    """Reads the tags and the indexes of manifests, and notes whether it has left any out."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self.is_truncated = False

    def locate(self, repository: queries.FoundRepository, digest: Digest) -> ImageLocation:
        parents = parent_indexes(self._txn, repository.id, digest, MAX_INDEXES + 1)
        self.is_truncated |= len(parents) > MAX_INDEXES
        indexes = tuple(TaggedIndex(str(index), self._tags(repository, index)) for index in parents[:MAX_INDEXES])
        return ImageLocation(repository.name, str(digest), self._tags(repository, digest), indexes)

    def _tags(self, repository: queries.FoundRepository, digest: Digest) -> tuple[str, ...]:
        tags = queries.tags_of(self._txn, repository.id, digest.packed, MAX_TAGS + 1)
        self.is_truncated |= len(tags) > MAX_TAGS
        return tuple(tags[:MAX_TAGS])
