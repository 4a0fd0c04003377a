"""The status of the node and its cluster, leadership, the roles and removal of members, and the cluster version."""
