"""The controller that reports the usage and the limits of quotas as metrics."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from consensus.model.rules import QUOTA_KIND
from consensus.state.resources import list_resources
from node.features.lifecycle.rules.api import QuotaStatus, quota_statuses
from node.features.lifecycle.rules.metrics import QUOTA_LIMIT_BYTES, QUOTA_LIMIT_TAGS, QUOTA_USED_BYTES, QUOTA_USED_TAGS
from node.management.controllers import Controller, ControllerContext
from node.metadata.watch import writes_while

INTERVAL_SECONDS = 5.0  # The shortest interval between two reports.


async def report_quotas(context: ControllerContext) -> None:
    """Keep the gauges up to date while this member is the leader."""
    usage = writes_while(lambda txn: list_resources(txn, QUOTA_KIND, limit=1))
    try:
        async for _ in context.watch(QUOTA_KIND, usage):
            quotas = await context.read(lambda txn: list(quota_statuses(txn)))
            _report(quotas)
            await asyncio.sleep(INTERVAL_SECONDS)
    finally:
        _report(())  # The next leader reports the quotas.


def _report(quotas: Sequence[QuotaStatus]) -> None:
    QUOTA_USED_BYTES.replace_series({quota.name: quota.size_bytes for quota in quotas})
    QUOTA_USED_TAGS.replace_series({quota.name: quota.tags for quota in quotas})
    QUOTA_LIMIT_BYTES.replace_series({quota.name: quota.max_bytes for quota in quotas if quota.max_bytes is not None})
    QUOTA_LIMIT_TAGS.replace_series({quota.name: quota.max_tags for quota in quotas if quota.max_tags is not None})


CONTROLLER = Controller("quotas", report_quotas)
