"""The indexes of a pull-through cache, whose platforms are fetched and judged when clients pull them."""

from __future__ import annotations

from consensus.state.read.resources import get_resource
from node.access import UPSTREAM_ACTOR
from node.features.security.admission import queries
from node.features.security.scanning.signatures import ADMISSION_KIND
from node.registry.images.graph import ManifestReader
from node.registry.images.manifests import ManifestInfo


def is_cached_index(reader: ManifestReader, manifest: ManifestInfo) -> bool:
    """Return whether the cache stored an index, and a client must request each of its entries as a manifest."""
    if manifest.kind != "index" or manifest.has_entries_from_elsewhere:
        return False
    return queries.manifest_history(reader.txn, reader.repository, manifest.content).actor == UPSTREAM_ACTOR


def was_pulled(reader: ManifestReader, entry: ManifestInfo) -> bool:
    """Return whether the log has a pull of a manifest. Pulls reach the log after about an hour."""
    return queries.manifest_history(reader.txn, reader.repository, entry.content).pulled_ms > 0


def is_older_than_policy(reader: ManifestReader, entry: ManifestInfo, policy_name: str) -> bool:
    """Return whether a manifest was stored before the last change to a policy."""
    history = queries.manifest_history(reader.txn, reader.repository, entry.content)
    policy = get_resource(reader.txn, ADMISSION_KIND, policy_name)
    return policy is None or history.mod_index < policy.version
