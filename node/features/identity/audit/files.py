"""Reading this member's audit files, which `node.telemetry.audit` writes, and deleting the ones that have expired."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated, BinaryIO

import msgspec
from msgspec import Meta

from consensus.errors import DECODE_ERRORS
from consensus.state.commands import MAX_TIME_MS
from consensus.system import clock
from node.management.controllers import Controller, ControllerContext
from node.schemas.base import Schema
from node.telemetry.audit import AUDIT_DIRECTORY, CATEGORIES, AuditRecord, audit_files
from node.telemetry.logs import timestamp

MAX_LINE_BYTES = 16_384
MAX_SCANNED_BYTES = 2 * 1024**2
MAX_DELAY_MS = 60_000  # How far the times within one file are assumed to be out of order at most.
EXPIRY_SECONDS = 60.0

_Number = Annotated[int, Meta(ge=0, le=MAX_TIME_MS)]
Position = tuple[_Number, _Number]  # The number in a file's name, and an offset in that file.
START = (0, 0)

_decode = msgspec.json.Decoder(AuditRecord).decode


class AuditScan(Schema, frozen=True):
    """The records that were selected from a part of one source, in the source's order.

    Attributes:
        records: Each record, with the position from which it would be read again.
        end: The position from which to continue.
        reached: The latest time that was scanned, or None if the source has no more records.
    """

    records: list[tuple[Position, AuditRecord]]
    end: Position
    reached: str | None


def scan_files(
    directory: Path,
    member: str,
    position: Position,
    max_bytes: int,
    *,
    select: Callable[[AuditRecord], bool] = lambda _: True,
    times_ms: tuple[int, int] = (0, MAX_TIME_MS),
) -> AuditScan:
    """Return about `max_bytes` of the selected records of a category, and skip lines that are damaged.

    This blocks, and reads at most about MAX_SCANNED_BYTES. It skips the parts of files that lie outside `times_ms`.
    """
    records: list[tuple[Position, AuditRecord]] = []
    scanned = 0
    reached = ""
    too_late = timestamp(min(times_ms[1] + MAX_DELAY_MS, MAX_TIME_MS))
    for file in audit_files(directory):
        number = int(file.stem)
        for offset, line in _lines(file, position, times_ms[0]) if number >= position[0] else ():
            if scanned >= MAX_SCANNED_BYTES or (records and max_bytes <= 0):
                return AuditScan(records=records, end=position, reached=reached)
            position = (number, offset + len(line))
            scanned = scanned + len(line)
            try:
                record = _decode(line)
            except DECODE_ERRORS:
                continue
            if record.time > too_late:
                break
            reached = max(reached, record.time)
            if select(record):
                record = msgspec.structs.replace(record, id=f"{member}/{directory.name}/{number}/{offset}")
                records.append(((number, offset), record))
                max_bytes -= len(line) + 2 * len(record.id)
    return AuditScan(records=records, end=position, reached=None)


def _lines(file: Path, position: Position, since_ms: int) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and content of each line after `position`, except for one that is still being written."""
    with suppress(FileNotFoundError), file.open("rb") as stream:
        if 1000 * file.stat().st_mtime + MAX_DELAY_MS >= since_ms:
            size = file.stat().st_size
            start = min(position[1], size) if int(file.stem) == position[0] else 0
            offset = stream.seek(_skip_older(stream, start, size, timestamp(max(since_ms - MAX_DELAY_MS, 0))))
            while (line := stream.readline(MAX_LINE_BYTES)).endswith(b"\n") or len(line) == MAX_LINE_BYTES:
                yield offset, line
                offset += len(line)


def _skip_older(stream: BinaryIO, start: int, stop: int, time: str) -> int:
    """Return the offset of a line shortly before the first record at `time`, by bisection between two offsets."""
    while stop - start > 4 * MAX_LINE_BYTES:
        middle = stream.seek((start + stop) // 2)
        offset = middle + len(stream.readline(MAX_LINE_BYTES))
        try:
            is_older = _decode(stream.readline(MAX_LINE_BYTES)).time < time
        except DECODE_ERRORS:
            is_older = False
        start, stop = (offset, stop) if is_older else (start, middle)
    return start


async def expire_files(context: ControllerContext) -> None:
    """Delete the audit files whose last record is older than `audit.max_age_seconds`."""
    config = context.config

    def expired() -> Iterator[Path]:
        now_ms = clock.cluster_ms()
        for category in CATEGORIES:
            for file in audit_files(config.data / AUDIT_DIRECTORY / category):
                with suppress(FileNotFoundError):
                    written_ms = 1000 * file.stat().st_mtime
                    if written_ms < now_ms - 1000 * config.audit.max_age_seconds:
                        yield file
                    elif not clock.is_future(written_ms, now_ms):
                        break  # A later file that looks older was written under a slow clock.

    while True:
        await asyncio.sleep(EXPIRY_SECONDS)
        if (files := await asyncio.to_thread(lambda: [*expired()])) and await context.is_clock_in_sync():
            for file in files:
                await asyncio.to_thread(file.unlink, missing_ok=True)


CONTROLLER = Controller("audit-expiry", expire_files, on_every_member=True)
