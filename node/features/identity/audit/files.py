"""Reading this member's audit files, which `node.telemetry.audit` writes, and deleting the ones that have expired."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Annotated, BinaryIO, NamedTuple

import msgspec
from msgspec import Meta

from consensus.errors import DECODE_ERRORS
from consensus.state.commands.base import MAX_TIME_MS
from consensus.state.commands.usage import DAY_MS
from consensus.system import clock
from node.cluster.former_members import former_members
from node.features.identity.pulls.queries import CONSUMER_DAYS
from node.management.controllers import Controller, ControllerContext
from node.replicator.incoming import USAGE_FILE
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


class ScannedRecord(NamedTuple):
    """A record, and the position from which it would be read again."""

    position: Position
    record: AuditRecord


class AuditScan(Schema, frozen=True):
    """The records that were selected from a part of one source, in the source's order.

    Attributes:
        end: The position from which to continue.
        reached: The latest time that was scanned, or None if the source has no more records.
    """

    records: list[ScannedRecord]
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
    records: list[ScannedRecord] = []
    scanned_bytes = 0
    reached = ""
    since_ms, until_ms = times_ms
    too_late = timestamp(min(until_ms + MAX_DELAY_MS, MAX_TIME_MS))

    for file in audit_files(directory):
        number = int(file.stem)
        for offset, line in _lines(file, position, since_ms):
            is_full = bool(records) and max_bytes <= 0
            if is_full or scanned_bytes >= MAX_SCANNED_BYTES:
                return AuditScan(records=records, end=position, reached=reached)

            position = (number, offset + len(line))
            scanned_bytes += len(line)
            try:
                record = _decode(line)
            except DECODE_ERRORS:
                continue
            if record.time > too_late:
                break

            reached = max(reached, record.time)
            if select(record):
                record = msgspec.structs.replace(record, id=f"{member}/{directory.name}/{number}/{offset}")
                records.append(ScannedRecord((number, offset), record))
                max_bytes -= len(line) + 2 * len(record.id)
    return AuditScan(records=records, end=position, reached=None)


def _lines(file: Path, position: Position, since_ms: int) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and content of each line after `position`, except for one that is still being written."""
    first_number, first_offset = position
    number = int(file.stem)
    if number < first_number:
        return

    with suppress(FileNotFoundError), file.open("rb") as stream:
        status = file.stat()
        if 1000 * status.st_mtime + MAX_DELAY_MS < since_ms:
            return

        start = min(first_offset, status.st_size) if number == first_number else 0
        earliest = timestamp(max(since_ms - MAX_DELAY_MS, 0))
        offset = stream.seek(_skip_older(stream, start, status.st_size, earliest))
        while line := stream.readline(MAX_LINE_BYTES):
            is_unfinished = not line.endswith(b"\n") and len(line) < MAX_LINE_BYTES
            if is_unfinished:
                return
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

        if is_older:
            start = offset
        else:
            stop = middle
    return start


async def expire_files(context: ControllerContext) -> None:
    """Delete the audit files whose last record is older than `audit.max_age_seconds`, and old consumers too."""
    config = context.config

    def expired() -> Iterator[Path]:
        now_ms = clock.cluster_ms()
        formers = [former.directory for former in former_members(config.data)]
        for directory in formers:
            consumers = directory / USAGE_FILE
            with suppress(FileNotFoundError):
                if 1000 * consumers.stat().st_mtime < now_ms - CONSUMER_DAYS * DAY_MS:
                    yield consumers
        for root, category in product((config.data, *formers), CATEGORIES):
            for file in audit_files(root / AUDIT_DIRECTORY / category):
                with suppress(FileNotFoundError):
                    written_ms = 1000 * file.stat().st_mtime
                    if written_ms < now_ms - 1000 * config.audit.max_age_seconds:
                        yield file
                    elif not clock.is_future(written_ms, now_ms):
                        break  # A later file that looks older was written under a slow clock.

    while True:
        await asyncio.sleep(EXPIRY_SECONDS)
        files = await asyncio.to_thread(lambda: list(expired()))
        if files and await context.is_clock_in_sync():
            for file in files:
                await asyncio.to_thread(file.unlink, missing_ok=True)


CONTROLLER = Controller("audit-expiry", expire_files, on_every_member=True)
