"""Compares one Meridian node with other registries, or with another revision, under the same loads."""
