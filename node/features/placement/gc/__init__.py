"""Garbage collection: the leader unlinks unreferenced blobs, and each node deletes them from its store."""
