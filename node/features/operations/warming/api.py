"""The operations that preview, start, follow and cancel the warming of a region."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from consensus.errors import LogUnavailable
from consensus.model.resource_index import StoredResource
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.resources import WriteResources
from consensus.state.read.resources import get_resource, list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.version import SCHEDULED_DRILLS_VERSION
from node.access import Action
from node.cluster.members import members
from node.cluster.roles import full_regions
from node.errors import Conflict, NotFound
from node.features.operations.regions.api import RegionRequest
from node.features.operations.warming.jobs import (
    WARMINGS,
    ProgressQuery,
    ProgressReply,
    warming_progress,
    write_job,
)
from node.features.operations.warming.schemas import Warming, WarmingList, WarmingPreview, WarmingRequest
from node.features.operations.warming.survey import Survey, summarize
from node.management.operation import operation
from node.management.services import Services
from node.metadata.drains import DRAINS
from node.schemas.api import ApiRequest

_PATH = "/regions/{region}/warming"


@operation("GET", "/warmings", Action.INSPECT)
async def list_warmings(services: Services, _: ApiRequest) -> WarmingList:
    """List the last warming job of each region."""
    stored, regions = await services.read(lambda txn: (list_resources(txn, WARMINGS.name), full_regions(txn)))
    jobs = await asyncio.gather(*(_with_progress(services, resource) for resource in stored))
    return WarmingList(tuple(jobs), tuple(sorted(regions)))


@operation("POST", f"{_PATH}/preview", Action.MANAGE, NotFound, Conflict)
async def preview_warming(services: Services, request: WarmingRequest) -> WarmingPreview:
    """Count the images and the bytes that warming a region would copy. This changes nothing."""
    await services.read(partial(_check_request, request))
    since_ms = _since_ms(request, clock.cluster_ms())
    survey = Survey(services.config, services.cluster, request.region, request.like, since_ms)
    statistics = await survey.pulls()
    return summarize(request.region, statistics, await survey.plan(statistics))


@operation("POST", _PATH, Action.MANAGE, NotFound, Conflict, status=202)
async def start_warming(services: Services, request: WarmingRequest) -> Warming:
    """Start to copy the images that were pulled lately to a region, most used first. This does not wait.

    If the region has a running job for the same pulls, that job is returned. Any other running job is a conflict.
    """
    job, command = await services.read(partial(_start_command, request, services.caller.name))
    if command:
        await _commit(services, command)
    return job


@operation("GET", _PATH, Action.INSPECT, NotFound)
async def get_warming(services: Services, request: RegionRequest) -> Warming:
    """Get the progress or the result of a region's last warming job."""
    return await _with_progress(services, await services.read(partial(_find_job, request.region)))


@operation("DELETE", _PATH, Action.MANAGE, NotFound, Conflict)
async def cancel_warming(services: Services, request: RegionRequest) -> Warming:
    """Cancel a region's warming job, unless it has ended. The region keeps its copies, and stays drained if it is."""
    stored = await services.read(partial(_find_job, request.region))
    job = await _with_progress(services, stored)
    if job.state != "running":
        return job

    progress = job.progress and replace(job.progress, eta_seconds=None, waiting_for="")
    job = replace(job, state="cancelled", ended_ms=clock.cluster_ms(), progress=progress)
    await _commit(services, WriteResources((write_job(job, stored.version),)))
    return job


def _since_ms(request: WarmingRequest, now_ms: int) -> int:
    return max(0, now_ms - int(1000 * request.since_seconds))


def _check_request(request: WarmingRequest, txn: ReadTxn) -> None:
    known = {member.region for member in members(txn)}
    if not known:
        raise Conflict(f"cannot warm {request.region}: this node is standalone, so it has every blob already")
    for region in (request.region, request.like):
        if region is not None and region not in known:
            raise NotFound(f"no member is in the region {region}: the regions are {', '.join(sorted(known))}")

    if request.region not in full_regions(txn):
        raise Conflict(f"cannot warm {request.region}: it has only edges or witnesses, which get no copies")
    if txn.cluster_version < SCHEDULED_DRILLS_VERSION:
        raise Conflict(
            f"warming needs cluster version {SCHEDULED_DRILLS_VERSION}, and the cluster has {txn.cluster_version}: "
            "finish the upgrade first"
        )


def _start_command(request: WarmingRequest, principal: str, txn: ReadTxn) -> tuple[Warming, WriteResources | None]:
    _check_request(request, txn)
    drain = get_resource(txn, DRAINS.name, request.region) if request.undrain else None
    now_ms = clock.cluster_ms()
    since_ms = _since_ms(request, now_ms)
    job = Warming(request.region, request.like, since_ms, now_ms, principal, drain.version if drain else None)

    stored = get_resource(txn, WARMINGS.name, request.region)
    last = WARMINGS.decode(stored.spec) if stored else None
    if last is None or last.state != "running":
        return job, WriteResources((write_job(job, stored.version if stored else 0),))
    if _options(last) != _options(job):
        raise Conflict(
            f"region {request.region} is being warmed with other options: wait for that job, or end it with "
            f"`meridian region warm {request.region} --cancel`"
        )
    return last, None


def _options(job: Warming) -> tuple[str | None, int, int | None]:
    return job.like, job.started_ms - job.since_ms, job.drain_version


def _find_job(region: str, txn: ReadTxn) -> StoredResource:
    stored = get_resource(txn, WARMINGS.name, region)
    if stored is None:
        raise NotFound(f"region {region} has no warming job")
    return stored


async def _commit(services: Services, command: WriteResources) -> None:
    result = await services.proposer.propose(command)
    if result.status is not ResultStatus.DONE:
        raise Conflict("the region's warming job has just changed; nothing was done, so try again")


async def _with_progress(services: Services, stored: StoredResource) -> Warming:
    """Return a job, with the progress from the leader if it is running."""
    job = WARMINGS.decode(stored.spec)
    leader = None
    if job.state == "running":
        with suppress(LogUnavailable):
            leader = (await services.metadata.status()).leader
    if leader is None:
        return job

    (reply,) = await services.cluster.call_each([leader], warming_progress, ProgressQuery(stored.version))
    return replace(job, progress=reply.progress) if isinstance(reply, ProgressReply) else job
