"""The deleted images that a shorter rollback window would erase."""

from __future__ import annotations

from consensus.system import clock
from node.access import Action
from node.cluster.settings import SETTINGS_KIND, current_settings
from node.features.content.history import queries
from node.resources.comparison import Comparison, Effect, ImpactCheck
from node.units import format_duration

_ERASED = Effect("remove", "{} could no longer be restored")
_COUNTERS = {"deleted manifest": queries.count_deleted_manifests, "deleted tag": queries.count_deleted_tags}


def _compare(comparison: Comparison) -> None:
    before = current_settings(comparison.before).history
    after = current_settings(comparison.after).history
    now_ms = clock.cluster_ms()
    old_start_ms = now_ms - 1000 * before.rollback_window_seconds
    new_start_ms = now_ms - 1000 * after.rollback_window_seconds

    reason = f"it was deleted before the rollback window of {format_duration(after.rollback_window_seconds)}"
    for unit, count_deleted in _COUNTERS.items():
        counts = count_deleted(comparison.before, old_start_ms, new_start_ms)
        for repository, count in comparison.until_deadline(counts.items()):
            if comparison.caller.allows(Action.LIST, repository):
                comparison.add(_ERASED, repository, [reason], count=count, unit=unit)


CHECK = ImpactCheck("the rollback window", (SETTINGS_KIND,), _compare)
