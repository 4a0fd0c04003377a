"""Finds out which members are reachable and which stores they use, and keeps the record of those stores."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from consensus.model.members import Member
from consensus.state.cluster import get_membership
from consensus.state.commands import ResourceWrite, WriteResources
from consensus.state.view import ReadTxn
from node.cluster import calls
from node.cluster.client import ClusterClient
from node.cluster.drains import active_drains
from node.cluster.stores import STORES_KIND, MemberStore, member_stores
from node.config.schema import Config
from node.features.placement.copies.plan import COPY_RULE, Holder, Layout, decode_rules
from node.schemas.replication import BlobPresence, DigestsRequest

Replies = Mapping[str, BlobPresence | None]  # By member name. None stands for a member that did not respond.


async def survey(cluster: ClusterClient) -> Replies:
    """Ask all members for their stores."""
    replies = await cluster.call_all(calls.blob_presence, DigestsRequest(digests=(), include_report=False))
    return {each.member: each if isinstance(each, BlobPresence) else None for each in replies}


def read_layout(config: Config, replies: Replies, txn: ReadTxn) -> Layout:
    """Combine the replies with the state. Without a recorded membership, the members are those in `replies`."""
    membership = get_membership(txn)
    records = member_stores(txn)
    recorded = {each.member_id: each.store for each in records}
    holders = tuple(
        Holder(member.name, reply.region, reply.store_id, leaving=member.leaving)
        if (reply := replies.get(member.name))
        else Holder(member.name, member.region, recorded.get(member.id, ""), reachable=False, leaving=member.leaving)
        for member in (membership.members if membership else [Member(name, "") for name in sorted(replies)])
    )
    former = {each.store: each.member for each in records if all(each.store != other.store for other in holders)}
    rules = txn.compiled((COPY_RULE.name,), decode_rules)
    return Layout(
        holders, former, txn.policy().policy, rules, config.cluster.default_copies, frozenset(active_drains(txn))
    )


def record_stores(replies: Replies, txn: ReadTxn) -> WriteResources | None:
    """Return the command that adds the stores in `replies` to the record, or None if it has them all."""
    membership = get_membership(txn)
    records = member_stores(txn)
    recorded = {each.member_id: each.store for each in records}
    added = [
        MemberStore(member.id, member.name, reply.store_id)
        for member in (membership.members if membership else ())
        if (reply := replies.get(member.name)) and reply.store_id != recorded.get(member.id)
    ]
    if not (membership and added):
        return None
    known = {each.id for each in (*membership.members, *(each.member for each in membership.removed))}
    spec = msgspec.json.encode([each for each in records if each.member_id in known and each not in added] + added)
    return WriteResources(
        (ResourceWrite(STORES_KIND, "cluster", spec),), {STORES_KIND: txn.kind_mod_index(STORES_KIND)}
    )
