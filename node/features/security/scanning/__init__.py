"""Scans of images, and the verification of signatures. docs/contributing/internals/scanning.md describes the design."""
