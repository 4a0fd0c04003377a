"""The commands that check, change and repair the members of a cluster."""
