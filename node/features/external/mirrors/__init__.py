"""Mirrors, which copy images to other registries as they are pushed."""
