"""The removal of a member.

A request only marks the member as leaving. The `copies` feature then copies the blobs that only this member has. The
controller verifies the copies that remain, saves the member's records (`handover`) and removes the member, so a removal
does not depend on the client that started it. A forced removal copies and verifies nothing.
Every removal is followed by new keys (`exposed_keys`).
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Annotated

from msgspec import Meta
from msgspec.structs import replace

from consensus.model.members import Member, Membership
from consensus.state.commands.cluster import RemoveLeaseHolder
from consensus.state.read.cluster import get_membership
from consensus.state.read.intents import intents_of
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.version import HANDOVER_VERSION
from node.access import Action
from node.auth.join_tokens import reusable_tokens, short_id
from node.cluster.former_members import HANDOVERS
from node.errors import Conflict, InvalidRequest, MemberUnknown, SecretUnavailable
from node.features.identity.audit.checkpoints import AUDIT_KEYS
from node.features.operations.members.handover import hand_over
from node.features.operations.members.members import (
    change_membership,
    current_membership,
    require_member,
    voter_warnings,
)
from node.features.operations.members.removal_checks import (
    current_verification,
    forget_verifications,
    removal_refusal,
    store_given_up,
    verify_remaining_copies,
)
from node.features.placement.copies.api import AffectedImage, assess
from node.features.placement.copies.counts import BlobCounts
from node.features.placement.copies.queries import load_blobs, scan
from node.management.controllers import Controller, ControllerContext
from node.management.operation import operation
from node.management.services import Services
from node.metadata.background_reads import LocalReader
from node.metadata.watch import MEMBERSHIP
from node.runtime.alarm import read_alarm
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from node.schemas.replication import MAX_DIGESTS
from replication.placement.planner import Layout

_PATH = "/cluster/members/{member}/removal"
PROGRESS_SECONDS = 0.25
BLOCKED_RETRY_SECONDS = 3.0
# A leaving member ends its write intents within seconds. One whose disk has failed can answer, but never ends them.
INTENTS_WAIT_SECONDS = 30.0

log = logging.getLogger(__name__)


class MemberRequest(ApiRequest, frozen=True):
    """A request about one member."""

    member: Annotated[str, Meta(max_length=63)]


class RemovalRequest(MemberRequest, frozen=True):
    """A request to remove a member.

    Attributes:
        force: Declare the member lost, and do not copy its blobs first.
    """

    force: bool = False


class Removal(Schema, frozen=True):
    """The state of a member's removal.

    Attributes:
        removed: Whether the member has been removed. Its last read lease ends within 3 s.
        remaining_blobs: The number of blobs that must still be copied to other members.
        unverified_blobs: The number of the member's blobs whose remaining copies must still be read and verified.
        blocked: The reason why the removal cannot be completed at present. Empty if there is none.
        images: After a forced removal, the images that cannot be pulled until they are pushed again.
        truncated: Whether there may be more such images than are listed.
    """

    member: str
    leaving: bool = False
    removed: bool = False
    remaining_blobs: int = 0
    remaining_bytes: int = 0
    unverified_blobs: int = 0
    blocked: str = ""
    warnings: tuple[str, ...] = ()
    images: tuple[AffectedImage, ...] = ()
    truncated: bool = False


@operation("POST", _PATH, Action.MANAGE, InvalidRequest, Conflict, SecretUnavailable)
async def remove_member(services: Services, request: RemovalRequest) -> Removal:
    """Start to remove a member, or remove it at once with `force`.

    Without `force`, the request is refused if the cluster would lose its quorum or the last copy of a blob.
    """
    name = request.member
    if request.force:
        return await _remove_by_force(services, request)

    removal = await get_removal.handler(services, request)
    if removal.blocked:
        raise Conflict(f"cannot remove {name}: {removal.blocked}")
    if not removal.removed:
        await change_membership(services.read, services.metadata, partial(_with_leaving, name, True))
    return replace(removal, leaving=not removal.removed)


@operation("GET", _PATH, Action.INSPECT, InvalidRequest, Conflict)
async def get_removal(services: Services, request: MemberRequest) -> Removal:
    """Get the progress of a member's removal. For a member that is not leaving, show what a removal would involve."""
    name = request.member
    is_this_member = name == services.config.node.name
    alarm = read_alarm(services.config.data)
    # A removed member can no longer confirm its reads, and may never apply its removal.
    read = services.read_local if is_this_member else services.read
    membership = await read(get_membership)
    if membership is None:
        raise Conflict("this node is standalone, or has not joined its cluster yet")

    if is_this_member and alarm and alarm.kind == "removed":  # It has halted, so it serves no more reads.
        warnings = voter_warnings(membership.without(name)) + await read(token_warnings) + await read(_key_warnings)
        return Removal(name, removed=True, warnings=tuple(warnings))
    if membership.get(name) is None and membership.last_removed(name):
        if is_this_member:
            return Removal(name, leaving=True)
        await services.proposer.propose(RemoveLeaseHolder(name))  # It gets no new lease.
        warnings = voter_warnings(membership) + await read(token_warnings) + await read(partial(_record_warnings, name))
        return Removal(name, removed=True, warnings=tuple(warnings))

    require_member(membership, name)
    layout = await services.cluster.probe_layout(services.read_local)
    if all(member.name != name for member in layout.members):  # It was removed during the survey.
        return await get_removal.handler(services, request)
    removal = await _progress(services.read_local, membership, layout, name)
    verification = await read(partial(current_verification, layout, name))
    return replace(removal, blocked=removal.blocked or verification.problem)


@operation("DELETE", _PATH, Action.MANAGE, InvalidRequest, Conflict)
async def cancel_removal(services: Services, request: MemberRequest) -> Removal:
    """Cancel a removal that is not complete. The copies that have been made are kept."""
    await change_membership(services.read, services.metadata, partial(_with_leaving, request.member, False))
    return Removal(request.member)


async def _remove_by_force(services: Services, request: RemovalRequest) -> Removal:
    """Remove a lost member. Repeating this lists the images again."""
    name = request.member
    observed = await current_membership(services.read, services.metadata)
    membership = await declare_lost(services, observed, name)
    warnings = voter_warnings(membership)
    warnings += await revoke_access(services, name)

    layout = await services.cluster.probe_layout(services.read)
    counts = await BlobCounts().updated(services.read_local)
    safety = await assess(services.read_local, services.cluster, layout, counts)
    return Removal(name, removed=True, warnings=tuple(warnings), images=safety.images, truncated=safety.truncated)


async def declare_lost(services: Services, observed: Membership, name: str, *, replaced: bool = False) -> Membership:
    """Remove a member, revoke its certificates, and return the new membership. Call `revoke_access` next.

    `observed` is the membership on which the caller based its decision. A node that has joined since is never removed.
    With `replaced`, the next node that joins under the name takes over the member's role.

    Raises:
        Conflict: it is this member, another node has taken its name, or the cluster would lose its quorum.
        MemberUnknown: the cluster has never had such a member.
    """
    if name == services.config.node.name and services.config.is_member:
        raise Conflict(f"{name} cannot declare itself lost: send the request to another member")

    change = partial(_without_lost_member, observed, name, replaced=replaced)
    return await change_membership(services.read, services.metadata, change)


def _without_lost_member(
    observed: Membership, name: str, membership: Membership, *, replaced: bool = False
) -> Membership:
    if latest_member(membership, name).id != latest_member(observed, name).id:
        was_revoked = membership.revoked.get(name) != observed.revoked.get(name)
        if was_revoked:  # An earlier attempt has succeeded.
            return membership
        raise Conflict(
            f"another node has just joined as {name}, so it was not removed and no certificate was revoked: "
            "check `meridian status`"
        )

    # The takeover by an empty node removes a member as `replaced`, and revokes nothing.
    removed = membership.last_removed(name)
    if membership.get(name) is None and removed and not removed.replaced:
        if not replaced:
            return membership
        removals = [replace(other, replaced=True) if other == removed else other for other in membership.removed]
        membership = replace(membership, removed=tuple(removals))
    return membership.without(name, replaced=replaced, revoke_ms=clock.cluster_ms())


def latest_member(membership: Membership, name: str) -> Member:
    """Return the member with this name, or else the last one that had it. Raises MemberUnknown if there is neither."""
    if member := membership.get(name):
        return member
    if removed := membership.last_removed(name):
        return removed.member
    raise MemberUnknown([name])


async def revoke_access(services: Services, name: str) -> list[str]:
    """End a lost member's read lease, and return warnings for the operator. The leader replaces the keys."""
    await services.proposer.propose(RemoveLeaseHolder(name))

    return await services.read(token_warnings) + await services.read(partial(_record_warnings, name))


def token_warnings(txn: ReadTxn) -> list[str]:
    """Return a warning that names the reusable tokens, with which a removed node could join again."""
    ids = ", ".join(short_id(name) for name in reusable_tokens(txn))
    if not ids:
        return []
    return [f"a node with one of these reusable tokens can still join: {ids}. See `meridian cluster token revoke`"]


def _record_warnings(name: str, txn: ReadTxn) -> list[str]:
    """Return the warnings about the audit trail after the removal of a member."""
    membership = get_membership(txn)
    removed = membership.last_removed(name) if membership else None
    if removed is None or HANDOVERS.get(txn, removed.member.id):
        return _key_warnings(txn)
    gap = (
        f"the audit records and consumers of {name} stay on its disk. Its recent pulls are unknown, so "
        "keep_pulled_within counts every image as pulled now"
    )
    return [gap, *_key_warnings(txn)]


def _key_warnings(txn: ReadTxn) -> list[str]:
    if not AUDIT_KEYS.list(txn):
        return []
    return [
        "the key that signs the audit trail is replaced within two minutes; `meridian doctor` then names the new one"
    ]


async def remove_leaving_members(context: ControllerContext) -> None:
    """Complete the removal of each member that is marked as leaving, until cancelled."""
    changes = context.watch(MEMBERSHIP)
    leaving_since: dict[str, float] = {}
    while True:
        leaving = await context.read_local(_leaving_members)
        await forget_verifications(context)
        if not leaving:
            leaving_since.clear()
            leaving = await context.until(_leaving_members, MEMBERSHIP)
        started_at = clock.monotonic()
        leaving_since = {name: leaving_since.get(name, started_at) for name in leaving}
        pause_seconds = PROGRESS_SECONDS
        for name in leaving:
            waits_for_intents = started_at - leaving_since[name] < INTENTS_WAIT_SECONDS
            try:
                await finish_removal(context, name, waits_for_intents=waits_for_intents)
            except Conflict as error:
                log.warning("member_removal_delayed", extra={"member": name, "reason": str(error)})
                pause_seconds = BLOCKED_RETRY_SECONDS

        # The result also depends on which members are reachable, and each attempt scans all blobs.
        await changes.wait(pause_seconds + 2 * (clock.monotonic() - started_at))


def _leaving_members(txn: ReadTxn) -> list[str]:
    membership = get_membership(txn)
    if membership is None:
        return []
    return [member.name for member in membership.members if member.leaving]


async def finish_removal(context: ControllerContext, name: str, *, waits_for_intents: bool = True) -> None:
    """Remove a leaving member if no blob depends on it any more, and the copies that remain are intact.

    An upload is not acknowledged if its member is leaving when it has been recorded, so the scan misses none. With
    `waits_for_intents`, a member that is reachable first ends its write intents.

    Raises:
        Conflict: the removal is blocked.
    """
    await context.metadata.sync()
    membership = await context.read_local(get_membership)
    member = membership.get(name) if membership else None
    if membership is None or member is None or not member.leaving:
        return

    layout = await context.cluster.probe_layout(context.read_local)
    is_reachable = any(other.name == name and other.reachable for other in layout.members)
    intents = await context.read_local(partial(intents_of, member=name))
    if waits_for_intents and is_reachable and intents:
        return

    removal = await _progress(context.read_local, membership, layout, name)
    if removal.blocked:
        raise Conflict(removal.blocked)
    if removal.remaining_blobs or not await verify_remaining_copies(context, layout, name):
        return

    if is_reachable and await context.read_local(lambda txn: txn.cluster_version >= HANDOVER_VERSION):
        await hand_over(context, membership, member, {other.name for other in layout.members if other.reachable})

    def change(current: Membership) -> Membership:
        is_unchanged = current.members == membership.members  # Otherwise the scan is outdated.
        return current.without(name, revoke_ms=clock.cluster_ms()) if is_unchanged else current

    await change_membership(context.read_local, context.metadata, change)


def _with_leaving(name: str, leaving: bool, membership: Membership) -> Membership:
    member = require_member(membership, name)
    if leaving and all(voter.leaving or voter == member for voter in membership.full_voters):
        raise Conflict(f"cannot remove {name}: no other voter would stay. Promote a member, or cancel another removal")
    return membership if member.leaving == leaving else membership.with_member(replace(member, leaving=leaving))


async def _progress(read_local: LocalReader, membership: Membership, layout: Layout, name: str) -> Removal:
    layout = layout.with_leaving(name)
    verified_id = (await read_local(partial(current_verification, layout, name))).last_id
    given_up = store_given_up(layout, name)
    blobs = 0
    size_bytes = 0
    unverified = 0
    sample = list[int]()
    async for group in scan(read_local):
        if given_up in group.stores:
            unverified += sum(blob_id > verified_id for blob_id in group.ids)
        if layout.depends_on(name, group.stores):
            blobs += group.blobs
            size_bytes += group.size_bytes
            sample += group.ids[: MAX_DIGESTS - len(sample)]

    return Removal(
        name,
        leaving=require_member(membership, name).leaving,
        remaining_blobs=blobs,
        remaining_bytes=size_bytes,
        unverified_blobs=unverified,
        blocked=await read_local(lambda txn: removal_refusal(layout, name, membership, load_blobs(txn, sample))),
    )


CONTROLLER = Controller("member-removal", remove_leaving_members)
