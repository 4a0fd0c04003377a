"""The `ClusterSettings` resource and its initial values. `node.cluster.settings` reads them."""
