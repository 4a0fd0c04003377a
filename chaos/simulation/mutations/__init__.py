"""Mutations of the production code, which test that the simulation can detect bugs.

A mutation disables one safety measure for the duration of a run, and some seed must then violate an invariant. `guards`
disables the safety checks of Raft, `membership` those of membership changes, `leases` the lease rules, and
`intents` the guards of write intents. `skip_fsync` removes individual fsync calls, and `patches` replaces attributes
temporarily.
"""
