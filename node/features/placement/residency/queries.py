"""The queries that find the blobs which residency rules deny to a region."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from consensus.model.names import StoreId
from consensus.state.gc_queries import BlobInStore, last_with_prefix
from consensus.state.view import ReadTxn
from replication.placement.rules import denied_regions

_ONLY_IN_REPOSITORIES = (
    "SELECT digest, EXISTS (SELECT 1 FROM blob_locations h WHERE h.blob = b.id AND h.store ="
    " (SELECT id FROM stores WHERE name = ?)) FROM blobs b WHERE digest BETWEEN ? AND ?"
    " AND (SELECT min(l.repository IN (SELECT value FROM json_each(?))) FROM links l WHERE l.blob = b.id)"
)


def denied_repository_ids(txn: ReadTxn, region: str) -> list[int]:
    """Return the ids of the repositories that are denied to the region, including those without a manifest."""
    policy = txn.policy().policy
    if region not in policy.restricted_regions:
        return []
    rows = txn.query("SELECT id, name FROM repositories")
    return [repository_id for repository_id, name in rows if region in denied_regions(policy, name)]


def blobs_only_in(txn: ReadTxn, repository_ids: Sequence[int], store: StoreId, prefix: bytes) -> list[BlobInStore]:
    """Return the blobs of these repositories that no other one has, and whose packed digests start with `prefix`."""
    ids_json = msgspec.json.encode(repository_ids).decode()
    rows = txn.query(_ONLY_IN_REPOSITORIES, store, prefix, last_with_prefix(prefix), ids_json)
    return [BlobInStore(packed, bool(is_recorded), is_linked=True) for packed, is_recorded in rows]
