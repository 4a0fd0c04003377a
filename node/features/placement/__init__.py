"""Where blobs are stored: replication, the number of copies, residency, scrubbing and garbage collection."""
