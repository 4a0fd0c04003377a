"""Events, tag history and rollback, and the controller that trims old events."""

from node.features.content.history import events, retention, rollback
from node.management.feature import Feature

FEATURE = Feature(
    kinds=(retention.HISTORY_POLICY,),
    controllers=(retention.CONTROLLER,),
    operations=(events.list_events, events.list_recent_events, events.list_tag_history, rollback.roll_back_tags),
)
