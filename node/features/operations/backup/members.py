"""The choice of the member that runs a schedule, and the check that the members share its directory.

Blobs pass through that member, so its region decides what the backup can hold. Every member makes the same choice from
the state and from the members that it reaches. If two of them disagree, both take a backup, which does no harm.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import Annotated

from msgspec import Meta

from consensus.model.members import Member
from consensus.state.read import catalog
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn
from node.cluster.calls import peer_call
from node.config.buckets import bucket_type
from node.config.schema import Config
from node.errors import StateUnconfirmed
from node.features.operations.backup.archive import ID_PATTERN, MANIFESTS
from node.features.operations.backup.kinds import BackupSchedule
from node.features.operations.backup.scope import BackupScope
from node.management.controllers import ControllerContext
from node.management.services import Services
from node.registry.checks import is_region_allowed
from node.schemas.base import Schema


class DestinationRequest(Schema, frozen=True):
    """A question about a destination, and optionally about one of its backups."""

    destination: str
    backup: Annotated[str, Meta(pattern=rf"^({ID_PATTERN})?\Z")] = ""


class DestinationReply(Schema, frozen=True):
    """Whether a member may write to the destination, and if so, whether its directory has the backup.

    `is_current` is false if the member cannot confirm its state, as after its disk has filled up. It takes no backup.
    """

    member: str
    region: str
    may_write: bool
    has_backup: bool = False
    is_current: bool = True


@peer_call("backups/destination")
async def backup_destination(services: Services, request: DestinationRequest) -> DestinationReply:
    """Return the member's view of a destination."""
    config = services.config
    is_allowed = may_write(config, request.destination)
    has_backup = False
    if is_allowed and request.backup:
        has_backup = await asyncio.to_thread(_is_visible, Path(request.destination, MANIFESTS, request.backup))

    try:
        is_current = await services.read(lambda _: True)
    except StateUnconfirmed:
        is_current = False
    return DestinationReply(config.node.name, config.node.region, is_allowed, has_backup, is_current)


def may_write(config: Config, destination: str) -> bool:
    """Return whether a schedule may use a destination on this node.

    Without this check, any client of the API could write files as the node's user, or send the secret keys anywhere.
    """
    return destination in config.storage.backup_destinations


async def is_chosen(context: ControllerContext, spec: BackupSchedule) -> bool:
    """Return whether this member runs a schedule now. If no member may write to its destination, one reports that."""
    own_name = context.config.node.name
    members = await context.read_local(full_members)
    if not context.config.is_member:
        return True
    if own_name not in members:
        return False

    replies = await _ask_others(context, DestinationRequest(spec.destination))
    writers = {reply.member: reply.may_write for reply in replies if reply.is_current}
    writers[own_name] = may_write(context.config, spec.destination)

    regions = {member.region for member in members.values()}
    denials = await context.read_local(lambda txn: count_denials(txn, spec.scope(txn, regions), regions))

    def rank(name: str) -> tuple[bool, int, bool, bool, str]:
        member = members[name]
        return not writers[name], denials[member.region], not member.voter, member.region != spec.region, name

    return min(writers.keys() & members.keys(), key=rank) == own_name


async def members_without_backup(context: ControllerContext, destination: str, backup_id: str) -> list[str]:
    """Return the reachable members that could run the schedule, but do not see a backup in its directory."""
    if bucket_type(destination):
        return []
    replies = await _ask_others(context, DestinationRequest(destination, backup_id))
    return [reply.member for reply in replies if reply.may_write and not reply.has_backup]


async def _ask_others(context: ControllerContext, request: DestinationRequest) -> list[DestinationReply]:
    members = await context.read_local(full_members)
    others = [name for name in context.cluster.others if name in members]
    replies = await asyncio.gather(*(context.cluster.call(name, backup_destination, request) for name in others))
    return [reply for reply in replies if isinstance(reply, DestinationReply)]


def full_members(txn: ReadTxn) -> dict[str, Member]:
    """Return the members that can take a backup, by name. A standalone node has none."""
    membership = get_membership(txn)
    return {member.name: member for member in membership.members if member.is_full_region} if membership else {}


def count_denials(txn: ReadTxn, scope: BackupScope, regions: set[str]) -> Counter[str]:
    """Count for each region the repositories that may go to the destination, but not through that region."""
    policy = txn.policy().policy
    denials = Counter[str]()
    if not policy.restricted_regions.among(regions):
        return denials

    for repository in catalog.repositories_with_manifests(txn, ""):
        if scope.is_copied(policy, repository.name):
            denials.update(region for region in regions if not is_region_allowed(policy, repository.name, region))
    return denials


def _is_visible(path: Path) -> bool:
    try:
        return path.is_file()
    except OSError:
        return False
