"""The last use of keys and personal access tokens in the whole cluster.

A listing asks every member for the times in its files (`node.auth.key_uses`). Each member also copies a key's time to
the log about once a day, so that the time outlasts the member. That copy is a resource of its own, because a change to
the account would make every gateway compile its access state again.
"""

from __future__ import annotations

import asyncio
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from consensus.model.globs import END
from consensus.model.history import DAY_SECONDS
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.auth.credentials import credentials_of
from node.auth.key_uses import KeyUses
from node.auth.kinds import ROBOT, USER
from node.auth.state import EXTERNAL_USER
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.management.controllers import Controller, ControllerContext
from node.metadata.background_reads import LocalReader
from node.schemas.base import Schema

CHECK_SECONDS = 600.0
LOG_INTERVAL_MS = 1000 * DAY_SECONDS
MAX_WRITES = 200  # For each member and check.


class _LoggedUse(msgspec.Struct):
    time_ms: int


KEY_USES = InternalKind("KeyUse", _LoggedUse, is_restored=True)  # By the id of the key.


class KeyUseQuery(Schema, frozen=True):
    """A request for the last use of some keys."""

    key_ids: tuple[Annotated[str, Meta(pattern=f"^[0-9a-f]{{24}}{END}")], ...]


class MemberKeyUses(Schema, frozen=True):
    """The Unix time in milliseconds at which one member last saw each key, by key id."""

    member: str
    region: str
    times_ms: dict[str, int]


class LastUses(NamedTuple):
    """The Unix time in milliseconds of each used key's last use, and the regions that have not reported theirs."""

    times_ms: dict[str, int]
    unknown_regions: tuple[str, ...]


@peer_call("key-uses", needs_store=False)
async def key_uses(context: MemberContext, query: KeyUseQuery) -> MemberKeyUses:
    """Return the times at which the keys were last used at the member."""
    member = context.this_member
    times_ms = await asyncio.to_thread(KeyUses(member.state_dir.parent).read, query.key_ids)
    return MemberKeyUses(member.member, member.region, times_ms)


async def find_last_uses(read: LocalReader, cluster: ClusterClient, key_ids: tuple[str, ...]) -> LastUses:
    """Combine the times in the log with those of all members that respond."""
    if not key_ids:
        return LastUses({}, ())

    logged = await read(lambda txn: {key_id: KEY_USES.get(txn, key_id) for key_id in key_ids})
    times_ms = {key_id: use.time_ms for key_id, use in logged.items() if use}
    unknown_regions = set()
    for reply in await cluster.call_all(key_uses, KeyUseQuery(key_ids)):
        if isinstance(reply, UnreachableMember):
            unknown_regions.add(reply.region or reply.member)
            continue
        for key_id, time_ms in reply.times_ms.items():
            times_ms[key_id] = max(time_ms, times_ms.get(key_id, 0))
    return LastUses(times_ms, tuple(sorted(unknown_regions)))


async def log_key_uses(context: ControllerContext) -> None:
    """Copy the member's times to the log, and delete the records of keys that no longer exist, until cancelled."""
    files = KeyUses(context.config.data)
    while context.config.auth.mode != "none":
        await asyncio.sleep(CHECK_SECONDS)
        used_ms = await asyncio.to_thread(files.read)  # Read these first, so that the state has all of their keys.
        key_ids, logged_ms = await context.this_member.read_local(_read_keys)

        await asyncio.to_thread(files.forget, used_ms.keys() - key_ids)
        writes = _due_writes(used_ms, logged_ms, key_ids, clock.cluster_ms())
        if writes:
            await context.propose_or_raise(WriteResources(writes))


def _read_keys(txn: ReadTxn) -> tuple[set[str], dict[str, int]]:
    """Return the ids of all credentials, and the logged times."""
    key_ids = set[str]()
    for kind in (ROBOT.name, USER.name, EXTERNAL_USER):
        for stored in list_resources(txn, kind):
            key_ids.update(credential.id for credential in credentials_of(msgspec.json.decode(stored.spec)))
    return key_ids, {key_id: use.time_ms for key_id, use in KEY_USES.list(txn).items()}


def _due_writes(
    used_ms: dict[str, int], logged_ms: dict[str, int], key_ids: set[str], now_ms: int
) -> tuple[ResourceWrite, ...]:
    """Return the next writes. The keys with the oldest record come first, and a time from a fast clock is replaced."""
    plausible_ms = {key_id: time_ms for key_id, time_ms in logged_ms.items() if not clock.is_future(time_ms, now_ms)}
    due = [
        key_id
        for key_id in used_ms.keys() & key_ids
        if used_ms[key_id] > plausible_ms.get(key_id, 0) + LOG_INTERVAL_MS
        and not clock.is_future(used_ms[key_id], now_ms)
    ]
    due.sort(key=lambda key_id: (plausible_ms.get(key_id, 0), used_ms[key_id]))

    writes = [KEY_USES.write(key_id, _LoggedUse(used_ms[key_id])) for key_id in due]
    writes += [KEY_USES.write(key_id, None) for key_id in sorted(logged_ms.keys() - key_ids)]
    return tuple(writes[:MAX_WRITES])


CONTROLLER = Controller("key-uses", log_key_uses, on_every_member=True, needs_store=False)
