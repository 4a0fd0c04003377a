"""The cluster-wide part of garbage collection, and its preview. `node.maintenance.gc` deletes blobs from each store."""
