"""The health checks of a node: their names and results, the table that its processes share, and their effects.

`node.api.health` adds the checks that a gateway makes itself, and serves the result to every probe, metric and command.
"""
