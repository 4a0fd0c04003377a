"""Running a cluster: members, regions, backups, drills and recovery."""
