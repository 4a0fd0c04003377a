"""The `meridian dns` commands. `powerdns` generates the configuration, and `check` tests a live name."""
