"""Backups to a directory or an S3 bucket, and restoring them. `archive` describes the format.

The CLI and the controller of `BackupSchedule` call the same functions, on a node's machine and with its configuration.
"""

from node.features.operations.backup import schedule
from node.management.feature import Feature

FEATURE = Feature(
    kinds=(schedule.BACKUP_SCHEDULE,), controllers=(schedule.CONTROLLER,), operations=(schedule.list_backup_schedules,)
)
