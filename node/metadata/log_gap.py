"""The check whether the state of a standalone node lacks entries of its log. It only reads, and takes no lock."""

from __future__ import annotations

from pathlib import Path

from consensus.errors import InvalidCommand, LogCorrupt
from consensus.log import segments
from consensus.state.commands.codec import decode

UNKNOWN_TIME_MS = 0


def first_unapplied_ms(log_dir: Path, applied: int) -> int | None:
    """Return the Unix time at which the entry after index `applied` was proposed, or None if there is no such entry.

    The result is UNKNOWN_TIME_MS if the log may have that entry, but it cannot be read. The call blocks while it reads
    one segment.
    """
    try:
        paths = sorted(path for path in log_dir.glob("*.log") if path.stem.isdecimal())
        earlier = [path for path in paths if int(path.stem) <= applied + 1]
        if not earlier:
            return UNKNOWN_TIME_MS
        time_ms = _search_segment(earlier[-1], applied)
    except OSError, LogCorrupt, InvalidCommand:
        return UNKNOWN_TIME_MS

    has_later_segment = len(earlier) < len(paths)
    return UNKNOWN_TIME_MS if time_ms is None and has_later_segment else time_ms


def _search_segment(path: Path, applied: int) -> int | None:
    with path.open("rb") as file:
        salt = segments.read_salt(file, path, int(path.stem))
        end = segments.HEADER_BYTES
        for offset, index, payload in segments.read_records(file, salt, end):
            if index > applied:
                return decode(payload).time_ms
            end = offset + segments.RECORD_HEADER_BYTES + len(payload)

        is_corrupt = segments.find_corruption_evidence(file, salt, end) is not None
    return UNKNOWN_TIME_MS if is_corrupt else None
