"""The controller that decides which mirrors its member runs, and reports their state.

The leader runs the mirrors that name no region. Any other mirror runs on the first member of its region, by name, that
is reachable and has a quorum. Two members may run a mirror for a short time, which only repeats work.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from datetime import datetime

from consensus.state.cluster import get_membership
from consensus.state.resources import StoredResource
from consensus.system import clock
from consensus.system.tasks import task_group
from node.features.registries.mirrors.kinds import MIRROR, Mirror
from node.features.registries.mirrors.metrics import MIRROR_BACKLOG, MIRROR_FAILED, MIRROR_FAILING, MIRROR_SKIPPED
from node.features.registries.mirrors.sender import MirrorSender
from node.features.registries.mirrors.status import (
    MirrorReport,
    MirrorStatus,
    mirror_report,
    read_mirrors,
    write_report,
)
from node.features.security.scanning.settings import SETTINGS_KINDS
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import LEADERSHIP, MEMBERSHIP
from node.schemas.base import NoArguments

REPORT_SECONDS = 0.5  # The interval at which the report is written, and those of other members are read.


async def run_mirrors(context: ControllerContext) -> None:
    """Run this member's mirrors until cancelled.

    A change to a mirror, a residency rule or the settings of admission cancels its copies and starts it again.
    """
    senders: dict[tuple[StoredResource, int], tuple[MirrorSender, asyncio.Task[None]]] = {}
    changes = context.watch(MIRROR, MEMBERSHIP, LEADERSHIP, *SETTINGS_KINDS)
    try:
        async with task_group() as group:
            while True:
                mirrors = await context.read(read_mirrors)
                settings = await context.read(lambda txn: txn.kind_mod_index(*SETTINGS_KINDS))
                wanted = {(stored, settings): spec for stored, spec in await _own_mirrors(context, mirrors)}

                for key in senders.keys() - wanted.keys():
                    senders.pop(key)[1].cancel()
                for key in wanted.keys() - senders.keys():
                    sender = MirrorSender(context, key[0], wanted[key])
                    senders[key] = sender, group.create_task(sender.run())

                statuses = [sender.status() for sender, _ in senders.values()]
                _publish_metrics(statuses)
                with suppress(OSError):  # A full disk must not stop the mirrors.
                    await asyncio.to_thread(write_report, context.cluster.this_member, statuses)
                await changes.wait(REPORT_SECONDS if mirrors else math.inf)
    finally:
        _publish_metrics([])


async def _own_mirrors(
    context: ControllerContext, mirrors: list[tuple[StoredResource, Mirror]]
) -> list[tuple[StoredResource, Mirror]]:
    if not (mirrors and context.state_watch.leadership.caught_up):
        return []

    node = context.config.node
    membership = await context.read(get_membership)
    regions = {each.name: each.region for each in membership.members} if membership else {}
    is_local = any(spec.region == node.region for _, spec in mirrors)
    earlier = [name for name, region in regions.items() if is_local and region == node.region and name < node.name]
    replies = await context.cluster.call_each(earlier, mirror_report, NoArguments())
    taken = {each.name for reply in replies if isinstance(reply, MirrorReport) for each in reply.mirrors}

    def is_own(name: str, region: str) -> bool:
        if region and region in regions.values():
            return region == node.region and name not in taken
        return context.leading_term is not None  # The leader also reports an unknown region.

    return [(stored, spec) for stored, spec in mirrors if not spec.paused and is_own(stored.name, spec.region)]


def _publish_metrics(statuses: list[MirrorStatus]) -> None:
    since = {e.name: datetime.fromisoformat(e.failing_since).timestamp() if e.failing_since else 0 for e in statuses}
    MIRROR_FAILING.replace_series(
        {name: clock.age_ms(1000 * time) / 1000 if time else 0 for name, time in since.items()}
    )
    MIRROR_BACKLOG.replace_series({each.name: each.backlog for each in statuses})
    MIRROR_FAILED.replace_series({each.name: each.failed for each in statuses})
    MIRROR_SKIPPED.replace_series({each.name: each.skipped for each in statuses})


CONTROLLER = Controller("mirrors", run_mirrors, on_every_member=True)
