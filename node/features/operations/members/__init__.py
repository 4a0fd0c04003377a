"""The status of the node and its cluster, leadership, the roles of the members, and the cluster version."""

from node.features.operations.members import api, members, status, upgrade
from node.management.feature import Feature

FEATURE = Feature(
    kinds=(upgrade.UPGRADE_POLICY,),
    controllers=(upgrade.CONTROLLER,),
    operations=(
        api.get_status,
        status.get_cluster_status,
        api.get_leases,
        api.move_leader,
        members.update_member,
        upgrade.get_cluster_version,
    ),
    peer_calls=(upgrade.version,),
)
