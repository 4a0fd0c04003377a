"""The etcd log engine. It implements `consensus.log.port` on an etcd cluster that the operator runs.

Every node appends to etcd directly and follows one watch, so the order of the log is the order of etcd's revisions.
The leader is only the grantor of read leases. See docs/contributing/internals/log-engines.md for the protocol.

From the outside in: `engine` is the log, `writer` appends and trims, `election` holds the fenced key, and `peers`
keeps the links and adds members. All of them use the connection that `follower` maintains, and its copy of the keys in
`view`. `keys` defines the layout in etcd, and `client` makes the gRPC calls with the messages of `api.proto`.
`migration` runs before the cut-over from Raft.
"""
