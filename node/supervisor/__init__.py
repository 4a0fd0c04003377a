"""The supervisor: the parent process of a node, started by `meridian serve`.

It locks the data directory, opens the listening sockets and the shared memory, and starts the other processes through a
fork server. It restarts processes that die or hang, reloads the configuration on SIGHUP, and drains the node on
SIGTERM.
"""
