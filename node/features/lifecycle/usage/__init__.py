"""The usage of each project: bytes stored per region, bytes moved per link, and pulls per repository and image."""
