"""Deterministic simulation testing of the replicated log and of read leases.

The production Raft and lease modules run in one thread on a simulated network, clock and disks. A nemesis injects
faults, and a checker verifies invariants. The same seed on the same commit reproduces a run exactly.

    plan             the parameters that a seed selects: members, timing, network, disks, faults and their rates
    world            the simulated clock and event queue, which connect members, clients and faults
    machine          one member: its process, which can crash at any fsync, and its disk, which survives the crash
    etcd             a model of the etcd engine, and of a migration from Raft to it
    network          links that honour the transport's contract or, in some seeds, do not
    volume           disks that lose all or part of their unsynced data
    observer         reports changes in a member's log to the checker
    applier          applies a member's committed entries to its state
    replica          the state behind the log: the real state machine in some seeds, a counter in the others
    client           clients that read and propose, and retry proposals with the same request id
    snapshots        transfers a snapshot to a member that needs compacted entries
    storage_monitor  tracks which log entries a member may find on its disk after a crash
    scenario_steps   the operations that scenarios are built from
    scenarios        scripted fault sequences that random faults would rarely produce, each aimed at a safety guard
    nemesis          injects random faults or repeats one scenario, then checks that the cluster recovers
    checker          checks the invariants against all observations
    trace            the event log of a run, for printing and comparison
    seeds            runs many seeds in parallel processes
    campaign         resumable runs of many seeds, and mutation testing
    command          the `python -m chaos simulate` command

    mutations        disables one safety guard, fsync or lease rule of the production code
    leased           read leases: in every fourth seed, clients use a registry
    membership       learners, membership changes and wiped disks, in five seeds out of eight
    intents          write intents, in seeds of their own: whole gateways on a model of the log and of leases
"""
