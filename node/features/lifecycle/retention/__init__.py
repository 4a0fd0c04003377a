"""Retention policies with their previews and runs, last-pull times, pins, and the purge of a digest."""
