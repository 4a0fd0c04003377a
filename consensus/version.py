"""The release of this build, and the cluster versions that it supports.

The cluster version is replicated, as in etcd. It determines which commands and resource kinds the log may carry and
which schema the state has. Cluster version N was introduced by release 0.N. See docs/explanation/upgrades.md.
"""

RELEASE = "0.11.0"
INITIAL_CLUSTER_VERSION = 10  # The version of an empty state, and the lowest one that this build supports.
MAX_CLUSTER_VERSION = 11  # Each version above the initial one needs an entry in `consensus.db.upgrades.UPGRADES`.
