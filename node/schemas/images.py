"""The request that names one image, which the operations of several features take."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from consensus.model.names import Reference, RepositoryName, parse_reference
from node.schemas.api import ApiRequest, Repository
from node.schemas.replication import DigestText


class ImageQuery(ApiRequest, frozen=True):
    """A request about one image."""

    repository: Repository
    reference: Annotated[
        DigestText, Meta(description="A tag or a manifest digest. A digest is looked up in the node's own state first.")
    ]

    def parse(self) -> tuple[RepositoryName, Reference]:
        """Return the repository and the reference. Raises InvalidName if either is malformed."""
        return RepositoryName.parse(self.repository), parse_reference(self.reference)
