"""The `state` health check, which shows damage to the database and recent repairs."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from consensus.db.damage import Damage, read_damage
from consensus.log.segments import segment_name
from node.config.schema import Config
from node.health.checks import PASSED, Outcome
from node.runtime.damaged_copies import DAMAGED_DIRECTORY, recent_copies

_PUSH_AGAIN = "Push that manifest again, which restores its bytes."
_MEMBER_CURE = (
    "The member repairs itself from a snapshot if a majority of the voters is healthy, and otherwise logs the reason "
    "as state_repair_delayed. Check its disk and memory."
)


def describe_damage(config: Config, damage: Damage) -> Outcome:
    """Return the cause and the cure of damage to a node's database."""
    cause = f"the state database is damaged: {damage.reason}"
    if damage.is_contained:
        if config.is_member:
            return Outcome("degraded", cause, f"{_MEMBER_CURE} If the repair is delayed: {_PUSH_AGAIN}")
        return Outcome("degraded", cause, f"{_PUSH_AGAIN} Check the disk and the memory.")
    if config.is_member:
        return Outcome("failed", cause, _MEMBER_CURE)

    if (config.data / "wal" / segment_name(1)).exists():
        remedy = f"move {config.data / 'state'} away, and start the node, which rebuilds the state from its log"
    else:
        remedy = "and restore a backup with `meridian backup restore`"
    return Outcome("failed", cause, f"Check the disk. Then stop the node, {remedy}.")


def state_outcome(config: Config) -> Outcome:
    """Return the result of the check. This reads only the reports of damage, and not the database."""
    if damage := read_damage(config.data / "state"):
        return describe_damage(config, damage)

    with suppress(OSError):
        if copies := recent_copies(config.data):
            cause = f"the state database was damaged and has been repaired; the damaged copy is in {copies[0]}"
            cure = f"Check the disk and the memory. Then delete {config.data / DAMAGED_DIRECTORY} to end this warning."
            return Outcome("warning", cause, cure)
    return PASSED


async def probe_state(config: Config) -> Outcome:
    """Run `state_outcome` in a thread, for `node.health.probing.keep_probing`."""
    return await asyncio.to_thread(state_outcome, config)
