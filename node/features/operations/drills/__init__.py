"""Starts, records and shows failover drills (decision 67). The runner itself is in `chaos.drills`."""
