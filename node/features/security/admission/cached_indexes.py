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


def may_have_been_served(reader: ManifestReader, entry: ManifestInfo, policy_name: str) -> bool:
    """Return whether the log has a pull of an entry, or the entry is older than the policy.

    A node that has an image asks only for its index. The refusal of such an entry must therefore extend to the index.
    """
    history = queries.manifest_history(reader.txn, reader.repository, entry.content)
    policy = get_resource(reader.txn, ADMISSION_KIND, policy_name)
    return history.pulled_ms > 0 or policy is None or history.mod_index < policy.version
