"""The queue of scans and signature checks, and their results."""
