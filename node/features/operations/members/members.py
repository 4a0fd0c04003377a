"""The operations that change a member's role and addresses."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Annotated

from msgspec import Meta
from msgspec.structs import replace

from consensus.errors import LogPartitioned, LogUnavailable, MembershipRefused
from consensus.model.members import Member, Membership, Role
from consensus.proposer import current_actor
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.cluster.roles import limited_regions
from node.config.addresses import member_addresses
from node.errors import Conflict, InvalidRequest, MemberUnknown
from node.features.placement.copies.counts import current_counts
from node.management.operation import operation
from node.management.services import Services
from node.metadata.background_reads import LocalReader
from node.metadata.rpc import MetadataClient
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from node.units import format_count

CHANGE_SECONDS = 15.0
RETRY_SECONDS = 0.1


class MemberUpdate(ApiRequest, frozen=True):
    """The changes to one member. A field that is null keeps its value.

    Attributes:
        address: The new `HOST:PORT[/PORT]` of its Raft and peer API listeners.
    """

    member: Annotated[str, Meta(max_length=63)]
    role: Role | None = None
    address: Annotated[str, Meta(max_length=280)] | None = None


class MemberChange(Schema, frozen=True):
    """A member after a change, the number of voters that the cluster now has, and warnings about them."""

    member: Member
    voters: int
    warnings: tuple[str, ...]


@operation("POST", "/cluster/members/{member}", Action.MANAGE, InvalidRequest, Conflict)
async def update_member(services: Services, request: MemberUpdate) -> MemberChange:
    """Change the role or the addresses of a member.

    A change that would lose the quorum is refused, and so is making a member that stores blobs a witness. The leader
    hands over its leadership before it is demoted.
    """
    if request.role == "witness":
        await _require_no_blobs(services, request.member)

    def change(membership: Membership) -> Membership:
        member = _updated(require_member(membership, request.member), request)
        return membership if member in membership.members else membership.with_member(member)

    membership = await change_membership(services.read, services.metadata, change)
    member = require_member(membership, request.member)
    warnings = voter_warnings(membership) + await services.read(partial(_rule_warnings, member.region))
    return MemberChange(member=member, voters=len(membership.voters), warnings=tuple(warnings))


async def _require_no_blobs(services: Services, name: str) -> None:
    """Raise Conflict if the log records blobs in a member's store, unless a full region shares that store."""
    membership = await current_membership(services.read, services.metadata)
    if not require_member(membership, name).stores_blobs:
        return

    layout = await services.cluster.probe_layout(services.read)
    store = next((member.store for member in layout.members if member.name == name), "")
    if not store:
        raise Conflict(f"{name} cannot become a witness while it is unreachable and its blobs are unknown: start it")
    if any(member.store == store and member.name != name for member in layout.staying):
        return

    counts = await current_counts(services.config, services.read_local)
    blobs = sum(group.blobs for group in counts.groups() if store in group.stores)
    if blobs:
        raise Conflict(
            f"{name} cannot become a witness, because it stores {format_count(blobs, 'blob')}. Move its data with "
            f"`meridian node remove {name}`, and let it join with an empty data directory and the role witness"
        )


def _rule_warnings(region: str, txn: ReadTxn) -> list[str]:
    if region in limited_regions(txn) & txn.policy().policy.target_regions:
        return [f"region {region} has only edges or witnesses, so remove it from the replication rules that name it"]
    return []


def _updated(member: Member, request: MemberUpdate) -> Member:
    if request.role is not None:
        member = member.with_role(request.role)
    if request.address is not None:
        try:
            raft_address, peer_address = member_addresses(request.address)
        except ValueError as error:
            raise InvalidRequest(str(error)) from error
        member = replace(member, raft_address=raft_address, peer_address=peer_address, moved=True)
    return member


def require_member(membership: Membership, name: str) -> Member:
    """Return the member with this name, or raise MemberUnknown."""
    if (member := membership.get(name)) is None:
        raise MemberUnknown([name])
    return member


def voter_warnings(membership: Membership) -> list[str]:
    """Return the ways in which the number or the placement of the voters is risky."""
    regions = [voter.region for voter in membership.voters]
    if membership.needed_voters(3) == 1:  # Any one voter is enough, so their number and placement hardly matter.
        return ["the cluster has only one voter, so its failure interrupts all writes"] if len(regions) == 1 else []

    warnings = []
    if len(regions) < 3:  # noqa: PLR2004
        warnings.append("the cluster has fewer than 3 voters, so the failure of one voter stops all writes")
    elif len(regions) % 2 == 0:
        warnings.append(f"{len(regions)} voters tolerate no more failures than {len(regions) - 1}: use an odd number")

    largest = max(sorted(regions), key=regions.count)
    voters_in_largest = regions.count(largest)
    is_needed_for_quorum = 2 * voters_in_largest >= len(regions)
    has_other_regions = any(member.region != largest and member.role != "edge" for member in membership.members)
    if is_needed_for_quorum and voters_in_largest > 1 and has_other_regions:
        count = f"{voters_in_largest} of the {len(regions)} voters"
        warnings.append(f"region {largest} has {count}, so losing that region stops all writes")
    return warnings


async def change_membership(
    read_local: LocalReader, metadata: MetadataClient, change: Callable[[Membership], Membership]
) -> Membership:
    """Replace the membership with `change(membership)`, and return the result once this node has applied it.

    `change` returns the next version, or its argument if the change has been made. It is called again after a
    concurrent change or an election. If the change removes or demotes the leader, the leadership is moved first.

    Raises:
        Conflict: there is no recorded membership, or the change is unsafe.
        LogUnavailable: the change was not confirmed within CHANGE_SECONDS, and may or may not have been made.
    """
    deadline = clock.monotonic() + CHANGE_SECONDS
    while True:
        try:
            return await _try_change(read_local, metadata, change)
        except MembershipRefused as error:
            raise Conflict(str(error)) from error
        except LogUnavailable as error:
            if isinstance(error, LogPartitioned) or clock.monotonic() > deadline:
                raise
        await asyncio.sleep(RETRY_SECONDS)


async def current_membership(read_local: LocalReader, metadata: MetadataClient) -> Membership:
    """Return the newest membership. This waits out an election, and raises as `change_membership` does."""
    return await change_membership(read_local, metadata, lambda unchanged: unchanged)


async def _try_change(
    read_local: LocalReader, metadata: MetadataClient, change: Callable[[Membership], Membership]
) -> Membership:
    if await read_local(get_membership):  # A standalone node has no membership to bring up to date.
        await metadata.sync()
    if (current := await read_local(get_membership)) is None:
        raise Conflict("this node is standalone, or has not joined its cluster yet. See `meridian cluster create`")
    if (new := change(current)) is current:
        return current
    if not new.voters:
        raise Conflict("a cluster needs at least one voter: promote another member first")

    status = await metadata.status()
    voter_names = {voter.name for voter in new.voters}
    if status.leader is not None and status.leader not in voter_names:
        await _move_leader(metadata, new)

    actor = current_actor.get().name.encode("ascii", "replace").decode()
    await metadata.change_membership(replace(new, time_ms=clock.cluster_ms(), actor=actor))
    return new


async def _move_leader(metadata: MetadataClient, membership: Membership) -> None:
    for voter in membership.full_voters:
        try:
            return await metadata.move_leader(voter.name)
        except LogUnavailable:
            continue
    raise Conflict("the member is the leader, and no other voter could take over: check `meridian status`")
