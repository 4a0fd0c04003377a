"""The record of the drained regions: one internal resource for each, which `node.features.regions` maintains."""

from __future__ import annotations

import msgspec

from consensus.state.cluster import get_membership
from consensus.state.view import ReadTxn, ResourceRows
from consensus.system import clock

DRAIN_KIND = "RegionDrain"
DRAIN_VERSION = 6


class Drain(msgspec.Struct, frozen=True):
    """The drain of one region. The times are Unix times, and `until_ms` is None if it does not end by itself.

    `cluster_id` is that of the membership. A recovery from quorum loss changes that id, which ends every drain.
    """

    cluster_id: str
    since_ms: int
    until_ms: int | None = None


def stored_drains(txn: ReadTxn) -> dict[str, Drain]:
    """Return the recorded drains by region, including those that have ended. Do not modify the result."""
    return txn.compiled((DRAIN_KIND,), _decode)


def active_drains(txn: ReadTxn) -> dict[str, Drain]:
    """Return the drains that are in effect. Each member ends a drain by its own clock, even without a quorum."""
    if not (drains := stored_drains(txn)) or (membership := get_membership(txn)) is None:
        return {}
    return {
        region: each
        for region, each in drains.items()
        if each.cluster_id == membership.cluster_id and (each.until_ms is None or clock.cluster_ms() < each.until_ms)
    }


def _decode(rows: ResourceRows) -> dict[str, Drain]:
    return {name: msgspec.json.decode(spec, type=Drain) for _, name, spec in rows}
