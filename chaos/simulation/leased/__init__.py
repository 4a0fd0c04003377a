"""Simulation of read leases: registry reads and writes on the simulated log, using `consensus.leases`.

Rule numbers in this package refer to the list in the docstring of `consensus.leases`.

    network     the streams that carry lease messages between metadata servers, with loss and delay
    metadata    runs the production `LeaseTicker` in a member's process, and returns write results
    proposals   a metadata server's own proposals, which change the roster of lease holders
    gateway     runs the production `LeaseReader` in a process that outlives the metadata server
    event_loop  the gateway's asyncio event loop, on simulated time
    client      clients that push, delete and read
    model       a reference model of every tag, manifest and list at each log index
    checker     checks the results of reads and writes against the reference model
    world       connects these components to a simulated cluster
    faults      the faults of leases and of etcd, in addition to network, process and disk faults
    driver      the operations that scenarios are built from
    scenarios   scripted fault sequences for rules that random faults would rarely exercise
    failover_scenarios, failover_checker
                the failures of a Raft leader, and the checks of its successor's wait for the old leases
    latency     the scenarios that check how long reads and writes take
    wan_scenarios
                one distant or half-connected region: the latency budget, handovers and election timeouts
    capacity    measures write latency and lease traffic in a cluster with many regions
"""
