"""The progress and results of the scrub, which re-reads a node's blobs to detect corruption.

The report is stored in a file, so that every process of the node can read it. The scrub writes its progress, and
gateways add the corrupt blobs that pulls have found.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from consensus.model.names import Digest
from consensus.system import clock
from consensus.system.locks import flock

MAX_LISTED = 20


class CorruptBlob(msgspec.Struct, frozen=True, kw_only=True):
    """A corrupt blob that was quarantined, with the time and the reason."""

    digest: str
    at_ms: int
    reason: str


class ScrubReport(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of the scrub, which re-reads every blob in the store to detect corruption.

    Attributes:
        started_ms: The start time of the latest pass.
        ended_ms: The end time of the last complete pass, or 0 if no pass has completed.
        directories: The number of store directories that the current pass has finished, or 0 between passes.
        blobs: The number of blobs that the latest pass has read.
        size_bytes: The number of bytes that the latest pass has read.
        corrupt_blobs: The total number of blobs that have ever been quarantined.
        corrupt: The most recently quarantined blobs, up to 20.
    """

    started_ms: int = 0
    ended_ms: int = 0
    directories: int = 0
    blobs: int = 0
    size_bytes: int = 0
    corrupt_blobs: int = 0
    corrupt: tuple[CorruptBlob, ...] = ()


def scrub_file(state_dir: Path) -> Path:
    """Return the path of the scrub report, which is next to the node's state directory."""
    return state_dir.with_name("scrub")


def read_scrub_report(file: Path) -> ScrubReport:
    """Read the scrub report from `file`. Return an empty report if the file is missing or damaged."""
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode(file.read_bytes(), type=ScrubReport)
    return ScrubReport()


def save_progress(file: Path, progress: ScrubReport) -> None:
    """Save the progress of the scrub, and keep the corrupt blobs that the file lists. Blocks, and raises OSError."""

    def merge(saved: ScrubReport) -> ScrubReport:
        return msgspec.structs.replace(progress, corrupt_blobs=saved.corrupt_blobs, corrupt=saved.corrupt)

    _update(file, merge)


def add_corrupt_blob(file: Path, digest: Digest, reason: str) -> None:
    """Add a blob that has just been quarantined to the report. Blocks, and raises OSError."""
    found = CorruptBlob(digest=str(digest), at_ms=clock.wall_ms(), reason=reason)

    def add(saved: ScrubReport) -> ScrubReport:
        recent = (found, *saved.corrupt)[:MAX_LISTED]
        return msgspec.structs.replace(saved, corrupt_blobs=saved.corrupt_blobs + 1, corrupt=recent)

    _update(file, add)


def _update(file: Path, change: Callable[[ScrubReport], ScrubReport]) -> None:
    with file.with_name(f"{file.name}.lock").open("ab") as lock:
        flock(lock.fileno())
        report = change(read_scrub_report(file))
        temporary = file.with_name(f"{file.name}.new")
        temporary.write_bytes(msgspec.json.encode(report))
        temporary.replace(file)
