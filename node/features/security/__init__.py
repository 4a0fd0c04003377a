"""Advisories, vulnerability scans, and the policies that admit an image."""
