"""The commands that monitor replication and wait for it."""
