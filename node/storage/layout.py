"""The parts of a filesystem store other than its blobs: the shard directories, the marker file and the probe file."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from consensus.model.names import StoreId
from consensus.system import entropy
from consensus.system.disk import sync_directory, sync_file
from node.storage.base import PROBE_CONTENT, disk_errors
from node.storage.hashing import ALGORITHMS
from node.storage.reader import read_uncached
from replication.stores import InvalidStore, StoreFailed

SHARD_NAMES = tuple((algorithm, f"{number:02x}") for algorithm in ALGORITHMS for number in range(256))
MARKER_FILE = "STORE"
PROBE_FILE = "PROBE"


def write_probe_file(directory: Path) -> None:
    """Write the probe file through to the disk, and read it back. Blocks.

    The file is overwritten in place, which needs no free space on most file systems. Its content is fixed, so several
    processes may do this at once.

    Raises:
        StoreFull: the disk is full.
        StoreFailed: the disk failed.
    """
    path = f"{directory}/{PROBE_FILE}"
    with disk_errors(f"writing {path}"):
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DSYNC | os.O_CLOEXEC | os.O_NOFOLLOW, 0o640)
        with open(descriptor, "wb") as file:
            file.write(PROBE_CONTENT)
        if not read_uncached(path).startswith(PROBE_CONTENT):
            raise StoreFailed(f"{path} does not contain the bytes that were just written")


def initialize(directory: Path, store_id: StoreId) -> None:
    """Create and sync the directories, then write the marker file that holds the store id.

    The marker file also shows that initialization is complete. Blocks.

    Raises:
        InvalidStore: the directory belongs to another store.
        OSError: the disk failed.
    """
    marker = directory / MARKER_FILE
    with suppress(FileNotFoundError):
        stored_id = marker.read_text("ascii", "replace").strip()
        if stored_id != store_id:
            raise InvalidStore(
                f"{directory} holds the blobs of store {stored_id or '(empty marker file)'}, not of {store_id}: check "
                f"that the right disk is mounted. If these are this node's blobs, write {store_id} into {marker}"
            )
        if all(os.path.isdir(f"{directory}/{algorithm}/{shard}") for algorithm, shard in SHARD_NAMES):
            return  # Otherwise an operator wrote the marker file, or some shard directories were deleted.

    directory.mkdir(parents=True, exist_ok=True)
    for algorithm, shard in SHARD_NAMES:
        (directory / algorithm / shard).mkdir(parents=True, exist_ok=True)
    for algorithm in ALGORITHMS:
        sync_directory(directory / algorithm)
    sync_directory(directory)
    sync_directory(directory.parent)
    _write_marker(marker, store_id)


def _write_marker(marker: Path, store_id: StoreId) -> None:
    temporary = marker.with_name(f"{MARKER_FILE}.{entropy.new_uuid()}")
    try:
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o640)
        try:
            os.write(descriptor, f"{store_id}\n".encode("ascii"))
            sync_file(descriptor)
        finally:
            os.close(descriptor)
        temporary.rename(marker)
        sync_directory(marker.parent)
    finally:
        temporary.unlink(missing_ok=True)
