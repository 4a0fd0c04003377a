"""Membership changes on real nodes, under load and with crashes at random times."""
