"""The scrub, which periodically rereads every blob and quarantines those that fail their digest.

A quarantined blob counts as missing and, like any missing blob, is fetched again from another location. Its file is
kept for QUARANTINE_SECONDS so that an operator can inspect it, and is verified once more before it is deleted. The
progress of a pass is saved, because the process may not live long enough to complete one.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from contextlib import suppress
from pathlib import Path

import msgspec

from consensus.errors import InvalidName
from consensus.model.names import Digest
from consensus.system import clock
from node.management.controllers import Controller, ControllerContext
from node.schemas.scrub import add_corrupt_blob, read_scrub_report, save_progress, scrub_file
from node.storage.filesystem import QUARANTINE_DIRECTORY, SHARDS, FilesystemStore
from node.storage.verification import CORRUPTION_ERRNOS, FileVerifier, count_quarantined, open_direct
from replication.stores import StoreError, StoreFailed, StoreUnavailable

PASS_SECONDS = 7 * 86400.0  # From the start of one pass to the start of the next, unless a pass takes longer.
QUARANTINE_SECONDS = 30 * 86400.0
RETRY_SECONDS = 3600.0
INITIAL_DELAY_SECONDS = 10.0  # Initial delay, because a node that has just started has other work to do.
SAVE_INTERVAL_SECONDS = 10.0  # How often the progress is saved.
MIN_SECONDS_PER_BLOB = 0.005  # Small blobs cost disk seeks, which a byte rate does not limit.
SMALL_SHARD_BLOBS = 16  # A store with no more blobs than this per directory is scrubbed within seconds.
SPREAD_SECONDS_PER_BLOB = 0.5  # A larger store is scrubbed at this pace, so that an idle node stays idle.
MAX_SPREAD_SECONDS_PER_SHARD = 600.0  # The pace rises as needed to get through the 256 SHA-256 shards in two days.
MAX_CONSECUTIVE_FAILURES = 8  # More failures in a row indicate a faulty disk or memory rather than corrupt blobs.
CLOSE_TIMEOUT_SECONDS = 2.0

log = logging.getLogger(__name__)


async def scrub_store(context: ControllerContext) -> None:
    """Run the scrub until cancelled, if it is enabled and the blobs are on a disk."""
    bytes_per_second = context.config.storage.scrub_bytes_per_second
    if not bytes_per_second or not isinstance(context.blobs, FilesystemStore):
        return
    scrub = Scrub(context.blobs, scrub_file(context.config.data / "state"), bytes_per_second)
    scrub.start()
    try:
        await asyncio.Event().wait()
    finally:
        scrub.close()


class Scrub:
    """Rereads a store at a limited number of bytes per second, in a thread of the lowest priority."""

    def __init__(self, blobs: FilesystemStore, file: Path, bytes_per_second: int) -> None:
        self._blobs = blobs
        self._file = file
        self._rate = bytes_per_second
        self._report = read_scrub_report(file)
        self._verifier = FileVerifier(self._pause_after_read)
        self._due = self._saved_at = 0.0
        self._consecutive_failures = 0
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="scrub", daemon=True)

    def start(self) -> None:
        """Start the scrub thread. Call this only once."""
        self._thread.start()

    def close(self) -> None:
        """Stop the scrub, waiting up to CLOSE_TIMEOUT_SECONDS for the current read to finish."""
        self._stopping.set()
        self._thread.join(CLOSE_TIMEOUT_SECONDS)

    def _run(self) -> None:
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), 19)
        self._stopping.wait(INITIAL_DELAY_SECONDS)
        while not self._stopping.wait(self._seconds_until_due()):
            try:
                self._scrub_next_shard()
            except (StoreError, OSError) as error:
                log.warning("scrub_failed", extra={"reason": str(error)})
                self._stopping.wait(RETRY_SECONDS)

    def _seconds_until_due(self) -> float:
        """Return the number of seconds until the next shard is due."""
        elapsed = (clock.wall_ms() - self._report.started_ms) / 1000
        return 0.0 if self._report.directories else max(0.0, PASS_SECONDS - max(0.0, elapsed))

    def _scrub_next_shard(self) -> None:
        """Scrub the next shard directory.

        Raises:
            StoreError: the store failed, or too many blobs in a row were corrupt.
            OSError: a file could not be read or written.
        """
        if not self._report.directories:
            self._expire_quarantine()
            self._report = msgspec.structs.replace(self._report, started_ms=clock.wall_ms(), blobs=0, size_bytes=0)

        digests = self._list_next_shard()
        for digest in digests:
            due = clock.monotonic() + _seconds_per_blob(len(digests))
            self._check(digest)
            if self._stopping.wait(due - clock.monotonic()):
                return

        directories = self._report.directories + 1
        if directories == SHARDS:
            self._report = msgspec.structs.replace(self._report, directories=0, ended_ms=clock.wall_ms())
        else:
            self._report = msgspec.structs.replace(self._report, directories=directories)
        if directories == SHARDS or clock.monotonic() - self._saved_at >= SAVE_INTERVAL_SECONDS:
            self._save_report()

    def _list_next_shard(self) -> list[Digest]:
        """Return the digests in the next shard directory.

        An unreadable directory is treated as empty, because otherwise the scrub would never reach the later ones.

        Raises:
            StoreFailed: the store is unavailable, or there were too many failures in a row.
        """
        try:
            return self._blobs.list_shard(self._report.directories)
        except StoreUnavailable:
            raise
        except StoreFailed as error:
            self._consecutive_failures += 1
            if self._consecutive_failures > MAX_CONSECUTIVE_FAILURES:
                raise
            log.warning("directory_unreadable", extra={"reason": str(error)})
            return []

    def _check(self, digest: Digest) -> None:
        try:
            descriptor = open_direct(self._blobs.path(digest))
        except FileNotFoundError:
            return
        except OSError as error:
            if error.errno not in CORRUPTION_ERRNOS:
                raise
            log.warning("blob_unreadable", extra={"digest": str(digest), "reason": str(error)})
            return  # Skip the blob. Otherwise the scrub would never reach the later ones.
        try:
            size_bytes = os.fstat(descriptor).st_size
            reason = self._verifier.find_corruption(descriptor, digest)
            if reason:
                self._blobs.require_readable()  # An outage of the whole disk does not show that this blob is corrupt.
            self._consecutive_failures = self._consecutive_failures + 1 if reason else 0
            if self._consecutive_failures > MAX_CONSECUTIVE_FAILURES:
                raise StoreFailed(f"too many corrupt blobs in a row, check the disk and memory: {digest}: {reason}")
            if reason and self._blobs.quarantine(digest, os.fstat(descriptor).st_ino):
                count_quarantined(digest, reason)
                add_corrupt_blob(self._file, digest, reason)
        finally:
            os.close(descriptor)

        report = self._report
        self._report = msgspec.structs.replace(
            report, blobs=report.blobs + 1, size_bytes=report.size_bytes + size_bytes
        )

    def _pause_after_read(self, count: int) -> bool:
        """Wait as long as the rate requires after reading `count` bytes, and return whether the scrub is stopping."""
        now = clock.monotonic()
        self._due = max(self._due, now) + count / self._rate
        return self._stopping.wait(self._due - now)

    def _save_report(self) -> None:
        self._saved_at = clock.monotonic()
        save_progress(self._file, self._report)

    def _expire_quarantine(self) -> None:
        """Delete files that were quarantined long ago and have been replaced. A file that verifies is a blob again.

        A damaged file without a replacement is kept, because it may be all that is left of the blob.
        """
        oldest = clock.wall_ms() / 1000 - QUARANTINE_SECONDS
        for file in (self._blobs.directory / QUARANTINE_DIRECTORY).glob("*"):
            if file.stat().st_ctime >= oldest:
                continue
            with suppress(InvalidName, OSError):
                digest = Digest.parse(file.name.replace("-", ":", 1))
                if self._blobs.contains(digest):
                    file.unlink()
                    continue
                with open(open_direct(file), "rb") as opened:
                    reason = self._verifier.find_corruption(opened.fileno(), digest)
                if self._stopping.is_set():
                    return
                if not reason:
                    self._blobs.adopt(file, digest, file.stat().st_size)
                    log.warning("blob_reverified", extra={"digest": str(digest)})


def _seconds_per_blob(blobs_in_shard: int) -> float:
    if blobs_in_shard <= SMALL_SHARD_BLOBS:
        return MIN_SECONDS_PER_BLOB
    spread_seconds = min(SPREAD_SECONDS_PER_BLOB, MAX_SPREAD_SECONDS_PER_SHARD / blobs_in_shard)
    return max(MIN_SECONDS_PER_BLOB, spread_seconds)


CONTROLLER = Controller("scrub", scrub_store, on_every_member=True)
