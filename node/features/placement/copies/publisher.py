"""The controller with which each member publishes its store."""

from functools import partial

from node.cluster.members import MEMBER_STORES, publish_store
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import MEMBERSHIP


async def keep_store_published(context: ControllerContext) -> None:
    """Run until cancelled. A standalone node has nothing to do."""
    if not context.config.is_member:
        return
    query = partial(publish_store, context.config.node.name, context.blobs.store_id)
    while True:
        command = await context.until(query, MEMBERSHIP, MEMBER_STORES.name)
        await context.proposer.propose(command)  # If another member was faster, this is refused and repeated.


# It must wait until the store is accepted, because a published store counts as one that belongs to the cluster.
CONTROLLER = Controller("store-publisher", keep_store_published, on_every_member=True)
