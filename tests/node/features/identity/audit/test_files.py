"""The bisection with which a scan of the audit files skips the records before its start time."""

from __future__ import annotations

import random
from pathlib import Path

import msgspec
import pytest

from consensus.state.commands.base import MAX_TIME_MS
from node.features.identity.audit import files
from node.telemetry.audit import AuditRecord
from node.telemetry.logs import timestamp

FIRST_MS, COUNT = 1_700_000_000_000, 8000


def scan(directory: Path, since_ms: int, *, bisect: bool) -> tuple[list[AuditRecord], int]:
    """Return the records from a time on, which are read in several pages, and the number of records examined."""
    since, examined, position = timestamp(since_ms), list[AuditRecord](), files.START
    times_ms, found = (since_ms if bisect else 0, MAX_TIME_MS), list[AuditRecord]()

    def select(record: AuditRecord) -> bool:
        examined.append(record)
        return record.time >= since

    while True:
        page = files.scan_files(directory, "eu-1", position, 100_000, select=select, times_ms=times_ms)
        found, position = found + [record for _, record in page.records], page.end
        if page.reached is None:
            return found, len(examined)


@pytest.mark.parametrize("damaged_share", [0, 0.02, 0.6])
def test_bisection_finds_the_same_records_as_a_full_scan(tmp_path: Path, damaged_share: float) -> None:
    rng, lines = random.Random(1), []
    damage = [b"", b"\xff\0", b'{"time":"2023', b"[]"] * 20 + [b"x" * (2 * files.MAX_LINE_BYTES + 1)]
    for number in range(COUNT):
        record = AuditRecord(
            timestamp(FIRST_MS + 30 * number - rng.randrange(files.MAX_DELAY_MS)), "pull", detail="x" * 80
        )
        lines.append(rng.choice(damage) if rng.random() < damaged_share else msgspec.json.encode(record))
    (tmp_path / "1.jsonl").write_bytes(b"\n".join(lines) + b'\n{"time":')
    everything, total = scan(tmp_path, 0, bisect=False)
    for number in (0, COUNT // 3, COUNT // 2, COUNT - 500, COUNT * 2):
        since_ms = FIRST_MS + 30 * number
        found, examined = scan(tmp_path, since_ms, bisect=True)
        assert found == [each for each in everything if each.time >= timestamp(since_ms)]
    assert damaged_share or examined < total / 10
