"""Blob replication between regions: which blobs a node should store, and how it fetches them.

- `peers`: the client for the peer API, member discovery, and the inventory gossip protocol.
- `fetch`: parallel, verified and rate-limited downloads of blobs from other nodes.
- `placement`: evaluation of the replication policy, the backlog, prefetch prediction, cache eviction and SLOs.
- `copies`: the copies that a push waits for.
- `stores`: the storage interfaces, which `node.storage` implements.
- `pieces`: progress tracking for a partly downloaded blob.
- `timing`: the durations that several of these share.
- `reports`: the status reports of the replicator.

The replicator process, `node.replicator`, connects these parts to a node's storage and metadata.
"""
