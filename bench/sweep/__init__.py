"""The CPU time of every operation at two sizes."""
