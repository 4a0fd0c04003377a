"""The pushes that take something away from an existing image, and therefore need the permission delete."""

from __future__ import annotations

from consensus.model.manifest import is_opaque
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.rules import attachment_subject
from consensus.state.read.view import ReadTxn
from node.registry.images.graph import ManifestReader
from node.registry.images.manifests import ManifestInfo


def is_signature_tag(tag: Tag) -> bool:
    """Return whether cosign keeps signatures or attestations under this tag."""
    return attachment_subject(tag.value) is not None and tag.value.endswith((".sig", ".att"))


def drops_signatures(txn: ReadTxn, repository: RepositoryName, tag: Tag, new: ManifestInfo) -> bool:
    """Return whether pointing a tag at a manifest would do more than append to the signatures under that tag."""
    current = txn.resolve(repository, tag) if is_signature_tag(tag) else None
    old = ManifestReader(txn, repository).get(current.digest) if current else None
    return old is not None and old.has_signatures and not only_appends(old, new)


def only_appends(old: ManifestInfo, new: ManifestInfo) -> bool:
    """Return whether `new` starts with the layers of `old`, and is otherwise the same kind of manifest."""
    keeps_layers = new.layers[: len(old.layers)] == old.layers
    return keeps_layers and new.kind == old.kind and new.subject == old.subject


def changes_media_type(txn: ReadTxn, repository: RepositoryName, digest: Digest, media_type: str) -> bool:
    """Return whether a push would give a parsed manifest another type, with which it can lose its references."""
    current = txn.resolve(repository, digest)
    return current is not None and current.media_type != media_type and not is_opaque(current.media_type)
