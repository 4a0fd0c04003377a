"""The `ClusterSettings` kind."""

from __future__ import annotations

import msgspec

from consensus.model.history import HistorySettings
from node.cluster.members import count_stores
from node.cluster.settings import SETTINGS_KIND, ClusterSettings, decode_settings
from node.config.unit_fields import spec_field_name
from node.resources.kinds import KindGroup, ResourceKind, Review
from node.units import exact_duration, format_count

SLOW_PUSH_SECONDS = 3600


async def review_settings(review: Review) -> None:
    """Warn about the changes that lose data or are probably mistakes."""
    before = decode_settings(review.before)
    after = decode_settings(review.after)

    if after.default_copies != before.default_copies:
        await _review_copies(review, after.default_copies)
    if after.gc_grace_seconds != before.gc_grace_seconds and 0 < after.gc_grace_seconds < SLOW_PUSH_SECONDS:
        review.warnings.append(
            f"gc_grace is only {exact_duration(after.gc_grace_seconds)}, so a slow push can fail because "
            f"its layers are deleted before its manifest arrives. Use at least {exact_duration(SLOW_PUSH_SECONDS)}"
        )
    networks = after.access.local_password_networks
    if networks is not None and networks != before.access.local_password_networks:
        where = f"outside {', '.join(networks)}" if networks else "everywhere"
        review.warnings.append(
            f"local users, also administrators, are logged out and refused {where}. If nobody can log in, set "
            "access.local_password_networks to null with --config on a node"
        )
    _review_history(review, before.history, after.history)


async def _review_copies(review: Review, copies: int) -> None:
    stores = await review.this_member.read_local(count_stores)
    if copies > stores:
        review.warnings.append(f"default_copies is {copies}, but the cluster has only {format_count(stores, 'store')}")


def _review_history(review: Review, before: HistorySettings, after: HistorySettings) -> None:
    for attribute, limit in msgspec.structs.asdict(after).items():
        old_limit = getattr(before, attribute)
        if limit >= old_limit:
            continue

        is_duration = attribute.endswith("_seconds")
        show = exact_duration if is_duration else str
        review.warnings.append(
            f"history.{spec_field_name(attribute)} falls from {show(old_limit)} to {show(limit)}; "
            "the history beyond that is deleted permanently"
        )
        if review.dry_run and is_duration:
            review.warn_if_short(SETTINGS_KIND, f"history.{attribute}", limit)


CLUSTER_SETTINGS = ResourceKind(
    SETTINGS_KIND,
    ClusterSettings,
    group=KindGroup.CLUSTER,
    singleton=True,
    review=review_settings,
    related=(SETTINGS_KIND,),
    main_fields=("default_copies", "default_quota", "require_project"),
)
