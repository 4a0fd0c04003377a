"""The replicated state machine and its read side.

This package defines the commands that the log carries, their encoding, the handlers that apply them to SQLite, and the
read transactions that query the applied state. It also owns resources, events, client sessions, tombstones and the
garbage collection records. The database files and the schema belong to `consensus.db`.
"""
