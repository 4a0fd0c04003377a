"""The controller that reports the usage and the limits of quotas as metrics."""

from __future__ import annotations

from collections.abc import Sequence

from node.features.lifecycle.rules.api import QuotaStatus, quota_statuses
from node.features.lifecycle.rules.metrics import QUOTA_LIMIT_BYTES, QUOTA_LIMIT_TAGS, QUOTA_USED_BYTES, QUOTA_USED_TAGS
from node.management.controllers import Controller, ControllerContext

INTERVAL_SECONDS = 5.0


async def report_quotas(context: ControllerContext) -> None:
    """Keep the gauges up to date while this member is the leader."""
    try:
        async for _ in context.every(INTERVAL_SECONDS):
            _report(await context.read(lambda txn: [*quota_statuses(txn)]))
    finally:
        _report(())  # The next leader reports the quotas.


def _report(statuses: Sequence[QuotaStatus]) -> None:
    QUOTA_USED_BYTES.replace_series({each.name: each.size_bytes for each in statuses})
    QUOTA_USED_TAGS.replace_series({each.name: each.tags for each in statuses})
    QUOTA_LIMIT_BYTES.replace_series({s.name: s.max_bytes for s in statuses if s.max_bytes is not None})
    QUOTA_LIMIT_TAGS.replace_series({s.name: s.max_tags for s in statuses if s.max_tags is not None})


CONTROLLER = Controller("quotas", report_quotas)
