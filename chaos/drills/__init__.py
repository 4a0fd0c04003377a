"""Failover drills: inject faults into a running cluster, measure the recovery from the clients' side, and report it.

`spec` defines the drill files, and `targets` the three kinds of cluster. `plan` checks that a cluster can bear a drill.
`runner` injects the `faults` while `probes` push and pull through `routing`. `analysis` turns the recorded requests
into a verdict, which `report` and `chart` write to files.
"""
