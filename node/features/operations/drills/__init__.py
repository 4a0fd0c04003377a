"""The results of recent failover drills. `meridian drill run` records them, and the console lists them."""

from node.features.operations.drills import api
from node.management.feature import Feature

FEATURE = Feature(operations=(api.record_drill, api.list_drill_reports))
