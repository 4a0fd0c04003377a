"""The record of which blob store each member uses, which the log does not otherwise relate to members.

It is one internal resource, which the leader maintains (`node.features.placement.copies`). Several members may share a
store, and a node that rejoins with its disk has a new member id but the same store.
"""

from __future__ import annotations

import msgspec

from consensus.state.read.cluster import get_membership
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn

STORES_KIND = "MemberStores"


class MemberStore(msgspec.Struct, frozen=True):
    """A store that a current or former member has reported as its own."""

    member_id: str
    member: str
    store: str


def member_stores(txn: ReadTxn) -> tuple[MemberStore, ...]:
    """Return the records, oldest first. The last one with a member's id has its current store."""
    return txn.compiled((STORES_KIND,), _decode)


def is_leaving(txn: ReadTxn, name: str) -> bool:
    """Return whether a member is being removed, in which case it must not take new blobs."""
    membership = get_membership(txn)
    return membership is not None and any(member.leaving and member.name == name for member in membership.members)


def _decode(rows: ResourceRows) -> tuple[MemberStore, ...]:
    if not rows:
        return ()
    _, _, spec = rows[0]
    return msgspec.json.decode(spec, type=tuple[MemberStore, ...])
