"""The queues in which requests wait while the node is busy, and the health check that reports a busy node.

Gateway 0 has the node's `queue` of uploads, whose `order` and `limit` decide which upload starts next. Each gateway
holds its own requests (`gateway`), and exchanges `messages` with the queue over `ipc`. It also has a queue of `pulls`.
docs/contributing/internals/overload.md describes the design.
"""
