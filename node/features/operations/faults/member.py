"""One member's side of a fault: the calls that read and change it, and the controller that records its expiry."""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Collection
from contextlib import closing

from msgspec.structs import replace

from consensus.system import clock
from consensus.system.ticks import next_tick
from node.cluster.calls import peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.config.schema import Config
from node.features.operations.faults.processes import signal_sibling
from node.management.controllers import Controller, ControllerContext
from node.management.services import Services
from node.runtime.faults import CACHE_SECONDS, Fault, FaultFile
from node.schemas.base import NoArguments, Schema
from node.supervisor.handles import runtime_directory
from node.telemetry.audit import AuditLog, AuditType

WATCH_SECONDS = 1.0

log = logging.getLogger(__name__)


class FaultChange(Schema, frozen=True):
    """A request for the members of `region` to replace their fault, or to clear it if `fault` is None."""

    region: str
    fault: Fault | None
    actor: str


class MemberFault(Schema, frozen=True):
    """A member's fault.

    Attributes:
        previous: The fault that a change has just ended.
        problem: The reason why a change has had no effect.
        up: Whether the member is in contact with a leader.
        healthy: Whether its `/healthz` passes, which it does not in a drained region.
    """

    member: str
    region: str
    fault: Fault | None
    remaining_seconds: float
    previous: Fault | None = None
    problem: str = ""
    up: bool = False
    healthy: bool = False


@peer_call("faults/state")
async def fault_state(services: Services, request: NoArguments) -> MemberFault:
    """Return the member's fault and health."""
    report = (await services.this_member.leases()).leases
    is_up = bool(report and report.leader and not report.partitioned)
    return replace(_state(services.config), up=is_up, healthy=not await services.check_health())


@peer_call("faults/change")
async def change_fault(services: Services, change: FaultChange) -> MemberFault:
    """Change the member's fault if it is in the region, and return once all of its processes have noticed."""
    return await _change_fault(services.config, change)


async def clear_faults_of(owner: str, regions: Collection[str], config: Config, cluster: ClusterClient) -> list[str]:
    """Clear the faults that a principal has injected into these regions, and return their descriptions.

    This needs no quorum. A member that does not respond keeps its fault until that expires.
    """
    cleared = set()
    others = await cluster.call_others(fault_state, NoArguments())
    for state in (_state(config), *others):
        if isinstance(state, MemberFault) and state.fault and state.fault.actor == owner and state.region in regions:
            change = FaultChange(region=state.region, fault=None, actor=owner)
            if state.member == config.node.name:
                await _change_fault(config, change)
            elif isinstance(await cluster.call(state.member, change_fault, change), UnreachableMember):
                continue
            cleared.add(describe(state.region, state.fault))
    return sorted(cleared)


async def _change_fault(config: Config, change: FaultChange) -> MemberFault:
    previous = None
    problem = ""
    file = FaultFile(runtime_directory(config))
    if change.region == config.node.region and (change.fault or file.read()):
        _record_expiry(config)
        with file.locked() as previous:
            _resume_process(previous)
            if change.fault:
                file.write(replace(change.fault, deadline=clock.boottime() + change.fault.seconds))
                problem = _stop_process(config, change.fault)  # The process cannot be holding the lock now.
            else:
                file.write(None)

        if change.fault:
            log.warning("fault_injected", extra={"actor": change.actor, "fault": describe(change.region, change.fault)})
        elif previous:
            log.info("fault_cleared", extra={"actor": change.actor, "fault": describe(change.region, previous)})
        await asyncio.sleep(CACHE_SECONDS)
    return replace(_state(config), previous=previous, problem=problem)


def describe(region: str, fault: Fault) -> str:
    """Describe a fault for the audit log and the node's log."""
    details = {"delay": f"delay of {fault.delay_ms} ms", "hang": f"hang of the {fault.process} process"}
    names = [details.get(name, name) for name in fault.faults]
    return f"region {region}: {', '.join(names)} for {fault.seconds:g} s"


def _stop_process(config: Config, fault: Fault) -> str:
    """Stop the process of a "hang", and return the reason if that is impossible.

    The supervisor normally replaces the process. If not, this gateway or the controller resumes it at the deadline.
    """
    if fault.process is None:
        return ""
    if not signal_sibling(fault.process, signal.SIGSTOP):
        return f"{config.node.name} has no {fault.process} process"
    asyncio.get_running_loop().call_later(fault.seconds + CACHE_SECONDS, _record_expiry, config)
    return ""


def _resume_process(fault: Fault | None) -> None:
    if fault and fault.process:
        signal_sibling(fault.process, signal.SIGCONT)  # This has no effect on a replacement.


def _state(config: Config) -> MemberFault:
    fault = FaultFile(runtime_directory(config)).active()
    seconds = max(0.0, round(fault.deadline - clock.boottime(), 3)) if fault else 0.0
    return MemberFault(member=config.node.name, region=config.node.region, fault=fault, remaining_seconds=seconds)


def _record_expiry(config: Config) -> None:
    """Delete a fault that has expired, and record that. Only a stopped process needs this in order to continue."""
    file = FaultFile(runtime_directory(config))
    with file.locked() as fault:
        if fault is None or clock.boottime() < fault.deadline:
            return
        _resume_process(fault)
        file.write(None)

    description = describe(config.node.region, fault)
    log.info("fault_expired", extra={"actor": fault.actor, "fault": description})
    if config.audit.enabled:
        with closing(AuditLog(config, "faults")) as audit:
            audit(AuditType.FAULT_EXPIRED, fault.actor, "", detail=description)


async def watch_fault(context: ControllerContext) -> None:
    """Record the expiry of each fault."""
    file = FaultFile(runtime_directory(context.config))
    while True:
        if file.read():
            _record_expiry(context.config)
        await next_tick(WATCH_SECONDS)


CONTROLLER = Controller("fault-expiry", watch_fault, on_every_member=True, members_only=True)
