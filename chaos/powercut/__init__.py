"""Exhaustive power failure tests for the components that write to disk.

`run` cuts the power at each file system change of small scenarios (the modules whose names end in `_files`) and
checks that acknowledged data survives. `fsyncs` removes each fsync from the product in turn, to verify that the tests
detect its absence.
"""
