"""Write intents, which announce that a member may acknowledge a repository's blobs before the log has them.

`node.registry.intents` describes the protocol.
"""
