"""Benchmarks for Meridian. `python -m bench` lists them, and `bench/RESULTS.md` summarizes their results."""
