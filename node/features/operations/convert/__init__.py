"""The offline, one-way conversion of what 1.0.0rc1 (cluster version 11) stored: configuration, data and backups."""
