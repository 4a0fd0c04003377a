"""The comparison of hashes that every member runs against the voters (see `consensus.db.hash`).

Each member judges only itself, so a faulty member cannot stop another one. It halts if a majority of all voters agree
on a hash that differs from its own at the same index. The comparison adds nothing to the log.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Annotated, NamedTuple

from msgspec import Meta

from consensus.db.check import DAMAGED_PREFIX, StateCheck, read_check
from consensus.db.damage import read_damage
from consensus.db.hash import LOG_HASH_STRIDE, LOG_HASHES_KEPT, log_hash_at
from consensus.errors import HaltKind
from consensus.state.commands.base import Index
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import ReadTxn
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import ClusterClient
from node.cluster.this_member import ThisMember
from node.features.operations.divergence.metrics import HASHES_DISAGREE
from node.management.controllers import Controller, ControllerContext
from node.runtime.alarm import raise_alarm, read_alarm
from node.schemas.base import Schema

INTERVAL_SECONDS = 5.0

log = logging.getLogger(__name__)


class HashesRequest(Schema, frozen=True):
    """A request for a member's latest state hash, and for its running hash at the given log indexes."""

    indexes: Annotated[tuple[Index, ...], Meta(max_length=64)] = ()


class MemberHashes(Schema, frozen=True):
    """A member's hashes. `log` omits the indexes that it has no hash for. `alarm` is set if it is halted or damaged."""

    member: str
    region: str
    cluster_id: str
    applied: int
    log: dict[int, str]
    state: StateCheck
    alarm: str = ""


class Mismatch(NamedTuple):
    """A difference between this member and a voter. It `is_decided` if a majority of the voters is against it."""

    kind: HaltKind
    reason: str
    is_decided: bool


class _Comparison(NamedTuple):
    """The members' hashes of one subject. The hash of a member that is still computing it is empty."""

    kind: HaltKind
    subject: str
    by_member: dict[str, str]


@peer_call("hashes")
async def hashes(context: MemberContext, request: HashesRequest) -> MemberHashes:
    """Return the member's hashes."""

    def query(txn: ReadTxn) -> MemberHashes:
        membership = get_membership(txn)
        state_dir = context.this_member.state_dir
        state_check = read_check(state_dir)  # A check reports any damage before it stores its result.
        alarm_kind = "damaged" if read_damage(state_dir) else ""
        if alarm := read_alarm(state_dir.parent):
            alarm_kind = alarm.kind
        if state_check.hash.startswith(DAMAGED_PREFIX) and not alarm_kind:
            state_check = StateCheck()  # The damage is gone, so this hash must not halt the member.

        log_hashes = {index: txn.inspect(partial(log_hash_at, index=index)) for index in request.indexes}
        return MemberHashes(
            member=context.this_member.member,
            region=context.this_member.region,
            cluster_id=membership.cluster_id if membership else "",
            applied=txn.applied,
            log={index: value for index, value in log_hashes.items() if value},
            state=state_check,
            alarm=alarm_kind,
        )

    return await context.this_member.read_local(query)


def indexes_to_compare(applied: int) -> tuple[int, ...]:
    """Return the applied index, and indexes in `log_hashes` at doubling distances for the voters that are behind."""
    newest = applied - applied % LOG_HASH_STRIDE
    older = (newest - LOG_HASH_STRIDE * (2**power - 1) for power in range(LOG_HASHES_KEPT.bit_length()))
    return (applied, *(index for index in older if index > 0))


def majority_hash(by_member: Mapping[str, str], voters: Collection[str]) -> str | None:
    """Return the hash that more than half of all voters have, or None."""
    counts = Counter(value for member, value in by_member.items() if value and member in voters)
    return next((value for value, count in counts.items() if 2 * count > len(voters)), None)


def find_mismatch(own: MemberHashes, others: Sequence[MemberHashes], voters: Collection[str]) -> Mismatch | None:
    """Compare this member with the other voters. Return None if none differs, or if the majority agrees with it."""
    comparable = [other for other in others if other.cluster_id == own.cluster_id and not other.alarm]
    undecided = None
    for kind, subject, by_member in _comparisons(own, comparable):
        own_hash = by_member[own.member]
        majority = majority_hash(by_member, voters)
        differing = sorted(name for name, value in by_member.items() if value and value != own_hash)
        if not differing or majority == own_hash:
            continue

        reason = f"this member's {subject} differs from that of {', '.join(differing)}"
        if majority:
            return Mismatch(kind, f"{reason}, and a majority of the voters agree with each other", is_decided=True)
        if all(by_member.values()):  # Otherwise a voter that is still hashing may decide.
            undecided = Mismatch(kind, f"{reason}, and no majority of the voters agrees", is_decided=False)
    return undecided


def _comparisons(own: MemberHashes, others: Sequence[MemberHashes]) -> Iterator[_Comparison]:
    """Yield a comparison for each hash that this member has."""
    replies = [own, *others]
    for index in own.log:
        log_hashes = {reply.member: reply.log[index] for reply in replies if index in reply.log}
        yield _Comparison("diverged", f"log up to entry {index}", log_hashes)

    if own.state.hash:
        state_hashes = {reply.member: reply.state.hash for reply in replies if reply.state.index == own.state.index}
        yield _Comparison("state_mismatch", f"state at entry {own.state.index}", state_hashes)


async def compare_once(this_member: ThisMember, cluster: ClusterClient) -> Mismatch | None:
    """Query the other voters for their hashes, and compare them with this member's.

    Raises:
        StateRejected, sqlite.Error: the state cannot be read.
    """
    applied, membership = await this_member.read_local(lambda txn: (txn.applied, get_membership(txn)))
    own = await hashes.handler(cluster, HashesRequest(indexes=indexes_to_compare(applied)))
    if membership is None or own.alarm or not (own.log or own.state.hash):
        return None

    voters = [voter.name for voter in membership.voters]
    request = HashesRequest(indexes=tuple(own.log))
    replies = await asyncio.gather(
        *(cluster.call(name, hashes, request) for name in voters if name != this_member.member)
    )
    return find_mismatch(own, [reply for reply in replies if isinstance(reply, MemberHashes)], voters)


async def compare_periodically(context: ControllerContext) -> None:
    """Compare hashes until cancelled, and raise the alarm if this member is outside the majority."""
    this_member = context.this_member
    previous = None
    while True:
        await asyncio.sleep(INTERVAL_SECONDS)
        mismatch = await compare_once(this_member, context.cluster)
        HASHES_DISAGREE.set(mismatch is not None and not mismatch.is_decided)
        if mismatch and mismatch.is_decided:
            await asyncio.to_thread(raise_alarm, this_member.state_dir.parent, mismatch.kind, mismatch.reason)
        elif mismatch and mismatch != previous:
            log.error("hashes_disagree", extra={"kind": mismatch.kind, "reason": mismatch.reason})
        previous = mismatch


CONTROLLER = Controller(
    "hash-comparison", compare_periodically, on_every_member=True, needs_store=False, members_only=True
)
