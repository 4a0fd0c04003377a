"""The detection of unusual activity in the audit files and the events."""

from node.features.identity.anomalies import api, controller, summary
from node.management.feature import Feature

FEATURE = Feature(
    kinds=(api.POLICY,),
    controllers=(controller.CONTROLLER,),
    operations=(api.list_anomalies,),
    peer_calls=(summary.recent_activity, controller.save_profiles),
)
