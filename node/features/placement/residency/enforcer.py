"""Deletes blobs that a residency rule denies to this region but that were stored before the rule.

This node has other stores fetch the copies that `plan_copies` asks for, and records them. It deletes its own copy only
when no further copy is needed or possible, and the copies that remain have been read and verified. The last copy is
therefore never deleted, however many regions are denied at once.

No progress is saved, because each round finds the remaining blobs again.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from consensus.errors import LogError
from consensus.model.names import Digest, StoreId
from consensus.state.commands.blobs import BlobCopy, DropBlobLocations
from consensus.state.read.gc_queries import grace_seconds
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.system.tasks import run_all
from node.cluster.client import UnreachableMember
from node.cluster.copy_records import record_copies
from node.cluster.keeping import blob_sizes, request_copies, verify_copies
from node.cluster.members import Probes, read_layout
from node.cluster.settings import current_settings
from node.features.placement.copies.queries import blob_ids, load_blobs
from node.features.placement.gc.ages import AgeCheck
from node.features.placement.gc.controller import wait_for_round
from node.features.placement.gc.sweep import sweep
from node.features.placement.residency.queries import blobs_only_in, denied_repository_ids
from node.management.controllers import Controller, ControllerContext
from node.metadata.background_reads import throttle
from node.runtime import threads
from node.storage.base import age_cutoff
from replication.copies.messages import CopyPriority, KeepRequest
from replication.peers.messages import TransferCause
from replication.placement.planner import SAFE_COPIES, Blob, ClusterMember, CopyPlan, Layout, plan_copies
from replication.placement.rules import cluster_durability_of
from replication.placement.scan import is_allowed

ROUND_SECONDS = 600.0  # The longest pause between two rounds.
MIN_AGE_SECONDS = 3600.0  # A blob younger than this may just have been reported as present here.
COPY_WAIT_SECONDS = 2.0  # A copy that takes longer is recorded in the next round.

log = logging.getLogger(__name__)


class _Plans(NamedTuple):
    """The plans for some blobs, made from the state at the log index `applied`."""

    layout: Layout
    by_blob: dict[Blob, CopyPlan]
    applied: int

    def best_targets(self, blob: Blob) -> Sequence[ClusterMember]:
        """Return the targets in regions without a copy, or else all of them."""
        plan = self.by_blob[blob]
        covered = _regions(self.layout, plan.kept)
        return [target for target in plan.targets if target.region not in covered] or plan.targets


async def enforce_residency(context: ControllerContext) -> None:
    """Run enforcement rounds until cancelled. A standalone node has nowhere to move blobs."""
    if context.config.is_member:
        await ResidencyEnforcer(context).run()


class ResidencyEnforcer:
    """Enforces residency rules on the store of one node."""

    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self._read_local = context.read_local
        self._blobs = context.blobs
        self._cluster = context.cluster
        self._this_member = context.this_member
        self._ages = AgeCheck(context.blobs)
        self._jumps = clock.ClockJumps()
        self._rounds = 0
        self._probes: Probes = {}

    async def run(self) -> None:
        """Run enforcement rounds until cancelled."""
        while True:
            await wait_for_round(self._context, ROUND_SECONDS)
            self._rounds += 1
            repository_ids = await self._read_local(partial(denied_repository_ids, region=self._this_member.region))
            if not repository_ids or not await self._blobs.is_maintainer():
                continue

            self._probes = await self._cluster.probe()
            try:
                removed = await sweep(self._stored_only_for(repository_ids), self._remove)
            except LogError as error:
                log.warning("residency_enforcement_failed", extra={"reason": str(error)})
                continue
            if removed:
                log.info("residency_enforced", extra={"blobs": removed})

    async def _stored_only_for(self, repository_ids: list[int]) -> AsyncIterator[Digest]:
        """Yield the blobs in this store that belong only to these repositories."""
        query = partial(blobs_only_in, repository_ids=repository_ids, store=self._blobs.store_id)
        for shard in await self._this_member.listing.shards(self._read_local):
            cached = set(shard.cached.packed())
            for blob in await self._read_local(partial(query, prefix=shard.prefix)):
                if blob.is_recorded or blob.packed in cached:
                    yield Digest.from_bytes(blob.packed)

    def _min_age_seconds(self, txn: ReadTxn) -> float:
        settings = current_settings(txn)
        return grace_seconds(txn, settings.capped_by_grace(MIN_AGE_SECONDS))

    async def _remove(self, digests: list[Digest]) -> int:
        """Delete those of `digests` that are denied here and have enough copies. Return their number."""
        started = clock.monotonic()
        store = self._blobs.store_id
        min_age_seconds = await self._read_local(self._min_age_seconds)
        before = age_cutoff(self._jumps, min_age_seconds)

        # Query the store only for these, because requests may cost money.
        denied = await self._read_local(partial(self._denied_blobs, digests))
        old = await self._ages.older_than(denied, before)
        await throttle(started)
        replicated = await self._safe_elsewhere(old)

        # Check again, because the rule may have been lifted while waiting for the other members.
        deletable = await self._read_local(partial(self._denied_blobs, replicated))
        if deletable:
            await self._context.proposer.propose(DropBlobLocations(store, tuple(deletable), denied=True))
            located = await self._read_local(lambda txn: txn.blobs_in_store(store, deletable))
            deletable = [digest for digest in deletable if digest not in located]
            await threads.run(self._blobs.writers, partial(self._blobs.remove_older_than, deletable, before))
        return len(deletable)

    def _denied_blobs(self, digests: Sequence[Digest], txn: ReadTxn) -> list[Digest]:
        """Return the blobs that belong to at least one repository, all of which are denied to this region."""
        referenced = (digest for digest in digests if txn.repositories_with(digest, 1))
        return [digest for digest in referenced if not is_allowed(txn, self._this_member.region, digest)]

    async def _safe_elsewhere(self, digests: Sequence[Digest]) -> list[Digest]:
        """Make the copies that the blobs need, and return those whose remaining copies are enough and intact."""
        read_plans = partial(self._read_local, partial(self._plan, digests))
        for member in (await read_plans()).layout.available:  # A cached copy saves a transfer.
            current = await read_plans()
            blobs = [blob for blob in current.by_blob if member in current.best_targets(blob)]
            await self._request_copies(member, blobs, "none", current.applied)
        while await self._make_copies(await read_plans()):
            pass

        layout, plans, _ = await read_plans()
        complete = {blob: (*plan.kept, *plan.surplus) for blob, plan in plans.items() if not plan.targets}
        intact = await verify_copies(self._cluster, layout, complete)
        return [blob.digest for blob in complete if _is_enough(layout, blob, plans[blob], intact[blob])]

    def _plan(self, digests: Sequence[Digest], txn: ReadTxn) -> _Plans:
        """Plan without this store's copies, and without the rules of projects, which cannot delay a deletion."""
        layout = read_layout(self._probes, txn).without_project_rules
        own_store = self._blobs.store_id
        others = tuple(member for member in layout.members if member.store != own_store)
        layout = replace(layout, members=others)
        blobs = load_blobs(txn, blob_ids(txn, digests))
        return _Plans(
            layout, {blob: plan_copies(layout, blob.stores, blob.repositories) for blob in blobs}, txn.applied
        )

    async def _make_copies(self, plans: _Plans) -> bool:
        """Ask for the next copy of each blob, and return whether the log has gained one.

        Each round starts with a different target, because one may be out of space.
        """
        blobs_by_target = defaultdict[ClusterMember, list[Blob]](list)
        for blob in plans.by_blob:
            if targets := plans.best_targets(blob):
                blobs_by_target[targets[(self._rounds - 1) % len(targets)]].append(blob)

        requests = (
            self._request_copies(target, blobs, "background", plans.applied)
            for target, blobs in blobs_by_target.items()
        )
        return any(await run_all(requests))

    async def _request_copies(
        self, target: ClusterMember, blobs: Sequence[Blob], priority: CopyPriority, applied: int
    ) -> bool:
        """Record the copies that a member has or gets soon, and return whether the log has accepted one."""
        if not blobs:
            return False
        request = KeepRequest(
            blob_sizes(blobs), priority, wait_seconds=COPY_WAIT_SECONDS, cause=TransferCause.RESIDENCY
        )
        reply = await request_copies(self._cluster, target, request)
        if isinstance(reply, UnreachableMember):  # The rest of the round does without it.
            self._probes = {name: value for name, value in self._probes.items() if name != target.name}
            return False

        store = StoreId(target.store)
        stored = list(map(Digest.parse, reply.stored))
        await record_copies(self._context.proposer, [BlobCopy(digest, store, applied) for digest in stored])
        return bool(await self._read_local(lambda txn: txn.blobs_in_store(store, stored)))


def _is_enough(layout: Layout, blob: Blob, plan: CopyPlan, intact: set[str]) -> bool:
    """Return whether verified copies allow a deletion.

    Two of them must be intact, unless the rules want or allow only one. They must also be in as many regions as the
    blob's pushes wait for, or in all eligible regions. A store that is down counts as eligible until it is abandoned.
    """
    eligible = [member for member in layout.members if layout.exclusion(member, blob.repositories) is None]
    needed_copies = min(SAFE_COPIES, plan.wanted, len({member.store or member.name for member in eligible}))
    if len(intact) < max(1, needed_copies):
        return False

    for repository in blob.repositories:
        rule = cluster_durability_of(layout.policy, repository)
        regions = {member.region for member in eligible if layout.exclusion(member, [repository]) is None}
        if rule and len(_regions(layout, intact)) < min(rule.copies, len(regions)):
            return False
    return True


def _regions(layout: Layout, stores: Collection[str]) -> set[str]:
    return {member.region for member in layout.members_using(stores)}


CONTROLLER = Controller("residency", enforce_residency, on_every_member=True)
