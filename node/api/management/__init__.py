"""The management API under /api/v1, which serves the operations of all features over HTTP."""
