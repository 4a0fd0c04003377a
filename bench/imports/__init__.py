"""The comparison of `meridian import` with other tools."""
