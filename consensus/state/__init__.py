"""The replicated state machine and its read side.

Each part imports only those before it: `commands` declares what the log carries, `read` queries the applied state,
`apply` has the handlers of the commands, and `machine` runs them. The files and the schema belong to `consensus.db`.
"""
