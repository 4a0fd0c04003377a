"""The controller that keeps a member's contacts in line with the membership (see `node.config.contacts`)."""

from __future__ import annotations

import asyncio

from consensus.state.read.cluster import get_membership
from node.config.contacts import load_contacts, store_contacts
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import MEMBERSHIP


async def update_contacts(context: ControllerContext) -> None:
    """Store the contacts after each change of the membership that affects them."""
    data_dir = context.config.data
    changes = context.watch(MEMBERSHIP)
    while True:
        membership = await context.read_local(get_membership)
        stored = await asyncio.to_thread(load_contacts, data_dir)
        if membership and stored and stored.following(membership) != stored:
            await asyncio.to_thread(store_contacts, data_dir, stored.following(membership))
        await changes.wait()


CONTROLLER = Controller("contacts", update_contacts, on_every_member=True, needs_store=False, members_only=True)
