"""The entry point of `meridian`, and the commands that belong to no feature.

Each feature declares its own commands, and `tree` imports a command only when it is used. `node.client` has the code
that commands share.
"""
