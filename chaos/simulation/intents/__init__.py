"""Simulation of write intents: `python -m chaos simulate --intents`.

Each gateway is a production `Registry` with its own `Proposer` and `LeaseReader`, and each member has its own state
machine, pending records and controller. The log and the grantor of leases are a model of their contract, which the
other seeds of the simulation verify for the real ones. That keeps a seed short.

    events    the event queue, and an event loop whose threads run on simulated time
    log       the model of the log and of leases, and each member's state machine behind it
    disk      data directories that lose unsynced files and unsynced removals
    store     blob stores in memory
    member    a member's gateways and controller process, and the calls between members
    workload  clients that upload, mount, look up, delete and purge blobs, and push manifests
    scenarios scripted sequences that random faults would rarely produce
    nemesis   crashes, partitions, leader changes and membership changes
    checker   checks the responses against the history of requests
    world     connects these components, and runs one seed
    campaign  runs many seeds, and tests the mutations in `chaos.simulation.mutations.intents`
"""
