"""The sizes of the content that a promotion copies."""

from __future__ import annotations

from consensus.model.names import Digest
from consensus.state.read.view import ReadTxn


def manifest_sizes(txn: ReadTxn, content_ids: set[int]) -> dict[Digest, int]:
    """Return the sizes of manifests in bytes, by digest."""
    rows = txn.unobserved_rows_in("SELECT digest, size_bytes FROM contents WHERE id IN", list(content_ids))
    return {Digest.from_bytes(packed): size_bytes for packed, size_bytes in rows}


def blob_sizes(txn: ReadTxn, blob_ids: set[int]) -> dict[Digest, int]:
    """Return the sizes of blobs in bytes, by digest."""
    rows = txn.unobserved_rows_in("SELECT digest, size_bytes FROM blobs WHERE id IN", list(blob_ids))
    return {Digest.from_bytes(packed): size_bytes for packed, size_bytes in rows}
