"""A node's view of the members of its cluster.

`calls` declares the calls between members, `local` handles them on this member, and `client` sends them through the
peer API. The package also selects the members that store durable copies, reads the record of the members' stores, and
owns the inventory database of cached blobs.
"""
