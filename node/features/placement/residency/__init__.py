"""The deletion of blobs that a residency rule denies to the region of their store."""
