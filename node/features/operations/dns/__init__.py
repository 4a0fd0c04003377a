"""One DNS name for all regions. `powerdns` generates the configuration, and `check` tests a live name."""
