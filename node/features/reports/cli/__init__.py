"""The commands `tag list`, `image packages`, `image diff` and `image check`."""
