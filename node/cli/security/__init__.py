"""The commands for scanning, advisories, admission and unusual activity."""
