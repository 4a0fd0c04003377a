"""The commands that form a cluster, with join tokens or with certificates that are issued ahead of time."""
