"""The `ClusterSettings` resource. `node.cluster.settings` has its model."""
