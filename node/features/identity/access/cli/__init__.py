"""The commands for logins, users, robots and personal access tokens."""
