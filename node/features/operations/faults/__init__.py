"""Reversible faults that failover drills inject into a live cluster. `node.runtime.faults` makes them take effect."""
