"""Exceptions and VEX statements, which keep findings from counting, and the record of their withdrawals."""
