"""The conversion of files into feeds, including damaged and hostile files."""

import gzip
import json
import random
import subprocess
import sys
import zipfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from node.features.security.inspection.advisories import feed, parts
from node.features.security.inspection.model import MAX_PART_BYTES, FeedSummary
from node.features.security.inspection.sandbox import InspectionFailed
from tests.support.security.advisories import convert_file, osv_record, osv_zip

MODIFIED_MS = 1_704_067_200_000
NEWEST = {"PyPI": MODIFIED_MS}
RECORDS = [osv_record(f"A-{n}", "PyPI", "demo", summary='é ] } " \\ \u2028 ✓') for n in range(30)]
LINES = "\n".join(json.dumps(each, ensure_ascii=False) for each in RECORDS).encode()
ARRAY = json.dumps(RECORDS, indent=1, ensure_ascii=False).encode()
EPSS = b"#model_version:v2025.03.14\r\ncve,epss,percentile\r\nCVE-2024-0001,0.12345,0.9\r\nCVE-2024-0002,nan,0\r\n"


def convert(directory: Path, content: bytes) -> tuple[FeedSummary, list[parts.FeedRecord | parts.ExploitRecord]]:
    (directory / "input").write_bytes(content)
    summary, paths = convert_file(directory / "input")
    return summary, [item for path in paths for item in parts.read_part(path, "test")]


@pytest.mark.parametrize("content", [LINES, ARRAY, gzip.compress(LINES), gzip.compress(ARRAY)], ids=range(4))
def test_every_format_gives_the_same_bytes(tmp_path: Path, content: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feed, "MAX_RECORD_BYTES", 700)  # Records then cross the boundaries of reads.
    (tmp_path / "input").write_bytes(content)
    summary, [part] = convert_file(tmp_path / "input")
    _, [expected] = convert_file(osv_zip(tmp_path / "all.zip", *RECORDS))
    assert summary == FeedSummary({"PyPI": 30}, 0, NEWEST)
    assert Path(part).read_bytes() == Path(expected).read_bytes()
    assert Path(part).read_bytes()[4:8] == bytes(4)  # The time in the gzip header.


def test_single_record(tmp_path: Path) -> None:
    assert convert(tmp_path, json.dumps(RECORDS[0], indent=2).encode())[0] == FeedSummary({"PyPI": 1}, 0, NEWEST)


@pytest.mark.parametrize("content", [EPSS, gzip.compress(EPSS)], ids=["plain", "gzip"])
def test_epss_is_rounded(tmp_path: Path, content: bytes) -> None:
    assert convert(tmp_path, content) == (FeedSummary({"EPSS": 1}, 1), [parts.ExploitRecord("CVE-2024-0001", 0.12)])


def test_kev(tmp_path: Path) -> None:
    content = json.dumps({"title": "KEV", "vulnerabilities": [{"cveID": "CVE-2021-44228"}, {"cveID": 1}]}, indent=2)
    assert convert(tmp_path, content.encode()) == (
        FeedSummary({"KEV": 1}, 1),
        [parts.ExploitRecord("CVE-2021-44228", None)],
    )


def test_unusable_records_are_counted(tmp_path: Path) -> None:
    changes: list[dict[str, Any]] = [
        *({"id": each} for each in (None, "", "a\nb", "x" * 200)),
        *({"modified": each} for each in (None, "yesterday")),
        *({"affected": each} for each in (7, [7], [], [{"package": {"ecosystem": "PyPI"}}])),
        {"affected": [{"package": {"ecosystem": "PyPI", "name": "a"}, "versions": [1]}]},
    ]
    bad = [json.dumps(RECORDS[0] | each) for each in changes]
    bad += [json.dumps(osv_record("A", "Android", "a")), "{broken", "7", "null", '{"a":' * 100_000]
    summary, _ = convert(tmp_path, "\n".join([*bad, json.dumps(RECORDS[0])]).encode())
    assert summary == FeedSummary({"PyPI": 1}, len(bad), NEWEST)


@pytest.mark.parametrize(
    "content",
    [b"", b"[]", b"{}", b"<html>", b"\xff" * 99, b"PK\x03\x04", b"[" * 100_000, ARRAY[:-1], gzip.compress(LINES)[:-9]],
    ids=range(9),
)
def test_damaged_or_useless_file_is_refused(tmp_path: Path, content: bytes) -> None:
    with pytest.raises(InspectionFailed, match="the file "):
        convert(tmp_path, content)


def test_corrupted_zip_raises_no_other_error(tmp_path: Path) -> None:
    original, refused = osv_zip(tmp_path / "all.zip", RECORDS[0]).read_bytes(), 0
    for position in range(len(original)):
        try:
            convert(tmp_path, original[:position] + bytes([original[position] ^ 0xA1]) + original[position + 1 :])
        except InspectionFailed:
            refused += 1
    assert refused > len(original) // 2


def test_zip64_gives_the_same_records(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An export needs this format from 65,536 records on."""
    expected = convert(tmp_path, json.dumps(RECORDS[:2]).encode())
    monkeypatch.setattr(zipfile, "ZIP64_LIMIT", 1)
    content = osv_zip(tmp_path / "all.zip", *RECORDS[:2]).read_bytes()
    assert b"PK\6\6" in content
    assert convert(tmp_path, content) == expected

    for position in range(len(content) - 200, len(content)):
        with suppress(InspectionFailed):
            assert convert(tmp_path, content[:position] + b"\xff" + content[position + 1 :])[1] != []


def test_bombs_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feed, "MAX_RECORD_BYTES", 10_000)
    record = RECORDS[0] | {"details": " " * 3_000_000}
    for content in (osv_zip(tmp_path / "all.zip", record).read_bytes(), gzip.compress(json.dumps(record).encode())):
        with pytest.raises(InspectionFailed, match="more than 200 times its size"):
            convert(tmp_path, content)


def test_large_and_bzip2_entries_are_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feed, "MAX_RECORD_BYTES", 10_000)
    path = osv_zip(tmp_path / "all.zip", RECORDS[0], RECORDS[1] | {"details": " " * 10_000})
    with zipfile.ZipFile(path, "a") as archive:
        archive.writestr("other.json", json.dumps(RECORDS[2]), zipfile.ZIP_BZIP2)
    assert convert_file(path)[0] == FeedSummary({"PyPI": 1}, 2, NEWEST)


@pytest.mark.e2e
def test_parts_are_limited_in_size_and_number(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    generator, lines = random.Random(1), []
    for number, count in enumerate([2000, 2000, 2000, 6000]):
        versions = [generator.randbytes(200).hex() for _ in range(count)]
        affected = [{"package": {"ecosystem": "npm", "name": "a"}, "versions": versions}]
        lines.append(json.dumps(RECORDS[number] | {"affected": affected}))
    (path := tmp_path / "input").write_text("\n".join(lines))
    summary, paths = convert_file(path)
    assert summary == FeedSummary({"npm": 3}, 1, {"npm": MODIFIED_MS})
    assert [len(parts.read_part(each, "test")) for each in paths] == [2, 1]
    assert all(Path(each).stat().st_size <= MAX_PART_BYTES for each in paths)
    monkeypatch.setattr(parts, "MAX_PARTS", 1)
    with pytest.raises(InspectionFailed, match="import each ecosystem separately"):
        convert_file(path)


def test_compressible_parts_stay_readable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "MAX_UNPACKED_PART_BYTES", 200_000)
    assert len(convert(tmp_path, b"\n".join([LINES] * 70))[1]) == 2100


def test_conversion_does_not_load_the_libraries_for_matching() -> None:
    script = "import sys, node.features.security.inspection.advisories.feed\n"
    script += "assert not {'univers', 'packageurl'} & {*sys.modules}"
    subprocess.run([sys.executable, "-c", script], check=True, cwd=Path(__file__).parents[6])
