"""The metrics of the `usage` feature, and the controller that reports them for the largest projects."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from functools import partial

from consensus.state.commands.usage import DAY_MS, UsageKind
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.features.lifecycle.usage import queries
from node.features.lifecycle.usage.queries import Days
from node.features.lifecycle.usage.reports import UsageReader
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import MEMBERSHIP
from node.telemetry.metric_types import Gauge

TOP_PROJECTS = 20
OTHER_PROJECTS = "(other)"  # No project can have this name.
INTERVAL_SECONDS = 5.0  # The shortest interval between two reports.

_LABELS = f"The leader reports the {TOP_PROJECTS} highest values, and the sum of the rest as {OTHER_PROJECTS}."
STORED_BYTES = Gauge("meridian_project_stored_bytes", f"Bytes of a project's blobs in all stores. {_LABELS}", "project")
MOVED_BYTES = Gauge(
    "meridian_project_moved_today_bytes", f"Bytes moved between regions for a project today (UTC). {_LABELS}", "project"
)
PULLS = Gauge("meridian_project_pulls_today", f"Pulls from a project today (UTC). {_LABELS}", "project")

METRICS = (STORED_BYTES, MOVED_BYTES, PULLS)


def largest(values: Mapping[str, int]) -> dict[str, int]:
    """Return the TOP_PROJECTS highest values, and the sum of any others under the name OTHER_PROJECTS."""
    series = dict(Counter(values).most_common(TOP_PROJECTS))
    if len(values) > len(series):
        series[OTHER_PROJECTS] = sum(values.values()) - sum(series.values())
    return series


def _read_values(txn: ReadTxn, today: int, members: set[str]) -> list[dict[str, int]]:
    """Return the values of each of METRICS by project. A store that was not measured today has yesterday's."""
    reader = UsageReader(txn, Days(today - 1, today), members)
    projects = queries.projects_with_usage(txn, reader.days)
    return [
        {project: sum(region.size_bytes for region in reader.stored(project)) for project in projects},
        queries.totals_by_project(txn, today, UsageKind.MOVED_BYTES),
        queries.totals_by_project(txn, today, UsageKind.PROJECT_PULLS),
    ]


async def report_usage(context: ControllerContext) -> None:
    """Keep the gauges up to date while this member is the leader."""
    reported = None
    try:
        async for _ in context.watch(queries.last_batch_index, MEMBERSHIP):
            members = {context.this_member.member, *context.cluster.others}
            today = clock.cluster_ms() // DAY_MS
            inputs = (today, members, await context.read_local(queries.usage_sources))
            if inputs != reported:
                values = await context.read_local(partial(_read_values, today=today, members=members))
                for gauge, by_project in zip(METRICS, values, strict=True):
                    gauge.replace_series(largest(by_project))
                reported = inputs
            await asyncio.sleep(INTERVAL_SECONDS)
    finally:
        for gauge in METRICS:
            gauge.replace_series({})  # The next leader reports them.


CONTROLLER = Controller("usage-metrics", report_usage)
