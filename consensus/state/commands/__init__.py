"""The commands that the log can carry, their results, and their encoding.

A command is a frozen msgspec Struct, from which `codec` derives its encoding and validation. To add one, declare it in
the module of its subject, and list its handler in `consensus.state.machine`. Once a release with a command is
published, never change that command, because members must be able to apply old logs
(docs/contributing/internals/upgrades.md).
"""
