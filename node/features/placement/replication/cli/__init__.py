"""The `meridian replication` commands."""
