"""The controller that copies a bootstrap node's member list into the membership (see `consensus.model.bootstrap`)."""

from __future__ import annotations

from consensus.model.members import Membership
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn
from node.config.loader import bootstrap_list
from node.features.operations.members.members import change_membership
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import MEMBERSHIP


async def record_bootstrap_list(context: ControllerContext) -> None:
    """Keep this member's entry in `Membership.bootstrap_lists` equal to its configuration."""
    name = context.config.node.name
    listed = bootstrap_list(context.config)

    def change(membership: Membership) -> Membership:
        return membership.with_bootstrap_list(name, listed)

    def is_outdated(txn: ReadTxn) -> bool:
        membership = get_membership(txn)
        return membership is not None and change(membership) is not membership

    while True:
        await context.until(is_outdated, MEMBERSHIP)
        await change_membership(context.read_local, context.metadata, change)


CONTROLLER = Controller("bootstrap-list", record_bootstrap_list, on_every_member=True, needs_store=False)
