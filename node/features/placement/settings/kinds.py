"""The `ClusterSettings` kind."""

from __future__ import annotations

from node.cluster.settings import (
    SETTINGS_KIND,
    ClusterSettings,
    SettingValues,
    decode_settings,
    initial_settings,
)
from node.resources.kinds import KindGroup, ResourceKind, Review
from node.units import format_count, format_duration

SLOW_PUSH_SECONDS = 3600


async def review_settings(review: Review) -> None:
    """Warn about values that are probably mistakes. Raises ValueError if a dropped field would lower a setting."""
    await _check_dropped_fields(review)
    settings = decode_settings(review.after)

    await review.this_member.status()  # This refreshes the known regions of the other members.
    region_count = len(review.cluster.regions)
    if settings.default_copies and settings.default_copies > region_count:
        review.warnings.append(
            f"default_copies is {settings.default_copies}, but the cluster has only "
            f"{format_count(region_count, 'known region')}, and each region counts as one copy"
        )

    if settings.gc_grace_seconds and settings.gc_grace_seconds < SLOW_PUSH_SECONDS:
        review.warnings.append(
            f"gc_grace_seconds is only {format_duration(settings.gc_grace_seconds)}, so a slow push can fail because "
            f"its layers are deleted before its manifest arrives. Use at least {format_duration(SLOW_PUSH_SECONDS)}"
        )


async def _check_dropped_fields(review: Review) -> None:
    """Refuse to drop a field whose initial value keeps less data, because `apply --prune` can do that by accident.

    Raises:
        ValueError: the change would lower a setting without naming the new value.
    """
    before = decode_settings(review.before)
    after = decode_settings(review.after)
    initial = await review.this_member.read_local(initial_settings)

    for field in SettingValues.__struct_fields__:
        is_dropped = getattr(before, field) is not None and getattr(after, field) is None
        if not is_dropped:
            continue
        if initial is None:
            raise ValueError(f"ClusterSettings must keep {field} until all members have reported its initial value")

        initial_value = getattr(initial, field)
        safest = SettingValues.safest([initial, initial.overridden_by(before)])
        if getattr(safest, field) != initial_value:
            raise ValueError(
                f"removing {field} from ClusterSettings would change it from {getattr(before, field):.10g} to its "
                f"initial value {initial_value:.10g}, which keeps less data. "
                f"Keep the field, or set it to {initial_value:.10g} before you remove it"
            )


CLUSTER_SETTINGS = ResourceKind(
    SETTINGS_KIND,
    ClusterSettings,
    group=KindGroup.CLUSTER,
    singleton=True,
    review=review_settings,
    related=(SETTINGS_KIND,),
)
