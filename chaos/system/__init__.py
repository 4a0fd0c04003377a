"""The whole-system test (`python -m chaos system`): all features together, under all faults.

As in etcd's robustness tests, a run generates traffic, injects faults, records a history and validates it.

- Setup: `scenario` has the projects and rules, `cluster` the nodes, and `external` the systems around them.
- Traffic: `workload` sends requests through `client`, which records them in a `history`.
- Faults: `faults` draws the schedule, and checks the effect of each fault.
- Validation: `validation` compares the history with the `model`. `monitor` watches the logs and the disks, `growth`
  detects leaks, `coverage` rejects a vacuous run, and `final` checks the healed cluster and its last backup.

`run` ties these together. docs/contributing/testing.md shows how each invariant is observed.
"""
