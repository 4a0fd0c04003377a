"""The status of the node and its cluster, leadership, the roles of the members, and the cluster version."""
