"""Benchmarks that check the goals of read leases on real nodes across an emulated WAN."""
