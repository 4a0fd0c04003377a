"""The health checks of a node: their names and results, the table that its processes share, and their effects.

`node.api.node_health` adds the checks that a gateway makes itself, for every probe, metric, command and page.
"""
