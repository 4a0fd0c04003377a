"""The conditions for removing a leaving member: a quorum, and an intact copy elsewhere of each of its blobs.

Reading a large store takes hours, so the progress of the verification is in the log.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial

import msgspec
from msgspec.structs import replace

from consensus.model.members import Membership
from consensus.state.commands.resources import WriteResources
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.cluster import calls
from node.cluster.keeping import BATCH_SIZE, verification_batches, verify_copies
from node.cluster.members import is_leaving
from node.features.placement.copies.queries import blobs_in_store, load_blobs
from node.management.controllers import ControllerContext
from node.schemas.replication import BlobPresence, DigestsRequest
from replication.placement.planner import Blob, Layout, plan_copies

SAVE_SECONDS = 2.0
TURN_SECONDS = 30.0  # The verification then pauses, so that the members are probed again.


class Verification(msgspec.Struct, frozen=True):
    """The progress of verifying the copies that remain after a removal.

    Attributes:
        stores: The stores that remain. If one of them goes, the verification starts again.
        last_id: The row id up to which the blobs are done.
        problem: The reason why the next blob cannot be repaired at present, or "".
    """

    stores: frozenset[str]
    last_id: int = 0
    problem: str = ""


VERIFICATIONS = InternalKind("RemovalVerification", Verification)  # By the name of the leaving member.


def removal_refusal(layout: Layout, name: str, membership: Membership, blobs: Iterable[Blob]) -> str:
    """Return why a leaving member cannot be removed, or "" if it can. `blobs` are those that depend on it."""
    (member,) = (other for other in layout.members if other.name == name)
    voters = {voter.name for voter in membership.voters}
    remaining = [other for other in layout.members if other.name in voters and other != member]
    if not remaining:
        return "it is the only voter. Promote another member first"
    if sum(voter.reachable for voter in remaining) < membership.needed_voters(len(remaining)):
        names = ", ".join(voter.name for voter in remaining if not voter.reachable)
        return f"the other voters would have no quorum without {names}, which cannot be reached"

    advice = "Start it, or run `meridian doctor`. If it is gone, see docs/how-to/recover-a-cluster.md"
    if not member.store:
        return f"it is unreachable, and its blobs are unknown. {advice}"
    for blob in blobs:
        reference = f"{blob.repositories[0]}@{blob.digest}"
        if not layout.is_readable(blob.stores):
            return f"it is unreachable, and no other member can supply {reference}. {advice}"
        if layout.depends_on(name, blob.stores) and not plan_copies(layout, blob.stores, blob.repositories).targets:
            return (
                f"it has the last reachable copy of {reference}, and no other reachable voter or learner may store it. "
                "Add one in a region that the residency rules allow, or change the rules"
            )
    return ""


def store_given_up(layout: Layout, name: str) -> str:
    """Return the store that the cluster loses with a member, or "" if a member that stays shares it."""
    member = layout.member(name)
    return member.store if member and member.store not in _remaining_stores(layout, name) else ""


def current_verification(layout: Layout, name: str, txn: ReadTxn) -> Verification:
    """Return the progress of a member's removal."""
    stores = _remaining_stores(layout, name)
    saved = VERIFICATIONS.get(txn, name)
    return replace(saved, stores=stores) if saved and saved.stores <= stores else Verification(stores)


async def verify_remaining_copies(context: ControllerContext, layout: Layout, name: str) -> bool:
    """Continue to verify the other copies of a leaving member's blobs, and return whether that is complete.

    A store that finds its copy corrupt fetches it again, if need be from the leaving member, and the next call goes on.
    """
    store = store_given_up(layout, name)
    if not store:
        return True

    saved = progress = await context.read_local(partial(current_verification, layout, name))
    started_at = saved_at = clock.monotonic()
    is_waiting = False
    while not is_waiting and clock.monotonic() - started_at < TURN_SECONDS:
        ids = await context.read_local(
            partial(blobs_in_store, store=store, after_id=progress.last_id, limit=BATCH_SIZE)
        )
        if not ids:
            return True

        blobs = sorted(await context.read_local(partial(load_blobs, ids=ids)))
        batch = next(verification_batches(blobs), [])
        if unsafe := await _without_intact_copy(context, layout, name, batch):
            progress = replace(
                progress, last_id=unsafe[0].id - 1, problem=await _problem(context, layout, name, unsafe[0])
            )
        else:
            progress = replace(progress, last_id=ids[-1] if batch == blobs else batch[-1].id, problem="")

        is_waiting = bool(unsafe)
        if progress != saved and (is_waiting or clock.monotonic() - saved_at > SAVE_SECONDS):
            await _save(context, name, progress)
            saved = progress
            saved_at = clock.monotonic()
    if progress != saved:
        await _save(context, name, progress)
    return False


async def forget_verifications(context: ControllerContext) -> None:
    """Delete the progress of the removals that are complete or cancelled."""

    def ended(txn: ReadTxn) -> list[str]:
        return [stored.name for stored in list_resources(txn, VERIFICATIONS.name) if not is_leaving(txn, stored.name)]

    for name in await context.read_local(ended):
        await _save(context, name, None)


def _remaining_stores(layout: Layout, name: str) -> frozenset[str]:
    others = (member for member in layout.members if member.name != name)
    return frozenset(member.store for member in others if member.is_full_region and not member.leaving)


async def _without_intact_copy(
    context: ControllerContext, layout: Layout, name: str, blobs: Sequence[Blob]
) -> list[Blob]:
    """Return the blobs that have no intact copy elsewhere, except those that the member has lost too."""
    remaining = _remaining_stores(layout, name)
    intact = await verify_copies(context.cluster, layout, {blob: sorted(blob.stores & remaining) for blob in blobs})
    unsafe = [blob for blob in blobs if not intact[blob]]
    if not unsafe:
        return []

    request = DigestsRequest(digests=tuple(str(blob.digest) for blob in unsafe), include_report=False)
    (own,) = await context.cluster.call_each([name], calls.blob_presence, request)
    return [blob for blob in unsafe if not isinstance(own, BlobPresence) or str(blob.digest) in own.present]


async def _problem(context: ControllerContext, layout: Layout, name: str, blob: Blob) -> str:
    """Return why a blob cannot be repaired, or "" if its repair may be under way."""
    subject = f"no other member has an intact copy of {blob.repositories[0]}@{blob.digest}"
    member = layout.member(name)
    if member is None or not member.reachable:
        return f"{subject}, and it is unreachable. Start it, or remove it with --force"

    for reply in await context.cluster.presence([blob.digest]):
        for failure in reply.presence.failures if reply.presence else ():
            return f"{subject}, and {reply.member} cannot fetch it: {failure.reason}"
    return ""


async def _save(context: ControllerContext, name: str, progress: Verification | None) -> None:
    await context.propose_or_raise(WriteResources((VERIFICATIONS.write(name, progress),)))
