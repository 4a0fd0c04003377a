"""The members that can run jobs, and the means that each has for a scan."""

from __future__ import annotations

import asyncio

from node.access import Action
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.roles import limited_roles
from node.features.security.inspection.confinement import missing_mechanisms
from node.features.security.inspection.sandbox import find_syft
from node.features.security.scanning.settings import ScanSettings
from node.health.effects import NEEDED_FOR_JOBS, faults
from node.management.member_health import HealthRequest, member_health
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import NoArguments, Schema


class MemberScanner(Schema, frozen=True):
    """The built-in scanner of a member.

    Attributes:
        missing_confinement: Those of "Landlock" and "seccomp" that its kernel or its container does not provide.
    """

    member: str
    region: str
    has_syft: bool
    missing_confinement: tuple[str, ...]


class Scanners(Schema, frozen=True):
    """The voters and learners that respond. `is_needed` is whether the built-in scanner scans any repository."""

    members: tuple[MemberScanner, ...]
    is_needed: bool


@peer_call("scanner", needs_store=False)
async def member_scanner(context: MemberContext, _: NoArguments) -> MemberScanner:
    """Describe the member's scanner."""
    program = await asyncio.to_thread(find_syft)
    this_member = context.this_member
    return MemberScanner(this_member.member, this_member.region, program is not None, tuple(missing_mechanisms()))


@operation("GET", "/cluster/scanners", Action.INSPECT)
async def get_scanners(services: Services, _: ApiRequest) -> Scanners:
    """Get whether each member has syft, and whether it can confine a scan."""
    settings = await services.read(ScanSettings)
    return Scanners(await _ask_members(services.cluster), settings.has_built_in_scans)


async def members_with_syft(cluster: ClusterClient) -> frozenset[str]:
    """Return the responding members that have syft, including this one."""
    return frozenset(scanner.member for scanner in await _ask_members(cluster) if scanner.has_syft)


async def _ask_members(cluster: ClusterClient) -> tuple[MemberScanner, ...]:
    replies = await cluster.call_all(member_scanner, NoArguments())
    limited = await cluster.this_member.read_local(limited_roles)
    return tuple(reply for reply in replies if isinstance(reply, MemberScanner) and reply.member not in limited)


async def find_unfit_members(cluster: ClusterClient) -> frozenset[str]:
    """Return the other members that do not respond, or whose checks show that they cannot run jobs."""
    replies = await cluster.call_others(member_health, HealthRequest())
    return frozenset(
        reply.member
        for reply in replies
        if isinstance(reply, UnreachableMember) or faults(reply.checks, NEEDED_FOR_JOBS)
    )
