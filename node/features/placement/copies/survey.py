"""Finds out which members are reachable and which stores they use, and keeps the record of those stores."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import msgspec

from consensus.model.members import Member
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn
from node.cluster import calls
from node.cluster.client import ClusterClient
from node.cluster.settings import current_settings
from node.cluster.stores import STORES_KIND, MemberStore, member_stores
from node.features.placement.copies.plan import Holder, Layout
from node.metadata.background_reads import LocalReader
from node.metadata.drains import active_drains
from node.schemas.replication import BlobPresence, DigestsRequest

Replies = Mapping[str, BlobPresence | None]  # By member name. None stands for a member that did not respond.


async def survey(cluster: ClusterClient) -> Replies:
    """Ask all members for their stores."""
    replies = await cluster.call_all(calls.blob_presence, DigestsRequest(digests=(), include_report=False))
    return {reply.member: reply if isinstance(reply, BlobPresence) else None for reply in replies}


def read_layout(replies: Replies, txn: ReadTxn) -> Layout:
    """Combine the replies with the state. Without a recorded membership, the members are those in `replies`."""
    membership = get_membership(txn)
    members = membership.members if membership else [Member(name, "") for name in sorted(replies)]
    records = member_stores(txn)
    recorded = {record.member_id: record.store for record in records}

    holders = []
    for member in members:
        reply = replies.get(member.name)
        region = reply.region if reply else member.region
        store = reply.store_id if reply else recorded.get(member.id, "")
        holders.append(Holder(member.name, region, store, reply is not None, member.leaving, member.is_full_region))

    current_stores = {holder.store for holder in holders}
    return Layout(
        holders=tuple(holders),
        former={record.store: record.member for record in records if record.store not in current_stores},
        policy=txn.policy().policy,
        default_copies=current_settings(txn).default_copies,
        drained=frozenset(active_drains(txn)),
    )


async def survey_layout(cluster: ClusterClient, read_local: LocalReader) -> Layout:
    """Ask all members for their stores, and return the resulting layout."""
    replies = await survey(cluster)
    return await read_local(partial(read_layout, replies))


def record_stores(replies: Replies, txn: ReadTxn) -> WriteResources | None:
    """Return the command that adds the stores in `replies` to the record, or None if it has them all."""
    membership = get_membership(txn)
    if membership is None:
        return None
    records = member_stores(txn)
    recorded = {record.member_id: record.store for record in records}

    added = []
    for member in membership.members:
        reply = replies.get(member.name)
        if reply and reply.store_id != recorded.get(member.id):
            added.append(MemberStore(member.id, member.name, reply.store_id))
    if not added:
        return None

    known_ids = {member.id for member in membership.members} | {removal.member.id for removal in membership.removed}
    kept = [record for record in records if record.member_id in known_ids and record not in added]
    write = ResourceWrite(STORES_KIND, "cluster", msgspec.json.encode(kept + added))
    return WriteResources((write,), unchanged={STORES_KIND: txn.kind_mod_index(STORES_KIND)})
