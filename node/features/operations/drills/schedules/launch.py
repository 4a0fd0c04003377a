"""The call with which the leader has another member start the runner of a claimed run."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from consensus.errors import LogError
from consensus.proposer import current_actor
from consensus.state.commands.base import Actor
from consensus.state.commands.resources import WriteResources
from consensus.state.read.view import ReadTxn
from node.access import AccessDenied
from node.auth.principal import Login, Principal
from node.cluster.calls import peer_call
from node.cluster.inventory_db import advertised_by
from node.errors import Conflict, RegistryError
from node.features.operations.drills.process import REPLY_SECONDS, DrillJob, launch
from node.features.operations.drills.schedules.kinds import drillable_regions
from node.features.operations.drills.schedules.records import Claim, Schedule, all_schedules
from node.features.operations.drills.start import complete_job, planning_lock
from node.features.operations.members.upgrade import ClusterVersion, get_cluster_version
from node.features.placement.copies.counts import current_counts
from node.features.placement.copies.queries import last_blob_id, load_blobs
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from replication.placement.planner import SAFE_COPIES, Blob, Layout, plan_copies

ACTOR = "system:drill-schedule"
COPY_SECONDS = 10.0  # The time that a push which is under way gets for its second copy.
START_SECONDS = (
    REPLY_SECONDS + COPY_SECONDS + 30
)  # The longest time for the checks of this module and those of the runner.

_starts: set[asyncio.Task[None]] = set()  # They outlive their calls, and the event loop does not keep them.


class StartScheduledDrill(Schema, frozen=True):
    """A request to start the run that a claim in the log describes."""

    claim: str


class StartAccepted(Schema, frozen=True):
    """The confirmation of that request. The outcome appears in the log."""

    member: str
    region: str


@peer_call("drills/start")
async def start_scheduled_drill(services: Services, request: StartScheduledDrill) -> StartAccepted:
    """Start a claimed run in the background, so that a change of leader cannot cancel it. The call is idempotent."""
    task = asyncio.create_task(start_claimed_run(services, request.claim), context=contextvars.Context())
    _starts.add(task)
    task.add_done_callback(_starts.discard)
    return StartAccepted(services.config.node.name, services.config.node.region)


async def start_claimed_run(services: Services, claim_id: str) -> None:
    """Begin the run, or else give up the claim with the reason. After any other failure, the leader calls again."""
    current_actor.set(Actor(ACTOR))
    with suppress(RegistryError, LogError, AccessDenied), planning_lock(services):
        schedule = await services.read(partial(_with_open_claim, claim_id))
        if schedule is None:
            return

        assert schedule.record.claim
        try:
            await _start(services, schedule, schedule.record.claim)
        except Conflict as refusal:
            write = schedule.write(schedule.record.postponed(str(refusal)))
            await services.proposer.propose(WriteResources((write,)))


def _with_open_claim(claim_id: str, txn: ReadTxn) -> Schedule | None:
    for schedule in all_schedules(txn):
        claim = schedule.record.claim
        if claim and claim.id == claim_id and schedule.next_run is None:
            return schedule
    return None


async def _start(services: Services, schedule: Schedule, claim: Claim) -> None:
    """Raise Conflict if the run must not begin. The runner checks the health and the quorum, as for any drill."""
    if schedule.is_record_outdated or not schedule.spec.regions_among([claim.region]):
        raise Conflict("the schedule was changed before the run began")
    if reason := describe_upgrade(await get_cluster_version.handler(services, ApiRequest())):
        raise Conflict(f"the cluster is being upgraded: {reason}")
    if blob := await _find_lasting_risk(services, claim.region):
        raise Conflict(
            f"{claim.region} has the only copy of a blob that should have two: {blob.digest} in {blob.repositories[0]}"
        )

    principal = None
    if services.logins:
        state = await services.read(services.access.load)
        principal = Principal(state, Login(schedule.principal, claim.id))

    dns = schedule.spec.dns
    if dns:
        if claim.region not in dns.subnets:
            raise Conflict(f"dns.subnets has no subnet for {claim.region}, so no probe would notice its fault")
        existing = await services.read(drillable_regions)
        dns = replace(dns, subnets={region: subnet for region, subnet in dns.subnets.items() if region in existing})

    job = DrillJob(
        id=schedule.record.run_id, scenario=schedule.spec.drill, region=claim.region, schedule=schedule.name, dns=dns
    )
    await launch(services, await complete_job(services, job, principal))


def describe_upgrade(version: ClusterVersion) -> str:
    """Return the sign of an unfinished upgrade among the members that have responded, or ""."""
    members = [member for member in version.members if member.release]
    releases = sorted({member.release for member in members})
    if len(releases) > 1:
        return f"its members run {' and '.join(releases)}"

    supported = max((member.max_cluster_version or 0 for member in members), default=0)
    if supported > version.cluster_version:
        return f"its version has not been raised from {version.cluster_version} to {supported} yet"
    return ""


async def _find_lasting_risk(services: Services, region: str) -> Blob | None:
    """Return a blob that is at risk for a while. In a busy registry, some new blob has only one copy at any moment."""
    last_id = await services.read_local(last_blob_id)
    if await _find_blob_at_risk(services, region, last_id) is None:
        return None

    await asyncio.sleep(COPY_SECONDS)
    return await _find_blob_at_risk(services, region, last_id)


async def _find_blob_at_risk(services: Services, region: str, last_id: int) -> Blob | None:
    """Return a blob up to `last_id` that should have two copies, and whose only one the region would take offline."""
    read_local = services.read_local
    layout = await services.cluster.probe_layout(services.read)
    other_stores = {member.store for member in layout.staying if member.region != region}
    own_stores = {member.store for member in layout.members if member.region == region} - other_stores

    def is_only_there(stores: frozenset[str]) -> bool:
        counted = layout.counted_stores(stores)
        return len(counted) == 1 and counted <= own_stores

    counts = await current_counts(services.config, read_local)
    async for group in counts.find(read_local, is_only_there):
        ids = [blob_id for blob_id in group.ids if blob_id <= last_id]
        blobs = await read_local(partial(_load_blobs_that_need_copies, layout, ids))
        digests = [blob.digest for blob in blobs]
        cached = await asyncio.to_thread(advertised_by, services.config, other_stores, digests)
        for blob in blobs:
            if blob.digest not in cached:
                return blob
    return None


def _load_blobs_that_need_copies(layout: Layout, ids: Sequence[int], txn: ReadTxn) -> list[Blob]:
    """Leave out the blobs that a residency rule keeps from every other store. No wait gives them a second copy."""

    def has_other_store(blob: Blob) -> bool:
        others = [member for member in layout.staying if member.store not in blob.stores]
        return any(not layout.exclusion(member, blob.repositories) for member in others)

    blobs = filter(has_other_store, load_blobs(txn, ids))
    return [blob for blob in blobs if plan_copies(layout, blob.stores, blob.repositories).wanted >= SAFE_COPIES]
