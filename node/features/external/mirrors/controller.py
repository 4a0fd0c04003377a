"""The controller that decides which mirrors its member runs, and reports their state.

The leader runs the mirrors that name no region. Any other mirror runs on the first member of its region, by name, that
is reachable and has a quorum. Two members may run a mirror for a short time, which only repeats work.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import NamedTuple

from consensus.model.projects import NO_PROJECT
from consensus.model.resource_index import StoredResource
from consensus.state.read.cluster import get_membership
from consensus.state.read.resources import changed_projects, mod_index_for
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.system.tasks import task_group
from node.features.external.mirrors.kinds import MIRROR, Mirror
from node.features.external.mirrors.metrics import MIRROR_FAILING
from node.features.external.mirrors.sender import MirrorSender
from node.features.external.mirrors.status import (
    MirrorStatus,
    mirror_report,
    read_mirrors,
    reported_statuses,
    write_report,
)
from node.features.security.scanning.settings import SETTINGS_KINDS
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import LEADERSHIP, MEMBERSHIP
from node.schemas.base import NoArguments

REPORT_SECONDS = 0.5  # The interval at which the report is written, and those of other members are read.


class _SenderKey(NamedTuple):
    """The values whose change restarts a sender."""

    mirror: StoredResource
    settings_index: int


class _RunningSender(NamedTuple):
    sender: MirrorSender
    task: asyncio.Task[None]


async def run_mirrors(context: ControllerContext) -> None:
    """Run this member's mirrors until cancelled.

    A change to a mirror, a residency rule or the settings of admission cancels its copies and starts it again. A
    change in one project only makes the mirrors check that project's skipped and running images again.
    """
    senders: dict[_SenderKey, _RunningSender] = {}
    seen_index = 0
    changes = context.watch(MIRROR, MEMBERSHIP, LEADERSHIP, *SETTINGS_KINDS)
    try:
        async with task_group() as group:
            while True:
                mirrors = await context.read_local(read_mirrors)
                settings_index, projects, seen_index = await context.read_local(partial(_settings_changes, seen_index))
                own_mirrors = await _own_mirrors(context, mirrors)
                wanted = {_SenderKey(stored, settings_index): spec for stored, spec in own_mirrors}

                for key in senders.keys() - wanted.keys():
                    senders.pop(key).task.cancel()
                for running in senders.values():
                    running.sender.check_again(projects)
                for key in wanted.keys() - senders.keys():
                    sender = MirrorSender(context, key.mirror, wanted[key])
                    senders[key] = _RunningSender(sender, group.create_task(sender.run()))

                statuses = [running.sender.status() for running in senders.values()]
                _publish_metrics(statuses)
                with suppress(OSError):  # A full disk must not stop the mirrors.
                    await asyncio.to_thread(write_report, context.this_member, statuses)
                await changes.wait(REPORT_SECONDS if mirrors else math.inf)
    finally:
        _publish_metrics([])


def _settings_changes(after: int, txn: ReadTxn) -> tuple[int, set[str], int]:
    """Return the mod index of the cluster-wide settings, the projects changed after an index, and the index read."""
    return mod_index_for(txn, SETTINGS_KINDS, NO_PROJECT), changed_projects(txn, SETTINGS_KINDS, after), txn.applied


async def _own_mirrors(
    context: ControllerContext, mirrors: list[tuple[StoredResource, Mirror]]
) -> list[tuple[StoredResource, Mirror]]:
    if not (mirrors and context.state_watch.leadership.caught_up):
        return []

    node = context.config.node
    membership = await context.read_local(get_membership)
    members = membership.members if membership else ()
    if any(member.name == node.name and not member.is_full_region for member in members):
        return []
    regions = {member.name: member.region for member in members if member.is_full_region}

    earlier = []
    if any(spec.region == node.region for _, spec in mirrors):
        earlier = [name for name, region in regions.items() if region == node.region and name < node.name]
    replies = await context.cluster.call_each(earlier, mirror_report, NoArguments())
    taken = {status.name for status in reported_statuses(replies)}

    def is_own(name: str, region: str) -> bool:
        if region and region in regions.values():
            return region == node.region and name not in taken
        return context.leading_term is not None  # The leader also reports an unknown region.

    return [(stored, spec) for stored, spec in mirrors if not spec.paused and is_own(stored.name, spec.region)]


def _failing_seconds(status: MirrorStatus) -> float:
    if not status.failing_since:
        return 0
    since_ms = 1000 * datetime.fromisoformat(status.failing_since).timestamp()
    return clock.age_ms(since_ms) / 1000


def _publish_metrics(statuses: list[MirrorStatus]) -> None:
    MIRROR_FAILING.replace_series({status.name: _failing_seconds(status) for status in statuses})


CONTROLLER = Controller("mirrors", run_mirrors, on_every_member=True, writes_elsewhere=True)
