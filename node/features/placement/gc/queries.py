"""The query that finds the blobs to mark. `consensus.state.read.gc_queries` has those that other packages share."""

from __future__ import annotations

from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.gc_queries import LinkCursor
from consensus.state.read.view import ReadTxn

_PAGE = "SELECT repository, blob, mod_index FROM links WHERE (repository, blob) > (?, ?) ORDER BY repository, blob"
_UNREFERENCED = (
    "SELECT r.name, b.digest, b.size_bytes, l.mod_index,"  # noqa: S608
    " (SELECT c.time_ms FROM gc_marks c WHERE c.repository = l.repository AND c.blob = l.blob)"
    f" FROM ({_PAGE} LIMIT ?) l CROSS JOIN repositories r ON r.id = l.repository CROSS JOIN blobs b ON b.id = l.blob"
    " WHERE NOT EXISTS (SELECT 1 FROM manifest_blobs n WHERE n.repository = l.repository AND n.blob = l.blob)"
    " AND NOT EXISTS (SELECT 1 FROM deleted_manifest_blobs d WHERE d.repository = l.repository AND d.blob = l.blob)"
)


class UnreferencedLink(NamedTuple):
    """A blob that has been in a repository since the entry `mod_index`, with the Unix time of its mark, if any."""

    repository: RepositoryName
    digest: Digest
    size_bytes: int
    mod_index: int
    marked_ms: int | None


def unreferenced_links(txn: ReadTxn, after: LinkCursor, limit: int) -> tuple[list[UnreferencedLink], LinkCursor | None]:
    """Scan `limit` links for those that no manifest references, not even a deleted one that can still be restored.

    Returns them and the next value of `after`, which is None at the end of the scan.
    """
    links = [
        UnreferencedLink(RepositoryName(name), Digest.from_bytes(packed), size_bytes, mod_index, marked_ms)
        for name, packed, size_bytes, mod_index, marked_ms in txn.query(_UNREFERENCED, *after, limit)
    ]
    last_rows = txn.query(f"{_PAGE} LIMIT 1 OFFSET ?", *after, limit - 1)
    if not last_rows:
        return links, None
    repository_id, blob_id, _ = last_rows[0]
    return links, (repository_id, blob_id)
