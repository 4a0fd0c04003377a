"""The controller that reports the usage and the limits of quotas as metrics."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Iterator, Sequence
from operator import attrgetter

from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node import pace
from node.features.lifecycle.rules import metrics, queries
from node.features.lifecycle.rules.api import QuotaStatus, quota_statuses
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import ANY_WRITE

INTERVAL_SECONDS = 5.0  # The shortest interval between two reports.
MAX_INTERVAL_SECONDS = 300.0
MAX_REPORTED_PROJECTS = 100  # Writers can create any number of them.
MAX_REPORTED_CREATORS = 10

# The gauges of each usage and of its limit, and the fields of a QuotaStatus that they show.
_MEASURES = (
    (metrics.QUOTA_USED_BYTES, metrics.QUOTA_LIMIT_BYTES, attrgetter("size_bytes", "max_bytes")),
    (metrics.QUOTA_USED_TAGS, metrics.QUOTA_LIMIT_TAGS, attrgetter("tags", "max_tags")),
    (
        metrics.QUOTA_USED_REPOSITORIES,
        metrics.QUOTA_LIMIT_REPOSITORIES,
        attrgetter("used_repositories", "max_repositories"),
    ),
    (
        metrics.QUOTA_USED_METADATA_BYTES,
        metrics.QUOTA_LIMIT_METADATA_BYTES,
        attrgetter("metadata_bytes", "max_metadata_bytes"),
    ),
    (
        metrics.QUOTA_USED_DELETED_BYTES,
        metrics.QUOTA_LIMIT_DELETED_BYTES,
        attrgetter("deleted_bytes", "max_deleted_bytes"),
    ),
)


async def report_quotas(context: ControllerContext) -> None:
    """Keep the gauges up to date while this member is the leader."""
    try:
        async for _ in context.watch(ANY_WRITE):
            statuses, cpu_seconds = await context.read_local(_measure_statuses)
            _report(statuses)
            pause_seconds = pace.QUOTA_REPORT.pause_after(cpu_seconds)
            await asyncio.sleep(max(INTERVAL_SECONDS, min(pause_seconds, MAX_INTERVAL_SECONDS)))
    finally:
        _report(())  # The next leader reports the quotas.


def _measure_statuses(txn: ReadTxn) -> tuple[list[QuotaStatus], float]:
    """Return the statuses, and the CPU seconds that they took. Waiting for a busy machine must not lengthen a pause."""
    started_seconds = clock.thread_cpu_seconds()
    statuses = _statuses_to_report(txn)
    return statuses, clock.thread_cpu_seconds() - started_seconds


def _statuses_to_report(txn: ReadTxn) -> list[QuotaStatus]:
    """Return the status of every Quota, and of the other projects and their creators that are closest to a limit."""
    with_quota = txn.project_limits().quotas
    projects = quota_statuses(txn, [name for name in queries.counted_projects(txn) if name not in with_quota])
    fullest_projects = heapq.nlargest(MAX_REPORTED_PROJECTS, projects, key=_fullness)
    fullest_creators = heapq.nlargest(MAX_REPORTED_CREATORS, _creator_statuses(txn), key=_fullness)
    return [*quota_statuses(txn, with_quota), *fullest_projects, *fullest_creators]


def _creator_statuses(txn: ReadTxn) -> Iterator[QuotaStatus]:
    """Yield the metadata of the projects that each account has started by pushing.

    Metrics need no authentication, so a status is named after the account's largest project.
    """
    limit_bytes = txn.project_limits().of_creator().max_metadata_bytes
    for project, metadata_bytes in queries.creator_usage(txn):
        yield QuotaStatus(
            name=f"creator of {project}",
            is_default=True,
            size_bytes=0,
            max_bytes=None,
            tags=0,
            max_tags=None,
            logical_bytes=0,
            saved_bytes=0,
            metadata_bytes=metadata_bytes,
            max_metadata_bytes=limit_bytes,
        )


def _fullness(quota: QuotaStatus) -> float:
    amounts = (usage_and_limit(quota) for _, _, usage_and_limit in _MEASURES)
    return max((used / limit for used, limit in amounts if limit), default=0.0)


def _report(quotas: Sequence[QuotaStatus]) -> None:
    for used_gauge, limit_gauge, usage_and_limit in _MEASURES:
        amounts = {quota.name: usage_and_limit(quota) for quota in quotas}
        used_gauge.replace_series({name: used for name, (used, _) in amounts.items()})
        limit_gauge.replace_series({name: limit for name, (_, limit) in amounts.items() if limit is not None})


CONTROLLER = Controller("quotas", report_quotas)
