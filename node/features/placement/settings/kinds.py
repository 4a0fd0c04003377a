"""The `ClusterSettings` kind."""

from __future__ import annotations

from node.cluster.settings import (
    SETTINGS_KIND,
    SETTINGS_VERSION,
    ClusterSettings,
    SettingValues,
    decode_settings,
    initial_settings,
)
from node.resources.kinds import ResourceKind, Review


async def review_settings(review: Review) -> None:
    """Refuse to drop a field whose initial value keeps less data, because `apply --prune` can do that by accident.

    Raises:
        ValueError: the change would lower a setting without naming the new value.
    """
    before = decode_settings(review.before)
    after = decode_settings(review.after)
    initial = await review.this_member.read(initial_settings)

    for field in ClusterSettings.__struct_fields__:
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
    since=SETTINGS_VERSION,
    singleton=True,
    review=review_settings,
    related=(SETTINGS_KIND,),
)
