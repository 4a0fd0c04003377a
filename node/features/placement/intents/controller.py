"""The controller that looks after its member's write intents. `node.registry.intents` describes the protocol.

A gateway commits its own pending records. This controller repeats those that stay, because the gateway may have
crashed. It also ends the intents that are no longer used.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import NamedTuple

from consensus.state.read.intents import newest_intent_index
from consensus.system import clock
from node.management.controllers import Controller, ControllerContext
from node.registry.intents.holder import IntentHolder

IDLE_SECONDS = 30.0  # An intent ends when it has not been used for this long.
ROUND_SECONDS = 2.0  # The pause between rounds while the member has intents.
BUSY_ROUND_SECONDS = 10.0  # Manifests come later on a busy node, and save an entry by carrying the records.
MAX_COMMITS = 64  # At a time.


class _Use(NamedTuple):
    """The version of an intent's directory, and the monotonic time at which it was first seen."""

    version: int
    seen_at: float


class IntentController:
    """The rounds of the controller. The first one commits every pending record."""

    def __init__(self, holder: IntentHolder) -> None:
        self._holder = holder
        self._uses: dict[str, _Use] = {}
        self._known_records: set[str] | None = None

    async def run_round(self) -> bool:
        """Commit the records that the last round saw too, and end idle intents. Return whether there were any."""
        holder = self._holder
        # The state is read first, because an intent's directory is created before the intent is proposed.
        open_intents = await holder.read_local(partial(holder.own_intents, repository=None))
        versions = await asyncio.to_thread(holder.records.intents)
        await self._commit_old_records(list(versions))

        now = clock.monotonic()
        uses = {}
        for intent, version in versions.items():
            last = self._uses.get(intent)
            uses[intent] = last if last and last.version == version else _Use(version, now)
        self._uses = uses

        is_stepping_down = await holder.read_local(holder.is_stepping_down)
        idle = [intent for intent, use in uses.items() if is_stepping_down or now - use.seen_at >= IDLE_SECONDS]
        closed = [intent for intent in open_intents if intent not in versions]
        if idle or closed:
            await holder.end([*idle, *closed])
        return bool(open_intents or versions)

    async def _commit_old_records(self, intents: list[str]) -> None:
        records = await self._holder.find(intents)
        old = [record for record in records if self._known_records is None or record.path in self._known_records]
        self._known_records = {record.path for record in records}
        for start in range(0, len(old), MAX_COMMITS):
            await self._holder.commit(old[start : start + MAX_COMMITS])


async def keep_intents(context: ControllerContext) -> None:
    """Run rounds until cancelled."""
    intents_controller = IntentController(context.intents.holder)
    new_intents = context.watch(partial(newest_intent_index, member=context.config.node.name))
    while True:
        if await intents_controller.run_round():
            await asyncio.sleep(BUSY_ROUND_SECONDS if context.state_watch.is_busy() else ROUND_SECONDS)
        else:
            await new_intents.wait()


CONTROLLER = Controller("write-intents", keep_intents, on_every_member=True)
