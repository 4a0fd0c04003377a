"""Benchmarks of blob transfers between the regions of the WAN lab."""
