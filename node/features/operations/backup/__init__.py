"""Backups to a directory or a bucket, and restoring them. `archive` describes the format.

The CLI and the controller of `BackupSchedule` call the same functions, on a node's machine and with its configuration.
"""
