"""Benchmarks of the replicated log and state of a cluster."""
