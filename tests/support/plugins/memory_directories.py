"""Decides which tests keep their files in memory.

Many tests create a blob store with 512 directories. On a disk, creating and deleting them costs more than the test.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path

MEMORY_DIRECTORY = Path("/dev/shm")  # noqa: S108
MIN_FREE_BYTES = 6 * 1024**3  # With less, a node with the default reserve would evict its cache.

# The subject of these tests is not the file system. Those of storage, the log and the HTTP server need a real disk.
_PATHS = ("tests/consensus/state/", "tests/node/content/", "tests/node/features/", "tests/replication/")
_EXCEPTIONS = (
    "tests/node/features/operations/",
    "tests/node/features/security/inspection/",
)
# Uploads are renamed into these stores, so they must be on the same file system.
_FIXTURES_ON_DISK = frozenset({"shared_blobs_dir", "shared_stores"})


def can_use_memory(test_id: str, fixtures: Collection[str]) -> bool:
    """Return whether the `tmp_path` of a test may be in MEMORY_DIRECTORY. Setting TMPDIR turns this off."""
    needs_disk = not test_id.startswith(_PATHS) or test_id.startswith(_EXCEPTIONS)
    if needs_disk or _FIXTURES_ON_DISK.intersection(fixtures):
        return False
    if "TMPDIR" in os.environ or not os.access(MEMORY_DIRECTORY, os.W_OK):
        return False

    space = os.statvfs(MEMORY_DIRECTORY)
    return space.f_bavail * space.f_frsize >= MIN_FREE_BYTES
