"""The network transport for Raft messages between members: gRPC streams over mutual TLS.

`port` defines the interface, and `grpc` implements it with `outbound` (links to peers) and `inbound` (streams from
peers). `handshake` identifies peers and `frames` encodes messages. The lease and snapshot services share the same
listener and peer authentication. `faults` is the hook for failover drills.
"""
