"""The Raft log engine of a cluster. It implements `consensus.log.port`.

The engine subclasses pysyncobj, but in practice most of it is Meridian's own Raft implementation. pysyncobj provides
the term and role state, the election timer, vote handling and leadership transfer. Meridian implements log replication,
the commit rule, pre-vote, check-quorum, ReadIndex, membership changes and storage here, the transport in
`consensus.transport`, and snapshots in `consensus.snapshots`.

From the outside in: `engine` connects the event loop to the Raft thread, `node` tracks proposals and reads, and `core`
combines the roles in `leader`, `follower` and `election` with `discovery` and `membership`, all of which share `base`.
`storage`, `hardstate` and `identity` persist the entries, the vote and the member id. `pysyncobj_pin` is the only
module that uses pysyncobj directly. It needs private members, so it requires one exact release.
"""
