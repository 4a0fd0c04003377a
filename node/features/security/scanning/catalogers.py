"""The cataloger that all members use, so that a verdict does not depend on which one scanned (decision 65)."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import zlib
from collections.abc import Container, Mapping
from functools import cache, partial
from operator import attrgetter
from pathlib import Path

import msgspec
from msgspec.structs import replace

from consensus.model.names import RepositoryName
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.cluster import get_membership
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn
from node.access import Action
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.settings import current_settings
from node.features.security.inspection.model import CATALOG_REVISION, Cataloger
from node.features.security.inspection.sandbox import program_path
from node.features.security.scanning.results import ScanResult
from node.features.security.scanning.settings import ScanSettings
from node.management.controllers import ControllerContext
from node.management.operation import operation
from node.management.services import Services
from node.resources.kinds import SINGLETON_NAME
from node.schemas.api import ApiRequest
from node.schemas.base import NoArguments, Schema
from replication.placement.rules import denied_regions

CHOICE_KIND = "CatalogerChoice"  # An internal kind with one resource.
SYFT_SECONDS = 60.0  # The limit on `syft --version`.
MAX_VERSION_CHARACTERS = 64

Reports = Mapping[str, Cataloger | None]  # By member. None means that it did not respond.


class CatalogerChoice(Schema, frozen=True):
    """The cataloger that the cluster uses, and the one that each member reported last."""

    cataloger: Cataloger
    members: dict[str, Cataloger]


class MemberCataloger(Schema, frozen=True):
    """The cataloger that is installed on a member."""

    member: str
    region: str
    cataloger: Cataloger


class _LayerResult(msgspec.Struct):
    """The one field of a `LayerCatalog` that is read outside the scanning process."""

    cataloger: Cataloger = Cataloger()


def installed_cataloger() -> Cataloger:
    """Return this member's cataloger. A syft that fails counts as absent. This blocks.

    Raises:
        subprocess.TimeoutExpired: syft did not report its version in time.
    """
    program = shutil.which("syft", path=program_path())
    try:
        version = _syft_version(program, Path(program).stat().st_ctime_ns) if program else ""
    except (OSError, subprocess.CalledProcessError):
        version = ""
    return Cataloger(CATALOG_REVISION, version)


@cache
def _syft_version(program: str, _changed_ns: int) -> str:
    """The second argument makes the cache notice that the program has been replaced."""
    environment = {"HOME": "/", "SYFT_CHECK_FOR_APP_UPDATE": "false"}
    output = subprocess.check_output([program, "--version"], env=environment, timeout=SYFT_SECONDS)  # noqa: S603
    return output.decode(errors="replace").removeprefix("syft").strip()[:MAX_VERSION_CHARACTERS]


@peer_call("cataloger", needs_store=False)
async def member_cataloger(context: MemberContext, _: NoArguments) -> MemberCataloger:
    """Return the member's cataloger."""
    cataloger = await asyncio.to_thread(installed_cataloger)
    return MemberCataloger(context.this_member.member, context.this_member.region, cataloger)


async def ask_members(cluster: ClusterClient, unfit: Container[str] = ()) -> Reports:
    """Return the cataloger of each member. The members in `unfit` count as silent."""
    replies = await cluster.call_all(member_cataloger, NoArguments())
    return {
        reply.member: None if isinstance(reply, UnreachableMember) or reply.member in unfit else reply.cataloger
        for reply in replies
    }


def choose(previous: CatalogerChoice | None, reports: Reports) -> CatalogerChoice:
    """Return the choice after the members' reports, of which at least one is not None.

    Every change causes all images to be scanned again. The cataloger therefore stays until all members have the same
    other one, or until a majority responds and none of those has it. The cluster never gives up syft by itself,
    because the rescans would remove findings and admit images that are refused.
    """
    responding = {member: cataloger for member, cataloger in reports.items() if cataloger is not None}
    installed = set(responding.values())
    is_unanimous = len(installed) == 1 and len(responding) == len(reports)
    is_still_installed = previous and any(cataloger.can_act_as(previous.cataloger) for cataloger in installed)
    is_minority = 2 * len(responding) <= len(reports)

    if previous and not is_unanimous and (is_still_installed or is_minority):
        chosen = previous.cataloger
    elif len(installed) == 1:
        (chosen,) = installed
    else:
        chosen = Cataloger(max(cataloger.revision for cataloger in installed))

    if previous and previous.cataloger.syft and not chosen.syft:
        with_syft = [cataloger for cataloger in installed if cataloger.syft]
        chosen = max(with_syft, key=attrgetter("revision", "syft"), default=previous.cataloger)

    earlier = {member: previous.members[member] for member in previous.members if member in reports} if previous else {}
    return CatalogerChoice(chosen, dict(sorted((earlier | responding).items())))


def recorded_choice(txn: ReadTxn) -> CatalogerChoice | None:
    """Return the leader's choice. There is none before the cluster first scans."""
    return txn.compiled((CHOICE_KIND,), _decode_choice)


def _decode_choice(rows: ResourceRows) -> CatalogerChoice | None:
    return msgspec.json.decode(rows[0][2], type=CatalogerChoice) if rows else None


async def update_choice(context: ControllerContext, unfit: Container[str]) -> None:
    """Ask the members, and record the choice if it has changed. `unfit` has the other members that cannot run jobs."""
    previous, version = await context.read_local(lambda txn: (recorded_choice(txn), txn.kind_mod_index(CHOICE_KIND)))
    reports = await ask_members(context.cluster, unfit)
    choice = await context.read_local(partial(_next_choice, reports))
    if choice != previous:
        write = ResourceWrite(CHOICE_KIND, SINGLETON_NAME, msgspec.json.encode(choice))
        await context.proposer.propose(WriteResources((write,), unchanged={CHOICE_KIND: version}))


def _next_choice(reports: Reports, txn: ReadTxn) -> CatalogerChoice:
    """Return the choice after the reports. A syft that is turned off, and that no member has, is given up."""
    choice = choose(recorded_choice(txn), reports)
    if current_settings(txn).scan.use_syft or any(cataloger and cataloger.syft for cataloger in reports.values()):
        return choice
    return choose(replace(choice, cataloger=_under_policy(txn, choice.cataloger)), reports)


def _under_policy(txn: ReadTxn, cataloger: Cataloger) -> Cataloger:
    return cataloger if current_settings(txn).scan.use_syft else replace(cataloger, syft="")


def cluster_cataloger(txn: ReadTxn) -> Cataloger | None:
    """Return the cataloger that scans must use, or None if none has been chosen."""
    choice = recorded_choice(txn)
    return _under_policy(txn, choice.cataloger) if choice else None


def is_outdated(txn: ReadTxn, used: Cataloger) -> bool:
    """Return whether a result of the cataloger `used` should be made again."""
    return cluster_cataloger(txn) not in (None, used)


def is_rescan_due(txn: ReadTxn, result: ScanResult, settings: ScanSettings) -> bool:
    """Return whether a result is outdated. A failed rescan is repeated only with another cataloger or settings."""
    if not result.rescan_error:
        return is_outdated(txn, result.cataloger)
    return result.policy_version != settings.policy_version or is_outdated(txn, result.rescan_cataloger)


async def usable_cataloger(context: ControllerContext) -> Cataloger | None:
    """Return the cataloger with which this member may scan, or None if it lacks the cluster's."""
    installed = await asyncio.to_thread(installed_cataloger)
    required = await context.read_local(lambda txn: cluster_cataloger(txn) or _under_policy(txn, installed))
    return required if installed.can_act_as(required) else None


def may_scan(txn: ReadTxn, member: str) -> bool:
    """Return whether a member had the cluster's cataloger when it last reported."""
    choice = recorded_choice(txn)
    if choice is None:
        return True
    return member in choice.members and choice.members[member].can_act_as(_under_policy(txn, choice.cataloger))


def reason_to_wait(txn: ReadTxn, repository: RepositoryName) -> str:
    """Return a sentence if all members that may read a repository lack the cluster's cataloger, and otherwise ""."""
    membership = get_membership(txn)
    denied = denied_regions(txn.policy().policy, repository.value)
    if membership:
        allowed = [member.name for member in membership.members if member.region not in denied]
    else:  # This is a standalone node.
        choice = recorded_choice(txn)
        allowed = list(choice.members) if choice else []
    if not allowed or any(may_scan(txn, member) for member in allowed):
        return ""
    return (
        f"no member that may read this repository has the cluster's cataloger ({cluster_cataloger(txn)}). "
        "An administrator can run `meridian doctor`"
    )


def cataloger_of_layer(body: bytes) -> Cataloger:
    """Return the cataloger that made a result of CATALOG_LAYER. This blocks."""
    return msgspec.msgpack.decode(zlib.decompress(body), type=_LayerResult).cataloger


@operation("GET", "/cluster/catalogers", Action.INSPECT)
async def get_catalogers(services: Services, _: ApiRequest) -> CatalogerChoice:
    """Get the cataloger that scans use, and that of each member. Both omit syft if `scan.use_syft` is false."""
    reports = await ask_members(services.cluster)

    def describe(txn: ReadTxn) -> CatalogerChoice:
        choice = _next_choice(reports, txn)
        members = {member: _under_policy(txn, cataloger) for member, cataloger in choice.members.items()}
        return CatalogerChoice(_under_policy(txn, choice.cataloger), members)

    return await services.read(describe)
