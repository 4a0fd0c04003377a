"""The record of the drained regions: one internal resource for each, which the regions feature maintains."""

from __future__ import annotations

import msgspec

from consensus.state.read.cluster import get_membership
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn
from consensus.system import clock


class Drain(msgspec.Struct, frozen=True):
    """The drain of one region. The times are Unix times, and `until_ms` is None if it does not end by itself.

    `cluster_id` is that of the membership. A recovery from quorum loss changes that id, which ends every drain.
    """

    cluster_id: str
    since_ms: int
    until_ms: int | None = None

    @property
    def has_ended(self) -> bool:
        """Whether the drain has a time limit, and is past that limit or was begun under a fast clock."""
        return self.until_ms is not None and clock.age_ms(self.since_ms) >= self.until_ms - self.since_ms


DRAINS = InternalKind("RegionDrain", Drain)  # By region.


def stored_drains(txn: ReadTxn) -> dict[str, Drain]:
    """Return the recorded drains by region, including those that have ended. Do not modify the result."""
    return txn.compiled((DRAINS.name,), _decode)


def active_drains(txn: ReadTxn) -> dict[str, Drain]:
    """Return the drains that are in effect. Each member ends a drain by itself, even without a quorum."""
    drains = stored_drains(txn)
    membership = get_membership(txn) if drains else None
    if membership is None:
        return {}
    return {
        region: drain
        for region, drain in drains.items()
        if drain.cluster_id == membership.cluster_id and not drain.has_ended
    }


def _decode(rows: ResourceRows) -> dict[str, Drain]:
    return {name: DRAINS.decode(spec) for _, name, spec in rows}
