"""The commands for logins, users, robots and tokens, the saved logins, and the Docker credential helper."""
