"""The controller that reports the usage and the limits of quotas as metrics."""

from __future__ import annotations

import asyncio
import heapq
import math
from collections.abc import Sequence

from consensus.model.project_limits import is_project_quota
from consensus.model.rules import QUOTA_KIND, SETTINGS_KIND
from consensus.state.resources import list_resources
from consensus.state.view import ReadTxn
from node.features.lifecycle.rules.api import QuotaStatus, quota_selectors, quota_statuses
from node.features.lifecycle.rules.metrics import QUOTA_LIMIT_BYTES, QUOTA_LIMIT_TAGS, QUOTA_USED_BYTES, QUOTA_USED_TAGS
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import writes_while

INTERVAL_SECONDS = 5.0  # The shortest interval between two reports.
MAX_REPORTED_PROJECTS = 100  # Of those under the default quota. Writers can create any number of them.


async def report_quotas(context: ControllerContext) -> None:
    """Keep the gauges up to date while this member is the leader."""
    usage = writes_while(
        lambda txn: list_resources(txn, QUOTA_KIND, limit=1) or txn.project_limits().settings.default_quota
    )
    try:
        async for _ in context.watch(QUOTA_KIND, SETTINGS_KIND, usage):
            quotas = await context.read(_statuses_to_report)
            _report(quotas)
            await asyncio.sleep(INTERVAL_SECONDS)
    finally:
        _report(())  # The next leader reports the quotas.


def _statuses_to_report(txn: ReadTxn) -> list[QuotaStatus]:
    """Return the status of every Quota, and of the fullest projects under the default quota."""
    projects = quota_statuses(txn, list(filter(is_project_quota, quota_selectors("", txn))))
    return [*quota_statuses(txn), *heapq.nlargest(MAX_REPORTED_PROJECTS, projects, key=_fullness)]


def _fullness(quota: QuotaStatus) -> float:
    return max(quota.size_bytes / (quota.max_bytes or math.inf), quota.tags / (quota.max_tags or math.inf))


def _report(quotas: Sequence[QuotaStatus]) -> None:
    QUOTA_USED_BYTES.replace_series({quota.name: quota.size_bytes for quota in quotas})
    QUOTA_USED_TAGS.replace_series({quota.name: quota.tags for quota in quotas})
    QUOTA_LIMIT_BYTES.replace_series({quota.name: quota.max_bytes for quota in quotas if quota.max_bytes is not None})
    QUOTA_LIMIT_TAGS.replace_series({quota.name: quota.max_tags for quota in quotas if quota.max_tags is not None})


CONTROLLER = Controller("quotas", report_quotas)
