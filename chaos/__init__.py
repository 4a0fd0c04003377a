"""Fault injection and correctness testing for Meridian.

This package tests nodes and clusters from the outside. It contains the process harness, network and disk fault
injection, workloads, history checkers and simulation.

The wheel has only `meridian drill`, `meridian lab` and the modules that they import, which `pyproject.toml` lists. The
other tools run in a checkout, as `python -m chaos`.
"""
