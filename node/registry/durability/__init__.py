"""Connects pushes to `replication.copies`. `gate` bounds their waits, and `members` sends their requests."""
