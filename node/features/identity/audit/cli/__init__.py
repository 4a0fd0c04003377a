"""The `meridian audit` commands."""
