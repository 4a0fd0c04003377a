"""The one list of the members with their regions, roles and stores, which is part of the replicated state.

The membership has the regions and the roles. Each member publishes its store in one internal resource. Several members
may share a store, and a node that rejoins with its disk has a new member id but the same store.
"""

from collections.abc import Mapping

import msgspec

from consensus.model.members import Membership
from consensus.state.commands.resources import WriteResources
from consensus.state.read.cluster import MEMBERSHIP_KIND, get_membership
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn
from node.cluster.settings import current_settings
from node.metadata.drains import active_drains
from replication.placement.planner import ClusterMember, Layout, RoundTrips

# The round trips that each reachable member has measured, by its name. A member that is missing did not respond.
Probes = Mapping[str, RoundTrips]


class PublishedStore(msgspec.Struct, frozen=True):
    """A store that a current or former member has published as its own."""

    member_id: str
    member: str
    store: str


MEMBER_STORES = InternalKind("MemberStores", tuple[PublishedStore, ...])


class StoreOutage(msgspec.Struct, frozen=True):
    """The Unix time since which a store has been unreachable, and what has followed from that.

    Attributes:
        abandoned_index: The log index at which its copies stopped counting, so that other stores get new ones, or 0.
        has_ended: Whether it is back, and the copies that are now surplus remain to be released.
    """

    since_ms: int
    abandoned_index: int = 0
    has_ended: bool = False


STORE_OUTAGES = InternalKind("StoreOutage", StoreOutage)  # By the id of the store.


def members(txn: ReadTxn) -> tuple[ClusterMember, ...]:
    """Return the members. The list is empty on a standalone node."""
    return txn.compiled((MEMBERSHIP_KIND, MEMBER_STORES.name), _decode_members)


def read_layout(probes: Probes, txn: ReadTxn) -> Layout:
    """Return the planner's input: the members, what the probes have found, and the rules."""
    probed = tuple(member._replace(reachable=member.name in probes) for member in members(txn))
    current_stores = {member.store for member in probed}
    outages = store_outages(txn).items()
    return Layout(
        members=probed,
        former={record.store: record.member for record in published_stores(txn) if record.store not in current_stores},
        policy=txn.policy().policy,
        default_copies=current_settings(txn).default_copies,
        drained=frozenset(active_drains(txn)),
        abandoned=frozenset(store for store, outage in outages if outage.abandoned_index and not outage.has_ended),
        round_trips=probes,
    )


def published_stores(txn: ReadTxn) -> tuple[PublishedStore, ...]:
    """Return the stores of current and former members, oldest first. A member's last one is its current store."""
    return txn.compiled((MEMBER_STORES.name,), _decode_stores)


def store_outages(txn: ReadTxn) -> Mapping[str, StoreOutage]:
    """Return the recorded outages by store."""
    return txn.compiled((STORE_OUTAGES.name,), _decode_outages)


def publish_store(name: str, store: str, txn: ReadTxn) -> WriteResources | None:
    """Return the command that publishes a member's store, or None if the state has it or lacks the member."""
    membership = get_membership(txn)
    member = membership.get(name) if membership else None
    records = published_stores(txn)
    current = {record.member_id: record.store for record in records}
    if membership is None or member is None or current.get(member.id) == store:
        return None

    added = PublishedStore(member.id, name, store)
    known_ids = {other.id for other in membership.members} | {removal.member.id for removal in membership.removed}
    kept = [record for record in records if record.member_id in known_ids and record != added]
    write = MEMBER_STORES.write("cluster", (*kept, added))
    return WriteResources((write,), unchanged={MEMBER_STORES.name: txn.kind_mod_index(MEMBER_STORES.name)})


def count_stores(txn: ReadTxn) -> int:
    """Return the number of stores whose copies count. A standalone node has one."""
    return len({member.store or member.name for member in Layout(members(txn)).staying}) or 1


def is_leaving(txn: ReadTxn, name: str) -> bool:
    """Return whether a member is being removed, in which case it must not take new blobs."""
    return any(member.leaving and member.name == name for member in members(txn))


def _decode_members(rows: ResourceRows) -> tuple[ClusterMember, ...]:
    memberships = [Membership.decode(spec) for kind, _, spec in rows if kind == MEMBERSHIP_KIND]
    if not memberships:
        return ()
    stores = {record.member_id: record.store for record in _decode_stores(rows)}
    return tuple(
        ClusterMember(
            member.name,
            member.region,
            stores.get(member.id, ""),
            leaving=member.leaving,
            is_full_region=member.is_full_region,
        )
        for member in memberships[0].members
    )


def _decode_stores(rows: ResourceRows) -> tuple[PublishedStore, ...]:
    specs = [spec for kind, _, spec in rows if kind == MEMBER_STORES.name]
    return MEMBER_STORES.decode(specs[0]) if specs else ()


def _decode_outages(rows: ResourceRows) -> Mapping[str, StoreOutage]:
    return {store: STORE_OUTAGES.decode(spec) for _, store, spec in rows}
