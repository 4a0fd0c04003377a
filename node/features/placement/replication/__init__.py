"""The resource kinds of the replication policy, and the operations and events that show where blobs and images are."""
