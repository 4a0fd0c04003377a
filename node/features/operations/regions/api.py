"""The operations that list the regions and drain them."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from consensus.errors import LogUnavailable
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.resources import WriteResources
from consensus.state.read.cluster import get_membership
from consensus.state.read.intents import intents_on
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.cluster.client import UnreachableMember
from node.cluster.members import read_layout
from node.cluster.roles import limited_roles
from node.config.addresses import parse_ip, split_address
from node.errors import Conflict, NotFound
from node.features.operations.regions.backlog import RuleBacklog, rule_backlog
from node.features.operations.regions.plan import DrainProgress, next_drain
from node.features.placement.copies.queries import load_blobs, scan
from node.health.effects import faults
from node.management.member_health import HealthRequest, MemberHealth, member_health
from node.management.operation import operation
from node.management.services import Services
from node.metadata.background_reads import LocalReader
from node.metadata.drains import DRAINS, Drain, active_drains, stored_drains
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from node.schemas.replication import MAX_DIGESTS
from replication.placement.planner import Layout, plan_copies

MAX_ATTEMPTS = 5
_PATH = "/regions/{region}/drain"


class RegionMember(Schema, frozen=True):
    """A member of a region.

    Attributes:
        url: The URL of its registry listener. If it listens on all interfaces, the host is that of its peer address.
            An unreachable member is assumed to have the same scheme and port as this one.
        healthy: Whether its `/healthz` passes. If not, `reason` explains why.
        faults: The names of its health checks that are degraded or have failed. It can be healthy all the same.
    """

    member: str
    url: str
    healthy: bool
    reason: str = ""
    faults: tuple[str, ...] = ()


class RegionStatus(Schema, frozen=True):
    """A region and its members."""

    region: str
    drained: bool
    members: tuple[RegionMember, ...]


class RegionList(Schema, frozen=True):
    """The regions that have a voter or a learner, or are drained, sorted by name."""

    regions: tuple[RegionStatus, ...]


class RegionRequest(ApiRequest, frozen=True):
    """A request about one region."""

    region: Annotated[str, Meta(max_length=63)]


class DrainRequest(RegionRequest, frozen=True):
    """A request to drain a region. With `seconds`, the drain ends by itself after that time."""

    seconds: Annotated[float, Meta(gt=0, le=30 * 86_400)] | None = None


class DrainStatus(Schema, frozen=True):
    """The progress of a drain.

    Attributes:
        safe_to_stop: Whether the region's members can be stopped without failing a request.
        waiting_for: A phrase for each condition of `safe_to_stop` that is not met yet.
        remaining_blobs: The number of blobs that must still be copied to another region.
        active_uploads: The number of unfinished uploads in the region that were recently active.
        ends_by_itself: Whether the drain has a time limit.
        since_ms: The Unix time at which the drain began, or null if the region is not drained.
        rules: What the region lacks of the blobs that replication rules require there. Only an undrain reports it.
    """

    region: str
    drained: bool
    safe_to_stop: bool
    waiting_for: tuple[str, ...]
    remaining_blobs: int = 0
    remaining_bytes: int = 0
    active_uploads: int = 0
    ends_by_itself: bool = False
    since_ms: int | None = None
    rules: RuleBacklog | None = None


@operation("GET", "/regions", Action.INSPECT)
async def list_regions(services: Services, _: ApiRequest) -> RegionList:
    """List the regions, with the address and the health of each voter and learner. This works without a quorum."""
    reports = await _query_members(services)
    limited = services.state.read_blocking(limited_roles)
    drains = services.state.read_blocking(active_drains)
    own_report = reports[0]

    members_by_region: dict[str, list[RegionMember]] = {region: [] for region in drains}
    for report in sorted(reports, key=lambda report: report.member):
        if report.member in limited:
            continue
        url = _url(services, report, own_report)
        faulty_checks = tuple(result.name for result in faults(report.checks))
        member = RegionMember(report.member, url, healthy=not report.reason, reason=report.reason, faults=faulty_checks)
        members_by_region.setdefault(report.region, []).append(member)

    regions = [
        RegionStatus(region, drained=region in drains, members=tuple(members_by_region[region]))
        for region in sorted(members_by_region)
    ]
    return RegionList(tuple(regions))


@operation("POST", _PATH, Action.MANAGE, NotFound, Conflict)
async def drain_region(services: Services, request: DrainRequest) -> DrainStatus:
    """Start to drain a region: it fails `/healthz`, gives up the leadership, and has its blobs copied elsewhere.

    The request is refused if no other region is healthy. It never shortens a drain that is in effect.
    """
    if not services.config.is_member:
        raise Conflict(f"cannot drain {request.region}: this node is standalone, so there is no other region")

    is_new = request.region not in await services.read(active_drains)
    for _ in range(MAX_ATTEMPTS):
        reports = await _query_members(services)
        command = await services.read(partial(_drain_command, request, reports))
        result = await services.proposer.propose(command)
        if result.status is not ResultStatus.DONE:
            continue

        # A drill's fault is not in the log, so one may have begun since the members were queried.
        if is_new and not await _is_another_region_healthy(services, request.region):
            await _end_drain(services, request.region)
            raise Conflict(f"the drain of {request.region} was ended again, because no other region is healthy")
        return await get_drain.handler(services, request)
    raise Conflict("other clients keep draining regions; nothing was changed, so retry later")


@operation("GET", _PATH, Action.INSPECT, NotFound)
async def get_drain(services: Services, request: RegionRequest) -> DrainStatus:
    """Get the progress of a region's drain, and whether it is safe to stop the region. This works without a quorum."""
    region = request.region
    # The members are queried before the state is read, so that it includes the blobs of every finished upload.
    reports, probes = await asyncio.gather(_query_members(services, region), services.cluster.probe())
    leader = None
    with suppress(LogUnavailable):
        await services.metadata.sync()
        leader = (await services.metadata.status()).leader

    drains = services.state.read_blocking(active_drains)
    membership = services.members.membership
    if region not in drains or membership is None:
        return _not_drained(region, {report.region for report in reports})

    # The intents are read first, so that the blobs of one that ends meanwhile are counted.
    intents = await services.read_local(partial(intents_on, repository=None))
    layout = await services.read_local(partial(read_layout, probes))
    dependent = await _dependent_blobs(services.read_local, layout, region)
    progress = DrainProgress(
        region=region,
        drained=drains,
        drained_seconds=clock.age_ms(drains[region].since_ms) / 1000,
        members=reports,
        voters=[voter.name for voter in membership.voters],
        needed_voters=membership.needed_voters(len(membership.voters)),
        leader=leader,
        blobs=dependent.blobs,
        stuck_blob=dependent.stuck_blob,
        intent_holders={intent.member for intent in intents},
    )

    waiting_for = tuple(progress.waiting_for())
    return DrainStatus(
        region,
        drained=True,
        safe_to_stop=not waiting_for,
        waiting_for=waiting_for,
        remaining_blobs=dependent.blobs,
        remaining_bytes=dependent.size_bytes,
        active_uploads=sum(report.uploads for report in reports),
        ends_by_itself=drains[region].until_ms is not None,
        since_ms=drains[region].since_ms,
    )


@operation("DELETE", _PATH, Action.MANAGE, NotFound)
async def undrain_region(services: Services, request: RegionRequest) -> DrainStatus:
    """End the drain of a region, if it has one, and report how much its replication rules still lack.

    The leadership does not move back, and the new copies are kept.
    """
    status = await _end_drain(services, request.region)
    return msgspec.structs.replace(status, rules=await rule_backlog(services.cluster, request.region))


async def _end_drain(services: Services, region: str) -> DrainStatus:
    membership = services.members.membership
    if region in await services.read(stored_drains):
        await services.proposer.propose(WriteResources((DRAINS.write(region, None),), {}))
        return _not_drained(region, [region])
    members = membership.members if membership else ()
    return _not_drained(region, {*services.cluster.regions, *(member.region for member in members)})


async def _is_another_region_healthy(services: Services, region: str) -> bool:
    reports = await _query_members(services)
    return any(report.region != region and not report.reason for report in reports)


def _not_drained(region: str, known: Collection[str]) -> DrainStatus:
    _require_region(region, known)
    return DrainStatus(region, drained=False, safe_to_stop=False, waiting_for=("the region to be drained",))


def _require_region(region: str, known: Collection[str]) -> None:
    if region not in known:
        raise NotFound(f"no member is in the region {region}: the regions are {', '.join(sorted(known))}")


def _drain_command(request: DrainRequest, reports: list[MemberHealth], txn: ReadTxn) -> WriteResources:
    """Return the command that drains the region, unless another drain begins or ends first."""
    membership = get_membership(txn)
    if membership is None:
        raise Conflict("cannot drain a region: this node is standalone, or has not joined its cluster yet")
    _require_region(request.region, {report.region for report in reports})

    now_ms = clock.cluster_ms()
    until_ms = now_ms + int(request.seconds * 1000) if request.seconds else None
    wanted = Drain(membership.cluster_id, now_ms, until_ms)
    drain = next_drain(request.region, wanted, active_drains(txn), reports)
    write = DRAINS.write(request.region, drain)
    return WriteResources((write,), {DRAINS.name: txn.kind_mod_index(DRAINS.name)})


async def _query_members(services: Services, drained_region: str = "") -> list[MemberHealth]:
    """Return a report for every member, starting with this one."""
    request = HealthRequest(drained_region)
    membership = services.members.membership
    regions = {member.name: member.region for member in membership.members} if membership else {}
    own, others = await asyncio.gather(
        member_health.handler(services, request), services.cluster.call_others(member_health, request)
    )

    reports = [own]
    for reply in others:
        if isinstance(reply, UnreachableMember):
            region = regions.get(reply.member, reply.region)
            reports.append(MemberHealth(reply.member, region, reason=f"unreachable: {reply.reason}"))
        else:
            reports.append(reply)
    return reports


def _url(services: Services, report: MemberHealth, own: MemberHealth) -> str:
    host, port = split_address(report.address or own.address)
    ip = parse_ip(host)
    if not report.address or (ip and ip.is_unspecified):
        host = _peer_host(services, report.member)
    if ":" in host:
        host = f"[{host}]"
    return f"{report.scheme or own.scheme}://{host}:{port}"


def _peer_host(services: Services, member: str) -> str:
    """Return the host of a member's peer address, or this machine's name if it has none."""
    membership = services.members.membership
    recorded = membership.get(member) if membership else None
    address = services.members.get(member) or (recorded and recorded.peer_address)
    if not address:
        return socket.gethostname()
    host, _ = split_address(address)
    return host


class _DependentBlobs(NamedTuple):
    """The number and the size of the blobs that depend on a region, and one that cannot be copied out, if any."""

    blobs: int
    size_bytes: int
    stuck_blob: str = ""


async def _dependent_blobs(read_local: LocalReader, layout: Layout, region: str) -> _DependentBlobs:
    blobs = 0
    size_bytes = 0
    sample = list[int]()
    async for group in scan(read_local):
        if region in layout.drained_sources(group.stores):
            blobs += group.blobs
            size_bytes += group.size_bytes
            if len(sample) < MAX_DIGESTS:
                sample += group.ids[: MAX_DIGESTS - len(sample)]

    for blob in await read_local(partial(load_blobs, ids=sample)):
        plan = plan_copies(layout, blob.stores, blob.repositories)
        targets = (member for member in plan.targets if member.region not in layout.drained)
        if layout.drained_sources(blob.stores) and not any(targets):
            return _DependentBlobs(blobs, size_bytes, stuck_blob=f"{blob.repositories[0]}@{blob.digest}")
    return _DependentBlobs(blobs, size_bytes)
