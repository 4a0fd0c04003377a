"""The operations that inject, clear and list faults. They use no log entries, so they work without a quorum."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Annotated, get_args

from msgspec import Meta

from node.access import Action
from node.cluster.calls import PeerCall
from node.cluster.client import UnreachableMember
from node.errors import Conflict, InvalidRequest, MemberUnreachable, NotFound, Problem
from node.features.operations.faults.member import FaultChange, MemberFault, change_fault, describe, fault_state
from node.management.operation import operation
from node.management.services import Services
from node.metadata.drains import active_drains
from node.runtime.faults import Fault, ProcessName
from node.runtime.faults import FaultType as FaultType  # noqa: PLC0414  # Part of the API.
from node.schemas.api import ApiRequest
from node.schemas.base import NoArguments, Schema
from node.telemetry.audit import AuditType

MAX_SECONDS = 3600
MAX_DELAY_MS = 2000

_TYPES_THAT_AFFECT_VOTERS = frozenset({"isolate", "delay", "hang"})
_PATH = "/regions/{region}/fault"


class FaultRegion(ApiRequest, frozen=True):
    """A request about the fault of one region."""

    region: Annotated[str, Meta(max_length=255)]


class FaultRequest(FaultRegion, frozen=True):
    """A request to inject faults into every member of a region.

    Attributes:
        faults: "isolate" cuts the links to other regions, "refuse-clients" answers /healthz and /v2/ with 503, and
            "delay" delays the messages to other regions by `delay_ms`. "ignore-clients" leaves the requests of
            clients unanswered, "store-outage" makes the blob store fail, "disk-full" makes the members treat their
            disks as full, and "hang" stops their `process`.
        seconds: The time after which the faults end by themselves.
    """

    faults: Annotated[tuple[FaultType, ...], Meta(min_length=1, max_length=len(get_args(FaultType)))]
    seconds: Annotated[float, Meta(ge=1, le=MAX_SECONDS)]
    delay_ms: Annotated[int, Meta(ge=0, le=MAX_DELAY_MS)] = 0
    process: ProcessName | None = None


class ActiveFault(Schema, frozen=True):
    """The faults of one member. `actor` is the principal that injected them."""

    member: str
    region: str
    faults: tuple[FaultType, ...]
    delay_ms: int
    remaining_seconds: float
    actor: str


class FaultList(Schema, frozen=True):
    """The faults in the cluster. The members in `unreachable` did not respond, and may also have faults."""

    faults: tuple[ActiveFault, ...]
    unreachable: tuple[str, ...] = ()


@operation("GET", "/faults", Action.INSPECT)
async def list_faults(services: Services, _: ApiRequest) -> FaultList:
    """List the faults that drills have injected, including those of isolated members."""
    states = await _call(services, _regions(services), fault_state, NoArguments())
    return _fault_list(services, states)


@operation("POST", _PATH, Action.DRILL, NotFound, Conflict, MemberUnreachable)
async def inject_fault(services: Services, request: FaultRequest) -> FaultList:
    """Inject faults into a region for a limited time, in place of any that it has.

    The request is refused unless the other regions can take over.
    """
    region = request.region
    regions = _regions(services)
    members = _members_of(region, regions)
    if "delay" in request.faults and not request.delay_ms:
        raise InvalidRequest(Problem(f"the fault delay needs a value from 1 to {MAX_DELAY_MS}", "delay_ms"))
    if ("hang" in request.faults) != (request.process is not None):
        raise InvalidRequest(Problem("the fault hang needs a process, and no other fault takes one", "process"))
    if not services.config.is_member:
        raise Conflict("cannot inject a fault into a standalone node, because no other region can take over")

    before = await _call(services, regions, fault_state, NoArguments())
    if reason := _refusal(services, request, members, before):
        raise Conflict(f"cannot inject a fault into region {region}: {reason}")

    actor = services.caller.name
    delay_ms = request.delay_ms if "delay" in request.faults else 0
    fault = Fault(
        faults=request.faults,
        seconds=request.seconds,
        delay_ms=delay_ms,
        actor=actor,
        members=members,
        process=request.process,
    )
    services.audit(AuditType.FAULT_INJECTED, actor, services.address, detail=describe(region, fault))
    changed = await _call(services, members, change_fault, FaultChange(region=region, fault=fault, actor=actor))
    if missing := [name for name in members if name not in changed]:
        await _clear(services, region, members)
        raise MemberUnreachable(
            f"{', '.join(missing)} did not confirm the fault, so it was cleared again in region {region}. A member "
            f"that has it but cannot be reached ends it after {request.seconds:g} s."
        )
    if problems := [reply.problem for reply in changed.values() if reply.problem]:
        await _clear(services, region, members)
        raise Conflict(f"the fault in region {region} was cleared again: {problems[0]}")

    # Of two concurrent faults or drains in different regions, at least one sees the other when it checks again.
    after = await _call(services, before, fault_state, NoArguments())
    if reason := _other_fault(region, after) or _no_other_region(region, after):
        await _clear(services, region, members)
        raise Conflict(f"the fault in region {region} was cleared again: {reason}")
    return _fault_list(services, changed | after)


@operation("DELETE", _PATH, Action.DRILL, NotFound)
async def clear_fault(services: Services, request: FaultRegion) -> FaultList:
    """End the faults of a region, if it has any, and list those that remain in the cluster."""
    regions = _regions(services)
    _members_of(request.region, regions)  # Raises NotFound for an unknown region.
    states = await _clear(services, request.region, regions)
    return _fault_list(services, states)


async def _clear(services: Services, region: str, members: Iterable[str]) -> dict[str, MemberFault]:
    actor = services.caller.name
    replies = await _call(services, members, change_fault, FaultChange(region=region, fault=None, actor=actor))
    cleared = {describe(region, reply.previous) for reply in replies.values() if reply.previous}
    for description in cleared:
        services.audit(AuditType.FAULT_CLEARED, actor, services.address, detail=description)
    return replies


def _refusal(services: Services, request: FaultRequest, members: Sequence[str], states: dict[str, MemberFault]) -> str:
    """Return the reason why the cluster cannot bear the fault, or ""."""
    if missing := [name for name in members if name not in states]:
        return f"its member {missing[0]} is unreachable"
    if reason := _other_fault(request.region, states):
        return reason

    membership = services.members.membership
    voters = [voter.name for voter in membership.voters] if membership else []
    drains = services.state.read_blocking(active_drains)  # A drained member may be stopped at any time.
    staying = {name for name, state in states.items() if state.up and state.region not in (request.region, *drains)}
    needed = membership.needed_voters(len(voters)) if membership else 1
    remaining = len(staying.intersection(voters))
    affects_quorum = not _TYPES_THAT_AFFECT_VOTERS.isdisjoint(request.faults)
    if affects_quorum and remaining < needed:
        return (
            f"the cluster would lose its quorum, because only {remaining} of {len(voters)} voters are up in other "
            "regions that are not drained"
        )
    return _no_other_region(request.region, states)


def _no_other_region(region: str, states: dict[str, MemberFault]) -> str:
    has_other = any(state.healthy and state.region != region for state in states.values())
    return "" if has_other else "no other region is healthy and undrained"


def _other_fault(region: str, states: dict[str, MemberFault]) -> str:
    others = [state.region for state in states.values() if state.fault and state.region != region]
    return f"region {others[0]} has a fault. Clear it, or wait until it expires." if others else ""


def _regions(services: Services) -> dict[str, str]:
    """Return the region of each member, or "" if it is not recorded."""
    membership = services.members.membership
    node = services.config.node
    recorded = {member.name: member.region for member in membership.members} if membership else {}
    return dict.fromkeys(services.cluster.others, "") | recorded | {node.name: node.region}


def _members_of(region: str, regions: dict[str, str]) -> tuple[str, ...]:
    if members := tuple(name for name in sorted(regions) if regions[name] == region):
        return members
    raise NotFound(f"the cluster has no region {region}")


async def _call[Q: Schema](
    services: Services, members: Iterable[str], call: PeerCall[Services, Q, MemberFault], request: Q
) -> dict[str, MemberFault]:
    """Call members concurrently, and return the replies of those that responded."""

    async def call_member(name: str) -> MemberFault | UnreachableMember:
        if name == services.config.node.name:
            return await call.handler(services, request)
        return await services.cluster.call(name, call, request)

    replies = await asyncio.gather(*map(call_member, members))
    return {reply.member: reply for reply in replies if not isinstance(reply, UnreachableMember)}


def _fault_list(services: Services, states: dict[str, MemberFault]) -> FaultList:
    faults = tuple(
        ActiveFault(
            member=name,
            region=state.region,
            faults=state.fault.faults,
            delay_ms=state.fault.delay_ms,
            remaining_seconds=state.remaining_seconds,
            actor=state.fault.actor,
        )
        for name, state in sorted(states.items())
        if state.fault
    )
    unreachable = _regions(services).keys() - states.keys()
    return FaultList(faults=faults, unreachable=tuple(sorted(unreachable)))
