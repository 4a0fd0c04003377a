"""Background copies of blobs in further regions, the report of the blobs at risk, and the removal of members."""

from node.features.placement.copies import api, controller, copier, plan, removal
from node.management.feature import Feature

FEATURE = Feature(
    kinds=(plan.COPY_RULE,),
    controllers=(controller.CONTROLLER, controller.REPORTER),
    operations=(api.get_blob_safety, removal.remove_member, removal.get_removal, removal.cancel_removal),
    peer_calls=(copier.keep_blobs,),
)
