"""The request that names one image, and the result of a search by digest, which several features use."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from consensus.model.names import Reference, RepositoryName, parse_reference
from node.schemas.api import ApiRequest, Repository
from node.schemas.base import Schema
from node.schemas.replication import DigestText

DIGEST_PREFIX_PATTERN = r"(sha256:[0-9a-f]{4,64}|sha512:[0-9a-f]{4,128}|[0-9a-f]{12,128})"


class ImageQuery(ApiRequest, frozen=True):
    """A request about one image."""

    repository: Repository
    reference: Annotated[
        DigestText, Meta(description="A tag or a manifest digest. A digest is looked up in the node's own state first.")
    ]

    def parse(self) -> tuple[RepositoryName, Reference]:
        """Return the repository and the reference. Raises InvalidName if either is malformed."""
        return RepositoryName.parse(self.repository), parse_reference(self.reference)


class TaggedIndex(Schema, frozen=True):
    """An index that contains a manifest, with its tags."""

    digest: str
    tags: tuple[str, ...]


class ImageLocation(Schema, frozen=True):
    """A manifest in one repository, with its own tags and the indexes that contain it."""

    repository: str
    digest: str
    tags: tuple[str, ...]
    indexes: tuple[TaggedIndex, ...]


class ImageLocations(Schema, frozen=True):
    """The manifests that match a digest, sorted by digest and repository.

    Attributes:
        digests: Up to 20 digests that match. If there are several, `items` has only the locations of the first.
        is_truncated: Whether repositories, indexes or tags are left out of `items`.
    """

    digests: tuple[str, ...]
    items: tuple[ImageLocation, ...]
    is_truncated: bool
