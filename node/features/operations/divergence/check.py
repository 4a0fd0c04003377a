"""Checks of the whole state, which the leader starts every few hours and an operator can start at any time.

A check only makes the members search their states for damage and hash them. They act on the hashes in
`node.features.operations.divergence.compare`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from typing import Literal

from consensus.db.check import read_check
from consensus.state.commands.base import Index
from consensus.state.commands.cluster import CheckState
from consensus.system import clock
from node.access import Action
from node.cluster.client import UnreachableMember
from node.cluster.this_member import STANDALONE_REASON
from node.errors import Conflict
from node.features.operations.divergence.compare import HashesRequest, MemberHashes, hashes, majority_hash
from node.management.controllers import Controller, ControllerContext
from node.management.operation import operation
from node.management.services import Services
from node.metadata.outcomes import propose_or_raise
from node.schemas.api import ApiRequest
from node.schemas.base import Schema

INTERVAL_SECONDS = 6 * 3600.0
DUE_CHECK_SECONDS = 600.0

CheckStatus = Literal["ok", "differs", "undecided", "pending", "skipped", "halted", "damaged", "unreachable"]


class CheckIndex(ApiRequest, frozen=True):
    """The log index at which the members hash their states."""

    index: Index


class MemberCheck(Schema, frozen=True):
    """One member's part in a check.

    Attributes:
        status: "ok" if it agrees with a majority of the voters, "differs" if it disagrees and will halt, "undecided"
            if there is no majority, and "pending" until it has a hash. It is "skipped" if the member passed the index
            through a snapshot or has restarted since, and "damaged" until its corrupt database is repaired.
        reason: The kind of a halted member's alarm, or the reason why the member is unreachable.
    """

    member: str
    region: str
    status: CheckStatus
    hash: str = ""
    reason: str = ""


class CheckReport(Schema, frozen=True):
    """The progress or the result of a check.

    Attributes:
        index: The log index of the hashes. It is higher than the requested one if a later check has replaced it.
        result: "consistent" if all members have the same hash, "mismatch" if hashes differ or a member is halted or
            damaged, and otherwise "incomplete".
    """

    index: int
    result: Literal["consistent", "mismatch", "incomplete"]
    members: tuple[MemberCheck, ...]


@operation("POST", "/cluster/check", Action.MANAGE, Conflict)
async def start_check(services: Services, _: ApiRequest) -> CheckReport:
    """Make every member hash its whole state at one log index, and return the progress so far.

    A member whose hash differs from that of a majority of the voters halts.
    """
    if not services.config.is_member:
        raise Conflict(f"there is nothing to compare: {STANDALONE_REASON}")
    result = await propose_or_raise(services.proposer, CheckState())
    return await get_check.handler(services, CheckIndex(index=result.index))


@operation("GET", "/cluster/check", Action.INSPECT)
async def get_check(services: Services, request: CheckIndex) -> CheckReport:
    """Query every member for its hash in the check at a log index."""
    replies = await services.cluster.call_all(hashes, HashesRequest())
    membership = services.members.membership
    voters = [voter.name for voter in membership.voters] if membership else []
    return summarize(request.index, replies, voters)


def summarize(index: int, replies: Sequence[MemberHashes | UnreachableMember], voters: Collection[str]) -> CheckReport:
    """Compare the members' hashes at `index`, or at the index of a later check."""
    running = [reply for reply in replies if isinstance(reply, MemberHashes) and not reply.alarm]
    index = max([index, *(reply.state.index for reply in running)])
    hashed = [reply for reply in running if reply.state.index == index and reply.state.hash]
    by_member = {reply.member: reply.state.hash for reply in hashed}
    majority = majority_hash(by_member, voters)
    members = tuple(_member_check(reply, index, majority) for reply in replies)

    hashes_differ = len(set(by_member.values())) > 1
    if hashes_differ or any(member.status in ("halted", "damaged") for member in members):
        return CheckReport(index=index, result="mismatch", members=members)
    is_complete = all(member.status == "ok" for member in members)
    return CheckReport(index=index, result="consistent" if is_complete else "incomplete", members=members)


def _member_check(reply: MemberHashes | UnreachableMember, index: int, majority: str | None) -> MemberCheck:
    if isinstance(reply, UnreachableMember):
        return MemberCheck(member=reply.member, region=reply.region, status="unreachable", reason=reply.reason)

    state_hash = reply.state.hash if reply.state.index == index else ""
    status: CheckStatus
    if reply.alarm:
        status = "damaged" if reply.alarm == "damaged" else "halted"
    elif not state_hash:
        is_pending = reply.state.index == index or reply.applied < index
        status = "pending" if is_pending else "skipped"
    elif not majority:
        status = "undecided"
    else:
        status = "ok" if state_hash == majority else "differs"
    return MemberCheck(member=reply.member, region=reply.region, status=status, hash=state_hash, reason=reply.alarm)


async def check_periodically(context: ControllerContext) -> None:
    """Start a check whenever this member has not taken part in one for INTERVAL_SECONDS."""
    if context.config.is_member:
        async for _ in context.every(DUE_CHECK_SECONDS):
            latest = await asyncio.to_thread(read_check, context.config.data / "state")
            if abs(clock.cluster_ms() - latest.time_ms) > 1000 * INTERVAL_SECONDS:
                await context.propose_or_raise(CheckState())


CONTROLLER = Controller("state-check", check_periodically)
