"""Benchmarks of the features of one node."""
