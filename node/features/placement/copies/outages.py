"""The controller that abandons a store after a long outage, and releases the surplus copies when it is back.

The copies in an abandoned store no longer count, so the copier makes new ones. The outages are in the log, so that a
new leader continues to count the hour.
"""

import asyncio
import logging
from collections import defaultdict
from functools import partial

from msgspec.structs import replace

from consensus.model.names import Digest, StoreId
from consensus.state.commands.blobs import DropBlobLocations
from consensus.state.commands.resources import WriteResources
from consensus.system import clock
from node.cluster.client import ClusterClient
from node.cluster.keeping import BATCH_SIZE, verify_copies
from node.cluster.members import STORE_OUTAGES, StoreOutage, store_outages
from node.features.placement.copies.queries import blobs_in_store, load_blobs
from node.health.checks import Check
from node.health.effects import failures
from node.management.controllers import Controller, ControllerContext
from node.management.member_health import HealthRequest, MemberHealth, member_health
from replication.placement.planner import SAFE_COPIES, Blob, Layout, plan_copies

ROUND_SECONDS = 30.0
RECORD_SECONDS = 60.0  # A shorter outage, such as a restart, is not recorded.
ABANDON_SECONDS = 3600.0

log = logging.getLogger(__name__)


async def follow_outages(context: ControllerContext) -> None:
    """Run until cancelled."""
    tracker = OutageTracker(context)
    while True:
        await asyncio.sleep(ROUND_SECONDS)
        await tracker.run_round()


async def members_with_failed_store(cluster: ClusterClient) -> set[str]:
    """Return the other members that report a failure of their store."""
    replies = await cluster.call_others(member_health, HealthRequest())
    reports = [reply for reply in replies if isinstance(reply, MemberHealth)]
    return {report.member for report in reports if failures(report.checks, [Check.STORE])}


class OutageTracker:
    """Keeps the recorded outages in line with what this member observes."""

    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self._down_since: dict[str, float] = {}  # The monotonic time, by store.

    async def run_round(self) -> None:
        """Probe the members once, and act on each outage."""
        layout = await self._context.cluster.probe_layout(self._context.read_local)
        failed = await members_with_failed_store(self._context.cluster)
        stores = {member.store for member in layout.members if member.is_full_region and member.store}
        working = {member.store for member in layout.members if member.reachable and member.name not in failed}
        now = clock.monotonic()
        self._down_since = {store: self._down_since.get(store, now) for store in stores - working}

        outages = await self._context.read_local(store_outages)
        for store, since in self._down_since.items():
            if now - since >= RECORD_SECONDS:
                await self._prolong(store, outages.get(store), now - since)
        for store, outage in outages.items():
            if store in working and outage.abandoned_index:
                await self._end_abandonment(store, outage)
            elif store not in self._down_since:
                await self._write(store, None)

    async def _prolong(self, store: str, outage: StoreOutage | None, observed_seconds: float) -> None:
        if outage is None or outage.has_ended:
            await self._write(store, StoreOutage(clock.cluster_ms() - round(1000 * observed_seconds)))
        elif not outage.abandoned_index and clock.age_ms(outage.since_ms) >= 1000 * ABANDON_SECONDS:
            log.warning("store_abandoned", extra={"store": store})
            applied = await self._context.read_local(lambda txn: txn.applied)
            await self._write(store, replace(outage, abandoned_index=applied))

    async def _end_abandonment(self, store: str, outage: StoreOutage) -> None:
        """Count the store again, and release one copy of each blob that has got a surplus one during the outage."""
        if not outage.has_ended:
            await self._write(store, replace(outage, has_ended=True))

        after_id = 0
        query = partial(blobs_in_store, store=store, changed_after=outage.abandoned_index, limit=BATCH_SIZE)
        while ids := await self._context.read_local(partial(query, after_id=after_id)):
            after_id = ids[-1]
            layout = await self._context.cluster.probe_layout(self._context.read_local)
            if not layout.is_readable([store]):
                return
            await self._release_surplus(layout, await self._context.read_local(partial(load_blobs, ids=ids)))
        await self._write(store, None)

    async def _release_surplus(self, layout: Layout, blobs: list[Blob]) -> None:
        """Make a surplus copy a cached one, if the copies that are kept are intact."""
        plans = {blob: plan_copies(layout, blob.stores, blob.repositories) for blob in blobs}
        plans = {blob: plan for blob, plan in plans.items() if plan.surplus and len(plan.kept) >= SAFE_COPIES}
        intact = await verify_copies(self._context.cluster, layout, {blob: plan.kept for blob, plan in plans.items()})

        released = defaultdict[str, list[Digest]](list)
        for blob, plan in plans.items():
            if intact[blob].issuperset(plan.kept):
                released[plan.surplus[-1]].append(blob.digest)
        for store, digests in released.items():
            await self._context.propose_or_raise(DropBlobLocations(StoreId(store), tuple(digests), denied=True))

    async def _write(self, store: str, outage: StoreOutage | None) -> None:
        await self._context.propose_or_raise(WriteResources((STORE_OUTAGES.write(store, outage),)))


CONTROLLER = Controller("store-outages", follow_outages, members_only=True)
