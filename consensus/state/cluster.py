"""The command handlers for the lease roster and the cluster version."""

from __future__ import annotations

from consensus.db.migrations import migrate
from consensus.state import events
from consensus.state.commands import AddLeaseHolder, CommandResult, RaiseClusterVersion, RemoveLeaseHolder
from consensus.state.context import ApplyContext
from consensus.state.events import EventType


def add_lease_holder(ctx: ApplyContext, command: AddLeaseHolder) -> CommandResult:
    """Add a member to the lease roster, unless it is already listed."""
    if not ctx.write("INSERT OR IGNORE INTO lease_holders VALUES (?, ?)", command.member, ctx.index):
        return ctx.done(ctx.lease_holders_mod_index)
    ctx.lease_holders_mod_index = ctx.index
    return ctx.done(ctx.index, created=True)


def remove_lease_holder(ctx: ApplyContext, command: RemoveLeaseHolder) -> CommandResult:
    """Remove a member from the lease roster, if it is listed."""
    if ctx.write("DELETE FROM lease_holders WHERE name = ?", command.member):
        ctx.lease_holders_mod_index = ctx.index
    return ctx.done(ctx.lease_holders_mod_index)


def raise_cluster_version(ctx: ApplyContext, command: RaiseClusterVersion) -> CommandResult:
    """Migrate the state to a higher cluster version. The caller has checked that this build supports it."""
    if command.version > ctx.cluster_version:
        migrate(ctx.connection, ctx.cluster_version, command.version)
        events.record(ctx, EventType.CLUSTER_UPGRADED, detail=f"from {ctx.cluster_version} to {command.version}")
        ctx.cluster_version = command.version
        ctx.catalog_mod_index = ctx.index  # Version 2 did not record when a repository became empty.
    return ctx.done(ctx.index)
