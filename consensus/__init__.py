"""The replicated metadata store: value types, commands, the Raft log, the state machine and its readers.

This is the lowest layer. Imports point one way, `chaos -> node -> replication -> consensus`, and `.importlinter`
enforces that order.
"""
