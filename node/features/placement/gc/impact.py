"""The content that garbage collection would delete if it were enabled, or if its grace period were shorter."""

from __future__ import annotations

import math

from consensus.state.read.gc_queries import START, LinkCursor
from consensus.system import clock
from node.access import Action
from node.cluster.settings import SETTINGS_KIND, current_settings
from node.features.content.history.queries import count_deleted_manifests
from node.features.placement.gc.controller import PAGE_SIZE
from node.features.placement.gc.queries import unreferenced_links
from node.resources.comparison import Comparison, Effect, ImpactCheck
from node.units import format_duration

_COLLECTED = Effect("remove", "garbage collection would delete {} sooner")
_EXPIRED = Effect("remove", "garbage collection would erase {}")


def _compare(comparison: Comparison) -> None:
    old_seconds = current_settings(comparison.before).gc_grace_seconds or math.inf
    new_seconds = current_settings(comparison.after).gc_grace_seconds or math.inf
    if new_seconds >= old_seconds:
        return
    if math.isinf(old_seconds):
        _count_expired_manifests(comparison)

    reason = f"no manifest references it, and the grace period falls to {format_duration(new_seconds)}"
    cursor: LinkCursor | None = START
    while cursor is not None:
        if comparison.is_overdue():
            raise TimeoutError
        links, cursor = unreferenced_links(comparison.before, cursor, PAGE_SIZE)
        for link in links:
            if comparison.caller.allows(Action.LIST, link.repository.value):
                comparison.add(_COLLECTED, f"{link.repository}@{link.digest}", [reason], unit="blob")


def _count_expired_manifests(comparison: Comparison) -> None:
    """Deleted manifests outlast the rollback window while garbage collection is disabled."""
    policy = current_settings(comparison.after).history
    start_ms = clock.cluster_ms() - 1000 * policy.rollback_window_seconds
    reason = "it was deleted before the rollback window"
    for repository, count in count_deleted_manifests(comparison.before, 0, start_ms).items():
        if comparison.caller.allows(Action.LIST, repository):
            comparison.add(_EXPIRED, repository, [reason], count=count, unit="deleted manifest")


CHECK = ImpactCheck("garbage collection", (SETTINGS_KIND,), _compare)
