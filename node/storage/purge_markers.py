"""A node's record of the blobs that it has recently purged: one empty file for each in `purged/`.

The replicator fetches a blob that the log does not know, because it may belong to a durable push in progress. A marker
forbids that, so a late prefetch cannot bring the blob back from a member that has yet to erase it. A purge writes the
marker before it looks for downloads, and a download looks for the marker after it has created its files. At least one
of them therefore notices the other.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from consensus.model.names import Digest
from consensus.system import clock
from node.storage.base import disk_errors

KEEP_SECONDS = 7 * 24 * 3600.0  # A later purge deletes older markers.


def mark_purged(data_dir: Path, digests: Iterable[Digest]) -> None:
    """Write the markers of these blobs, and delete the expired ones. Blocks, and raises StoreError."""
    directory = _directory(data_dir)
    expired_before = clock.wall_ms() / 1000 - KEEP_SECONDS
    with disk_errors("recording a purge"):
        directory.mkdir(exist_ok=True)
        for marker in directory.iterdir():
            with suppress(FileNotFoundError):  # Another purge has just deleted it.
                if marker.stat().st_mtime < expired_before:
                    marker.unlink()

        for digest in digests:
            (directory / digest.hex).touch()


def was_purged(data_dir: Path, digest: Digest) -> bool:
    """Return whether the blob has a marker. It may have been pushed again since."""
    return os.path.exists(_directory(data_dir) / digest.hex)


def _directory(data_dir: Path) -> Path:
    return data_dir / "purged"
