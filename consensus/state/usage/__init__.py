"""The daily usage of each project: pulls, stored bytes, and bytes moved between regions."""
