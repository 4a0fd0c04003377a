"""Shared code of the benchmarks, which starts servers, generates data and load, and writes the results pages."""
