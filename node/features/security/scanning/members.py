"""The members that can run jobs, the means that each has for a scan, and the state of the external scanners."""

from __future__ import annotations

import asyncio
from typing import Literal

from consensus.model.resource_index import StoredResource
from consensus.state.read.resources import list_resources
from node.access import Action
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.roles import limited_roles
from node.features.security.inspection.confinement import missing_mechanisms
from node.features.security.inspection.sandbox import find_syft
from node.features.security.scanning.adapter import ping_scanner
from node.features.security.scanning.kinds import EXTERNAL_SCANNER
from node.features.security.scanning.settings import ScanSettings
from node.health.effects import NEEDED_FOR_JOBS, faults
from node.management.member_health import HealthRequest, member_health
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest, Page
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


class ExternalScannerStatus(Schema, frozen=True):
    """An external scanner, and the reason why a request for its metadata has just failed, or ""."""

    name: str
    state: Literal["ok", "failing"]
    error: str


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


@operation("GET", "/external-scanners", Action.INSPECT)
async def list_external_scanners(services: Services, _: ApiRequest) -> Page[ExternalScannerStatus]:
    """List the external scanners, and check that each one responds to this member and accepts its credentials."""

    async def check(stored: StoredResource) -> ExternalScannerStatus:
        scanner = await services.keyring.decrypt_spec(EXTERNAL_SCANNER, stored.name, stored.spec)
        error = await ping_scanner(services.config, scanner)
        return ExternalScannerStatus(stored.name, "failing" if error else "ok", error)

    scanners = await services.read(lambda txn: list_resources(txn, EXTERNAL_SCANNER.name))
    statuses = await asyncio.gather(*map(check, scanners))
    return Page(items=tuple(statuses), next=None)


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
