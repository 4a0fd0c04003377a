"""The handlers for the membership, the lease roster and the cluster version."""

from __future__ import annotations

from consensus.db.upgrades import upgrade_schema
from consensus.model.members import Member, Membership
from consensus.state.apply import events
from consensus.state.apply.context import ApplyContext
from consensus.state.commands.base import MAX_TIME_MS, Actor, CommandResult
from consensus.state.commands.cluster import AddLeaseHolder, CheckState, RaiseClusterVersion, RemoveLeaseHolder
from consensus.state.read.cluster import MEMBERSHIP_KIND, stored_membership
from consensus.state.read.events import EventType


def apply_membership(ctx: ApplyContext, payload: bytes) -> CommandResult:
    """Store the membership in a membership entry, and record an event for each member that has changed."""
    old = stored_membership(ctx.connection)
    new = Membership.decode(payload)
    ctx.proposed_ms = min(new.time_ms, MAX_TIME_MS)
    ctx.actor = Actor(new.actor)
    ctx.region = ""

    row = (MEMBERSHIP_KIND, "cluster", payload, ctx.index, "", ctx.proposed_ms, new.actor)
    ctx.write(
        "INSERT OR REPLACE INTO resources (kind, name, spec, version, owner, time_ms, actor)"
        " VALUES (?, ?, ?, ?, ?, ?, ?)",
        *row,
    )
    ctx.record_kind_change(MEMBERSHIP_KIND, ctx.proposed_ms)

    before = {member.id: member for member in old.members} if old else {}
    after = {member.id: member for member in new.members}
    for member in before.values():
        if member.id not in after:
            _record(ctx, EventType.MEMBER_REMOVED, member)
            ctx.write("DELETE FROM write_intents WHERE member = ?", member.name)

    for member in after.values():
        if member != before.get(member.id):
            _record(ctx, EventType.MEMBER_UPDATED if member.id in before else EventType.MEMBER_ADDED, member)
    if new.etcd and new.uses_etcd and not (old and old.uses_etcd):
        events.record(ctx, EventType.CLUSTER_MIGRATED, detail=f"to etcd, under {new.etcd.root}")
    return ctx.done(ctx.index)


def _record(ctx: ApplyContext, event_type: EventType, member: Member) -> None:
    detail = f"{member.role} {member.id} in {member.region} at {member.raft_address}"
    if member.leaving:
        detail += ", leaving"
    events.record(ctx, event_type, resource=f"Member/{member.name}", detail=detail)


def add_lease_holder(ctx: ApplyContext, command: AddLeaseHolder) -> CommandResult:
    """Add a member to the lease roster, unless it is already listed."""
    if not ctx.write("INSERT OR IGNORE INTO lease_holders (name, since) VALUES (?, ?)", command.member, ctx.index):
        return ctx.done(ctx.lease_holders_mod_index)
    ctx.lease_holders_mod_index = ctx.index
    return ctx.done(ctx.index, created=True)


def remove_lease_holder(ctx: ApplyContext, command: RemoveLeaseHolder) -> CommandResult:
    """Remove a member from the lease roster, if it is listed."""
    if ctx.write("DELETE FROM lease_holders WHERE name = ?", command.member):
        ctx.lease_holders_mod_index = ctx.index
    return ctx.done(ctx.lease_holders_mod_index)


def check_state(ctx: ApplyContext, _: CheckState) -> CommandResult:
    """Have the state hashed at the current index. No rows change."""
    ctx.checks_state = True
    return ctx.done(0)


def raise_cluster_version(ctx: ApplyContext, command: RaiseClusterVersion) -> CommandResult:
    """Upgrade the state to a higher cluster version. The caller has checked that this build supports it."""
    if command.version > ctx.cluster_version:
        upgrade_schema(ctx.connection, ctx.cluster_version, command.version)
        events.record(ctx, EventType.CLUSTER_UPGRADED, detail=f"from {ctx.cluster_version} to {command.version}")
        ctx.cluster_version = command.version
        ctx.catalog_mod_index = ctx.index
    return ctx.done(ctx.index)
