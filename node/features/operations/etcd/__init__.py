"""The migration of a running cluster from the embedded Raft to etcd."""

from node.features.operations.etcd import api
from node.management.feature import Feature

FEATURE = Feature(
    operations=(api.get_migration, api.start_migration, api.abort_migration),
    peer_calls=(api.readiness,),
)
