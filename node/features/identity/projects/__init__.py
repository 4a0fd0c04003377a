"""Projects: their operations, the `meridian project` commands and their console pages."""
