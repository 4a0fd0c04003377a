"""Scans of images, and the verification of signatures. docs/explanation/scanning.md describes the design."""
