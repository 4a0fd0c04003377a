"""The write-ahead log: numbered, checksummed and synced records, stored in segment files.

Guarantees:

- When `append` returns, its entries are on disk and survive a power loss. Each call makes one write and one sync,
  however many entries it has. A crash during the call leaves a prefix of its entries, possibly empty.
- Opening the log truncates a torn write, which was never acknowledged. It raises LogCorrupt if acknowledged data is
  corrupt.
- The log survives a full disk. None of the failed call's entries stay in the log, and later calls succeed once there is
  space.
- A failed sync is permanent. The kernel may have dropped the dirty pages and would report the next sync as successful.
  The log therefore rejects all further changes, and only a new process that reads the disk can determine its content.

Entries are numbered 1, 2, 3, ... without gaps. Only one thread may append. Any thread may read, compact or query the
indexes.
"""

from __future__ import annotations

import errno
import logging
import os
import threading
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from consensus.errors import LogCompacted, LogCorrupt, LogError, LogFull, LogUnavailable
from consensus.log import segments
from consensus.log.port import MAX_BATCH_BYTES, MAX_BATCH_ENTRIES, Entry
from consensus.system import disk, entropy, heartbeats
from consensus.system.dirlock import lock_directory

DEFAULT_SEGMENT_BYTES = 64 * 1024 * 1024

_DISK_FULL_ERRNOS = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
_SEEK_POINT_BYTES = 64 * 1024
_READ_BUFFER_BYTES = 256 * 1024
_TEMP_SUFFIX = ".new"

_logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _Segment:
    """The in-memory description of one segment file.

    `end` is the length of the part that contains synced records. `last_index` is the index of the last of them, or
    `first_index` - 1 while the segment is empty. `seek_points` is a sparse index of (index, offset) pairs, about
    _SEEK_POINT_BYTES apart, at which a read can start.
    """

    path: Path
    first_index: int
    salt: int
    last_index: int
    end: int = segments.HEADER_BYTES
    seek_points: list[tuple[int, int]] = field(default_factory=list)

    def add_seek_point(self, index: int, offset: int) -> None:
        if not self.seek_points or offset - self.seek_points[-1][1] >= _SEEK_POINT_BYTES:
            self.seek_points.append((index, offset))

    def offset_before(self, index: int) -> int:
        position = bisect_right(self.seek_points, index, key=lambda seek_point: seek_point[0])
        return self.seek_points[position - 1][1] if position else segments.HEADER_BYTES


class Wal:
    """A write-ahead log in one directory, locked by one process."""

    def __init__(self, directory: Path, segment_bytes: int, lock_fd: int, recovered: tuple[_Segment, ...]) -> None:
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._lock_fd = lock_fd
        self._segments_lock = threading.Lock()  # Held while `_segments` is replaced.
        self._segments = recovered
        self._last_index = recovered[-1].last_index if recovered else 0
        self._active_fd = -1
        self._failure: str | None = None

    @classmethod
    def open(cls, directory: Path, *, segment_bytes: int = DEFAULT_SEGMENT_BYTES, lock_seconds: float = 10.0) -> Self:
        """Open or create the log in `directory`.

        This reads the whole log once, which takes about one second per 256 MiB.

        Raises:
            LogCorrupt: the log is corrupt.
            LogFull: the disk is full.
            LogUnavailable: another process still holds the lock after `lock_seconds`, or the disk failed.
        """
        lock_fd = None
        try:
            directory.mkdir(parents=True, exist_ok=True)
            lock_fd = lock_directory(directory, lock_seconds)
            wal = cls(directory, segment_bytes, lock_fd, _recover(directory))
            if wal._segments:
                wal._open_active_segment(wal._segments[-1].path)
            else:
                wal._start_segment(1)
        except BaseException as error:
            if lock_fd is not None:
                os.close(lock_fd)
            if isinstance(error, OSError):
                raise LogUnavailable(f"cannot open the log in {directory}: {error}") from error
            raise
        return wal

    @property
    def first_index(self) -> int:
        """The lowest retained index, or `last_index` + 1 if the log is empty."""
        return self._segments[0].first_index

    @property
    def last_index(self) -> int:
        """The highest index that is on disk, or 0 if the log has never had an entry."""
        return self._last_index

    def append(self, payloads: Sequence[bytes]) -> int:
        """Write and sync the entries, and return the index of the first. The others follow it consecutively.

        Each payload must be at most `segments.MAX_ENTRY_BYTES` long.

        Raises:
            LogFull: none of the entries is in the log, and none will appear there later.
            LogUnavailable: the log has failed permanently. The entries may or may not be in it.
        """
        if self._failure is not None:
            raise LogUnavailable(self._failure)

        if self._segments[-1].end >= self._segment_bytes:
            self._start_segment(self._last_index + 1)
        segment = self._segments[-1]
        parts: list[bytes] = []
        for index, payload in enumerate(payloads, start=self._last_index + 1):
            parts.append(segments.encode_record_header(index, payload, durable=segment.end, salt=segment.salt))
            parts.append(payload)

        self._write(segment, b"".join(parts))
        first_index = self._last_index + 1
        for payload in payloads:
            segment.last_index += 1
            segment.add_seek_point(segment.last_index, segment.end)
            segment.end += segments.RECORD_HEADER_BYTES + len(payload)
        self._last_index = segment.last_index
        return first_index

    def read(self, after: int) -> tuple[Entry, ...]:
        """Return a batch of the entries after `after`. The batch is empty only if there are no such entries.

        A batch has at most MAX_BATCH_ENTRIES entries and about MAX_BATCH_BYTES.

        Raises:
            LogCompacted: the entries have been compacted.
            LogCorrupt: the log was corrupted after it was opened.
            LogUnavailable: the disk failed.
        """
        log_end = self._last_index
        current_segments = self._segments
        if after + 1 < current_segments[0].first_index:
            raise LogCompacted(
                f"cannot read the entries after {after}: the log is compacted up to "
                f"{current_segments[0].first_index - 1}"
            )
        if after >= log_end:
            return ()

        position = bisect_right(current_segments, after + 1, key=lambda segment: segment.first_index) - 1
        segment = current_segments[position]
        last_index = current_segments[position + 1].first_index - 1 if position + 1 < len(current_segments) else log_end
        try:
            return _read_batch(segment, after, last_index)
        except FileNotFoundError:
            if segment.first_index < self.first_index:
                raise LogCompacted(f"cannot read the entries after {after}: they were just compacted") from None
            raise LogCorrupt(f"{segment.path} was deleted while the node was running; restart the node") from None
        except OSError as error:
            raise LogUnavailable(f"cannot read {segment.path}: {error}") from error

    def compact(self, upto: int, *, keep_bytes: int = 0) -> None:
        """Delete whole segments whose entries are all <= `upto`, oldest first.

        The active segment is never deleted. Deletion stops before the remaining segments would total less than
        `keep_bytes`.

        Raises:
            LogUnavailable: the log is closed or has failed, or the disk failed.
        """
        with self._segments_lock:
            if self._failure is not None:
                raise LogUnavailable(self._failure)
            remaining_bytes = sum(segment.end for segment in self._segments)
            for segment in self._segments[:-1]:
                remaining_bytes -= segment.end
                if segment.last_index > upto or remaining_bytes < keep_bytes:
                    return
                self._segments = self._segments[1:]
                self._remove(segment)

    def truncate(self, after: int) -> None:
        """Durably remove the entries after `after`.

        Raft uses this to discard conflicting, uncommitted entries. A crash during the call may leave some of the
        entries, but never a gap.

        Raises:
            LogUnavailable: the log has failed permanently.
            LogCorrupt: the entries up to `after` cannot be read. Nothing was removed.
            ValueError: `after` has been compacted.
        """
        if self._failure is not None:
            raise LogUnavailable(self._failure)
        if after >= self._last_index:
            return

        with self._segments_lock:
            if after < self.first_index - 1:
                raise ValueError(f"cannot truncate after entry {after}: the log starts at {self.first_index}")
            try:
                remaining = [segment for segment in self._segments if segment.first_index <= after + 1]
                segment = _truncated_segment(remaining[-1], after)
                self._last_index = after
                self._drop_segments(self._segments[len(remaining) :])
                self._open_active_segment(segment.path)
                marker = segments.write_truncate_marker(segment.path, segment.end)
                os.ftruncate(self._active_fd, segment.end)
                disk.sync_data(self._active_fd)
                segments.remove_truncate_markers([marker])
            except OSError as error:
                raise self.fail(
                    f"cannot truncate the log in {self._directory}: {error}; the log has failed permanently"
                ) from error
            self._segments = (*remaining[:-1], segment)

    def reset(self, first_index: int) -> None:
        """Remove all entries. The next appended entry gets the index `first_index`.

        A crash during the call leaves all entries, a prefix of them, or none. No reads may run concurrently.

        Raises:
            LogFull: the disk has no space for a new segment.
            LogUnavailable: the log has failed permanently.
        """
        if self._failure is not None:
            raise LogUnavailable(self._failure)

        try:
            with self._segments_lock:
                self._drop_segments(self._segments)
        except OSError as error:
            raise self.fail(
                f"cannot reset the log in {self._directory}: {error}; the log has failed permanently"
            ) from error

        self._last_index = first_index - 1
        self._start_segment(first_index)
        with self._segments_lock:
            self._segments = self._segments[-1:]

    def _drop_segments(self, dropped: Sequence[_Segment]) -> None:
        """Delete the given trailing segments, newest first, so that a crash leaves no gap."""
        if dropped and self._active_fd >= 0:
            os.close(self._active_fd)
            self._active_fd = -1
        for segment in reversed(dropped):
            segment.path.unlink(missing_ok=True)
            disk.sync_directory(self._directory)

    def _remove(self, segment: _Segment) -> None:
        try:
            segment.path.unlink(missing_ok=True)
            # Sync after each deletion, so that a crash cannot restore an older segment without the ones that follow it.
            disk.sync_directory(self._directory)
        except OSError as error:
            raise LogUnavailable(f"cannot compact the log in {self._directory}: {error}") from error

    def fail(self, reason: str) -> LogUnavailable:
        """Mark the log as failed, so that every later append is rejected with `reason`.

        Return the error to raise.
        """
        self._failure = reason
        return LogUnavailable(reason)

    def close(self) -> None:
        """Close the files and unlock the directory.

        Idempotent. No sync is needed, because `append` always syncs.
        """
        with self._segments_lock:
            self._failure = self._failure or "the log is closed"
            for descriptor in (self._active_fd, self._lock_fd):
                if descriptor >= 0:
                    os.close(descriptor)
            self._active_fd = self._lock_fd = -1

    def _open_active_segment(self, path: Path) -> None:
        if self._active_fd < 0:
            self._active_fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)

    def _write(self, segment: _Segment, content: bytes) -> None:
        try:
            disk.write_all(self._active_fd, content, segment.end)
        except OSError as error:
            self._undo_failed_write(segment, error)
            raise LogFull(f"no disk space to append to the log in {self._directory}: {error.strerror}") from error
        try:
            disk.sync_data(self._active_fd)
        except OSError as error:
            raise self.fail(f"cannot sync {segment.path}: {error}; the log has failed permanently") from error

    def _undo_failed_write(self, segment: _Segment, cause: OSError) -> None:
        """Truncate the segment to its previous length after a write that failed for lack of space.

        The truncation is synced, because the guarantee of LogFull (the entries never appear in the log) must survive a
        power loss. Any other write error fails the log permanently.
        """
        if cause.errno not in _DISK_FULL_ERRNOS:
            raise self.fail(f"cannot write {segment.path}: {cause}; the log has failed permanently") from cause
        try:
            os.ftruncate(self._active_fd, segment.end)
            disk.sync_data(self._active_fd)
        except OSError as error:
            raise self.fail(
                f"cannot undo a failed write to {segment.path}: {error}; the log has failed permanently"
            ) from error

    def _start_segment(self, first_index: int) -> None:
        """Create a new segment and make it the active one.

        The file gets its final name only after its header is on disk. Both the header and the name are durable before
        any record in the segment is acknowledged.
        """
        path = self._directory / segments.segment_name(first_index)
        temp_path = path.with_suffix(_TEMP_SUFFIX)
        salt = int.from_bytes(entropy.token_bytes(4), "little")
        descriptor = -1
        try:
            descriptor = os.open(temp_path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
            disk.write_all(descriptor, segments.encode_header(first_index, salt), 0)
        except OSError as error:
            raise self._abort_new_segment(descriptor, temp_path, error) from error

        try:
            disk.sync_file(descriptor)
            temp_path.rename(path)
            disk.sync_directory(self._directory)
        except OSError as error:
            os.close(descriptor)
            raise self.fail(f"cannot make {path} durable: {error}; the log has failed permanently") from error

        if self._active_fd >= 0:
            os.close(self._active_fd)
        self._active_fd = descriptor
        with self._segments_lock:
            self._segments = (*self._segments, _Segment(path, first_index, salt, first_index - 1))

    def _abort_new_segment(self, descriptor: int, temp_path: Path, cause: OSError) -> LogError:
        if descriptor >= 0:
            os.close(descriptor)
            temp_path.unlink(missing_ok=True)
        if cause.errno in _DISK_FULL_ERRNOS:
            return LogFull(f"no disk space for a new log segment in {self._directory}: {cause.strerror}")
        return self.fail(f"cannot create {temp_path}: {cause}; the log has failed permanently")


def _read_batch(segment: _Segment, after: int, last_index: int) -> tuple[Entry, ...]:
    batch: list[Entry] = []
    size = 0
    with segment.path.open("rb", buffering=_READ_BUFFER_BYTES) as file:
        for _, index, payload in segments.read_records(file, segment.salt, segment.offset_before(after + 1)):
            if index > after:
                batch.append(Entry(index, payload))
                size += len(payload)
            if index >= last_index or len(batch) >= MAX_BATCH_ENTRIES or size >= MAX_BATCH_BYTES:
                break
    if not batch:
        raise LogCorrupt(
            segments.corruption_message(segment.path, segment.offset_before(after + 1), f"entry {after + 1} is corrupt")
        )
    return tuple(batch)


def _truncated_segment(segment: _Segment, last_index: int) -> _Segment:
    end = segments.HEADER_BYTES
    last_read = segment.first_index - 1
    with segment.path.open("rb", buffering=_READ_BUFFER_BYTES) as file:
        for offset, index, payload in segments.read_records(file, segment.salt, segment.offset_before(last_index + 1)):
            if index > last_index:
                last_read = index - 1
                end = offset
                break
            last_read = index
            end = offset + segments.RECORD_HEADER_BYTES + len(payload)
    if last_read != last_index:
        raise LogCorrupt(
            segments.corruption_message(segment.path, end, f"the entries up to {last_index} cannot be read back")
        )
    seek_points = [(index, offset) for index, offset in segment.seek_points if index <= last_index]
    return _Segment(segment.path, segment.first_index, segment.salt, last_index, end, seek_points)


@heartbeats.long_job("verification of the log")
def _recover(directory: Path) -> tuple[_Segment, ...]:
    """Read and verify every segment, and truncate a torn write at the end of the last one."""
    for temp_path in directory.glob(f"*{_TEMP_SUFFIX}"):
        temp_path.unlink()
    truncate_markers = segments.resume_truncations(directory)
    paths = sorted(path for path in directory.glob("*.log") if path.stem.isdecimal() and len(path.stem) == 20)
    # The previous process may have been killed after it wrote these files but before it synced them. Everything that is
    # read below counts as committed, so it must be on disk and must be read from the disk.
    disk.sync_directory(directory.parent)
    disk.sync_directory(directory)
    if paths:
        _sync_and_drop_cache(paths[-1])

    # There is at most one marker, and it is for the newest segment, which was just synced.
    segments.remove_truncate_markers(truncate_markers)
    recovered: list[_Segment] = []
    for path in paths:
        segment = _recover_segment(path, is_last=path == paths[-1])
        if recovered and segment.first_index != recovered[-1].last_index + 1:
            missing = (
                f"entries {recovered[-1].last_index + 1} to {segment.first_index - 1} are missing before this segment"
            )
            raise LogCorrupt(segments.corruption_message(path, 0, missing))
        recovered.append(segment)
    return tuple(recovered)


def _sync_and_drop_cache(path: Path) -> None:
    with path.open("rb+", buffering=0) as file:
        disk.sync_data(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _recover_segment(path: Path, *, is_last: bool) -> _Segment:
    first_index = int(path.stem)
    with path.open("rb+", buffering=_READ_BUFFER_BYTES) as file:
        segment = _Segment(path, first_index, segments.read_salt(file, path, first_index), first_index - 1)
        for offset, index, payload in segments.read_records(file, segment.salt, segments.HEADER_BYTES):
            if index != segment.last_index + 1:
                raise LogCorrupt(
                    segments.corruption_message(path, offset, f"entry {index} follows entry {segment.last_index}")
                )
            segment.add_seek_point(index, offset)
            segment.last_index = index
            segment.end = offset + segments.RECORD_HEADER_BYTES + len(payload)
        size = os.fstat(file.fileno()).st_size
        if segment.end == size:
            return segment
        evidence_offset = segments.find_corruption_evidence(file, segment.salt, segment.end)
        if evidence_offset is not None or not is_last:
            evidence = (
                f"valid records follow at offset {evidence_offset}"
                if evidence_offset is not None
                else "later segments follow it"
            )
            problem = f"the record after entry {segment.last_index} is corrupt, and {evidence}"
            raise LogCorrupt(segments.corruption_message(path, segment.end, problem))
        _logger.warning(
            "wal_tail_truncated", extra={"path": str(path), "offset": segment.end, "bytes": size - segment.end}
        )
        os.ftruncate(file.fileno(), segment.end)
        disk.sync_data(file.fileno())
    return segment
