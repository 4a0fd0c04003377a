"""Fault injection and correctness testing for Meridian.

This package tests nodes and clusters from the outside. It contains the process harness, network and disk fault
injection, workloads, history checkers and simulation, and provides the `meridian chaos` and `meridian lab` commands. No
product code imports it.
"""
