"""Exceptions and VEX statements, which keep findings from counting."""
