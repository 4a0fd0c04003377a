"""The commands that work with other registries."""
