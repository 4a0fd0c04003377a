"""The cluster-wide part of garbage collection, and its preview. `node.maintenance.gc` deletes blobs from each store."""

from node.features.placement.gc import controller, preview, unknown
from node.management.feature import Feature

FEATURE = Feature(
    controllers=(controller.CONTROLLER,),
    operations=(preview.get_gc_status, unknown.get_unknown_blobs, unknown.delete_unknown_blobs),
)
