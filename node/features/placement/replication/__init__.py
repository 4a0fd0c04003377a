"""The resource kinds of the replication policy, and the operations and events that show where blobs and images are."""

from node.features.placement.replication import api, policy, replicated
from node.management.feature import Feature

FEATURE = Feature(
    kinds=policy.KINDS,
    controllers=(replicated.CONTROLLER,),
    operations=(
        api.get_replication,
        api.get_cluster_replication,
        api.get_blob,
        api.get_image,
        api.locate_images,
        api.fetch_image,
        api.get_replication_policy,
        api.plan_replication_policy,
        api.explain_replication_policy,
    ),
)
