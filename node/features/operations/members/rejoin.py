"""The controller with which a member whose disk went back in time rejoins by itself.

After the alarms `copied` and `rolled_back`, a member has only forgotten entries that the cluster has. After any other
alarm, it may have writes that the cluster lacks, so an operator decides. The supervisor carries out the rejoin.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Sequence
from pathlib import Path

from consensus.errors import HaltKind
from consensus.system import clock
from node.features.operations.members.moves import LocateRequest, Location, ask_for_location
from node.management.controllers import Controller, ControllerContext
from node.runtime.alarm import read_alarm
from node.runtime.data_swap import PREVIOUS_DIRECTORY

WATCH_SECONDS = 3.0
# How long the others must have had a quorum, without any response from this member's recorded address.
SILENCE_SECONDS: dict[HaltKind, float] = {"copied": 600.0, "rolled_back": WATCH_SECONDS}
MIN_INTERVAL_MS = 86_400_000  # A member that halts again sooner has a fault that another rejoin would not cure.

log = logging.getLogger(__name__)


def obstacle(replies: Sequence[Location]) -> str:
    """Return the reason why a halted member cannot rejoin at present, given the other members' replies, or ""."""
    if any(reply.is_at_old_address for reply in replies):
        return "another node is running as this member"
    if not any(reply.reaches_quorum for reply in replies):
        return "the other members have no quorum without it, or cannot be reached"
    return ""


def has_rejoined_recently(data_dir: Path) -> bool:
    """Return whether the member has set a log aside after an alarm that is less than a day old. This blocks."""
    alarms = [read_alarm(directory) for directory in (data_dir / PREVIOUS_DIRECTORY).glob("*")]
    return any(alarm and abs(clock.wall_ms() - alarm.time_ms) < MIN_INTERVAL_MS for alarm in alarms)


async def rejoin_after_rollback(context: ControllerContext) -> None:
    """Wait for an alarm. If a rejoin cures it, have the supervisor rejoin as soon as that is safe."""
    config = context.config
    if not config.is_member:
        return

    alarm = None
    while alarm is None or alarm.kind not in SILENCE_SECONDS:
        await asyncio.sleep(WATCH_SECONDS)
        alarm = await asyncio.to_thread(read_alarm, config.data)

    if await asyncio.to_thread(has_rejoined_recently, config.data):
        reason = "it has already rejoined within a day, so find the cause and run `meridian admin rejoin`"
        log.error("rejoin_delayed", extra={"reason": reason})
        return

    await wait_until_safe(context, SILENCE_SECONDS[alarm.kind])

    # The CLI also loads this module on Windows, which lacks the signal.
    from node.runtime.signals import REJOIN_SIGNAL

    os.kill(os.getppid(), REJOIN_SIGNAL)


async def wait_until_safe(context: ControllerContext, silence_seconds: float) -> None:
    """Return once there has been no `obstacle` for `silence_seconds`."""
    request = LocateRequest(context.config.node.name)
    safe_since = None
    reported = ""
    while True:
        reason = obstacle(await ask_for_location(context.cluster, request))
        if reason:
            safe_since = None
        elif safe_since is None:
            safe_since = clock.monotonic()
        elif clock.monotonic() - safe_since >= silence_seconds:
            return

        if reason and reason != reported:
            log.warning("rejoin_delayed", extra={"reason": reason})
        reported = reason
        await asyncio.sleep(WATCH_SECONDS)


CONTROLLER = Controller("rejoin", rejoin_after_rollback, on_every_member=True, needs_store=False)
