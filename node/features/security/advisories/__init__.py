"""Feeds of advisories, imported from files or synced from URLs, and the matching of packages against them."""
