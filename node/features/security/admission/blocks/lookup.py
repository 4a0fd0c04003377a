"""The blocks that stop a manifest."""

from __future__ import annotations

from collections.abc import Sequence

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import ReadTxn
from node.errors import TooLarge
from node.features.security.admission import queries
from node.features.security.admission.kinds import MAX_BLOCKED_PLATFORMS, ImageBlock, blocks_in
from node.registry.images.graph import ManifestReader
from node.registry.queries import entries_of_deleted


def stopped_manifests(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> list[Digest]:
    """Return the manifests that a block of a digest stops in a repository."""
    try:
        return ManifestReader(txn, repository).with_relatives(digest) or [digest]
    except TooLarge:  # Every policy refuses such an image anyway.
        return [digest]


def platforms_of(txn: ReadTxn, repository: RepositoryName, digest: Digest) -> tuple[str, ...]:
    """Return the digests of the images in an index, for `ImageBlock.platforms`."""
    if txn.resolve(repository, digest) is None:
        return tuple(map(str, entries_of_deleted(txn, repository, digest)))[:MAX_BLOCKED_PLATFORMS]
    try:
        leaves = ManifestReader(txn, repository).leaves(digest)
    except TooLarge:
        return ()
    return tuple(str(leaf.digest) for leaf in leaves if leaf.digest != digest)[:MAX_BLOCKED_PLATFORMS]


def block_of(txn: ReadTxn, repository: RepositoryName, *digests: Digest) -> ImageBlock | None:
    """Return the newest block that stops one of these manifests."""
    blocks = blocks_in(txn, repository.value)
    if not blocks:
        return None

    relatives = {str(relative) for digest in digests for relative in stopped_manifests(txn, repository, digest)}
    return next((block for block in reversed(blocks) if relatives.intersection(block.digests)), None)


def block_reason(txn: ReadTxn, repository: RepositoryName, digests: Sequence[Digest]) -> str:
    """See `AdmissionCheck.block_reason`."""
    block = block_of(txn, repository, *digests)
    return block.reason if block else ""


def blob_block_reason(txn: ReadTxn, repository: RepositoryName, blob: Digest) -> str:
    """See `AdmissionCheck.blob_block_reason`. Deleted images count only if no other has the blob."""
    blocks = {digest: block for block in blocks_in(txn, repository.value) for digest in block.digests}
    users = queries.manifests_with_blob(txn, repository, blob, len(blocks) + 1) if blocks else []
    is_blocked = bool(users) and all(str(user) in blocks for user in users)
    return blocks[str(users[0])].reason if is_blocked else ""
