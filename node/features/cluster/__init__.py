"""The status of the node and its cluster, leadership, and the cluster version."""

from node.features.cluster import api, upgrade
from node.management.feature import Feature

FEATURE = Feature(
    kinds=(upgrade.UPGRADE_POLICY,),
    controllers=(upgrade.CONTROLLER,),
    operations=(api.get_status, api.get_leases, api.move_leader, upgrade.get_cluster_version),
    peer_calls=(upgrade.version,),
)
