"""Tests of write-ahead log recovery: torn writes are truncated, corruption is rejected, and a prefix survives."""

import os
import shutil
import zlib
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.errors import LogCompacted, LogCorrupt
from consensus.log import segments
from consensus.log.wal import Wal
from tests.support.consensus.wal_files import files, opened, read_all
from tests.support.seeds import examples

SEGMENT_BYTES = 400  # Room for three or four of the records below.
PAYLOAD = b"0123456789" * 6


def payload_of(index: int) -> bytes:
    return b"%03d" % index + PAYLOAD


@dataclass(frozen=True)
class WrittenLog:
    """A log on disk, with the offset of every record in each segment."""

    directory: Path
    offsets: dict[Path, list[int]]


@pytest.fixture
def written(tmp_path: Path) -> WrittenLog:
    """A log of three segments, in which each record was synced before the next was written."""
    directory = tmp_path / "wal"
    with opened(directory, SEGMENT_BYTES) as wal:
        while len(files(directory)) < 3 or files(directory)[-1].stat().st_size < SEGMENT_BYTES:
            wal.append([payload_of(wal.last_index + 1)])
    size = segments.RECORD_HEADER_BYTES + len(payload_of(1))
    return WrittenLog(
        directory, {path: list(range(segments.HEADER_BYTES, path.stat().st_size, size)) for path in files(directory)}
    )


# The offset of one byte in each field of a record.
FIELDS = {
    "magic": 0,
    "length": 4,
    "length, high": 7,
    "index": 8,
    "durable": 16,
    "payload checksum": 24,
    "header checksum": 28,
    "payload": segments.RECORD_HEADER_BYTES,
    "end of payload": segments.RECORD_HEADER_BYTES + len(payload_of(1)) - 1,
}


def flip(path: Path, offset: int) -> None:
    with path.open("rb+") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes((byte ^ 0x41,)))


@pytest.mark.e2e
@pytest.mark.parametrize("field", FIELDS)
@pytest.mark.parametrize("record", ["first", "middle", "last"])
@pytest.mark.parametrize("segment", ["first", "middle", "last"])
def test_flipped_byte_is_rejected_unless_it_could_be_a_torn_write(
    written: WrittenLog, segment: str, record: str, field: str
) -> None:
    position = {"first": 0, "middle": 1, "last": -1}
    path = files(written.directory)[position[segment]]
    offset = written.offsets[path][position[record]]
    flip(path, offset + FIELDS[field])
    before = path.read_bytes()
    if segment == record == "last":
        with opened(written.directory, SEGMENT_BYTES) as wal:
            assert len(read_all(wal)) == wal.last_index == sum(map(len, written.offsets.values())) - 1
        assert path.stat().st_size == offset
        return
    with pytest.raises(LogCorrupt) as raised:
        Wal.open(written.directory, segment_bytes=SEGMENT_BYTES)
    assert str(path) in str(raised.value)
    assert f"offset {offset}:" in str(raised.value)
    assert "restore" in str(raised.value)
    assert "rejoin" in str(raised.value)
    assert path.read_bytes() == before


@pytest.mark.parametrize("offset", range(0, segments.HEADER_BYTES, 3))
@pytest.mark.parametrize("segment", [0, 1, -1])
def test_corrupt_segment_header_is_rejected(written: WrittenLog, segment: int, offset: int) -> None:
    path = files(written.directory)[segment]
    flip(path, offset)
    with pytest.raises(LogCorrupt, match=path.name):
        Wal.open(written.directory, segment_bytes=SEGMENT_BYTES)


def test_other_format_version_is_rejected(written: WrittenLog) -> None:
    path = files(written.directory)[0]
    content = bytearray(path.read_bytes())
    content[8] = segments.VERSION + 1
    content[: segments.HEADER_BYTES] = with_new_checksum(bytes(content[: segments.HEADER_BYTES]))
    path.write_bytes(content)
    with pytest.raises(LogCorrupt, match="another version"):
        Wal.open(written.directory, segment_bytes=SEGMENT_BYTES)


def with_new_checksum(header: bytes) -> bytes:
    return header[:-4] + zlib.crc32(header[:-4]).to_bytes(4, "little")


def test_misnamed_segment_is_rejected(written: WrittenLog) -> None:
    last = files(written.directory)[-1]
    last.rename(last.with_name(segments.segment_name(9999)))
    with pytest.raises(LogCorrupt, match="does not match the file name"):
        Wal.open(written.directory, segment_bytes=SEGMENT_BYTES)


def test_missing_segment_is_rejected(written: WrittenLog) -> None:
    files(written.directory)[1].unlink()
    with pytest.raises(LogCorrupt, match=r"entries \d+ to \d+ are missing"):
        Wal.open(written.directory, segment_bytes=SEGMENT_BYTES)


@pytest.mark.parametrize("segment", [0, 1])
def test_truncated_older_segment_is_rejected(written: WrittenLog, segment: int) -> None:
    path = files(written.directory)[segment]
    content = path.read_bytes()
    for length in (0, 5, segments.HEADER_BYTES, written.offsets[path][-1], len(content) - 1):
        path.write_bytes(content[:length])
        with pytest.raises(LogCorrupt):
            Wal.open(written.directory, segment_bytes=SEGMENT_BYTES)


def test_last_record_torn_at_any_byte_leaves_the_rest_intact(written: WrittenLog) -> None:
    path = files(written.directory)[-1]
    content, start = path.read_bytes(), written.offsets[path][-1]
    total = sum(map(len, written.offsets.values()))
    for length in range(start, len(content)):
        path.write_bytes(content[:length])
        with opened(written.directory, 10_000) as wal:
            assert wal.last_index == total - 1
            assert wal.append([b"next"]) == total
        with opened(written.directory, 10_000) as wal:
            assert read_all(wal) == [payload_of(index) for index in range(1, total)] + [b"next"]


@pytest.mark.parametrize(
    "tail",
    [bytes(1), bytes(100_000), b"\xff" * 5000, PAYLOAD * 100, b"\xf5MR\xa9" * 3_000_00],
    ids=["one zero", "zeros", "ones", "text", "magic"],
)
def test_garbage_after_the_last_record_is_truncated(written: WrittenLog, tail: bytes) -> None:
    path = files(written.directory)[-1]
    size = path.stat().st_size
    with path.open("ab") as file:
        file.write(tail)
    with opened(written.directory, SEGMENT_BYTES) as wal:
        assert len(read_all(wal)) == sum(map(len, written.offsets.values()))
    assert path.stat().st_size == size


def test_records_from_another_segment_at_the_end_are_truncated(written: WrittenLog) -> None:
    """After a torn write, a file system may expose the blocks of a deleted file at the end of the segment."""
    first, *_, last = files(written.directory)
    with last.open("ab") as file:
        file.write(b"torn" + first.read_bytes()[segments.HEADER_BYTES :])
    with opened(written.directory, SEGMENT_BYTES) as wal:
        assert wal.last_index == sum(map(len, written.offsets.values()))


def test_payload_that_resembles_records_is_not_mistaken_for_them(tmp_path: Path) -> None:
    """A client can push a manifest that contains a whole segment. A torn write of it must not stop the node."""
    with opened(tmp_path / "source", 10**6) as wal:
        for index in range(1, 20):
            wal.append([payload_of(index)])
    forged = files(tmp_path / "source")[0].read_bytes()
    with opened(tmp_path / "wal", 10**6) as wal:
        wal.append([b"first"])
        wal.append([forged + PAYLOAD])
    path = files(tmp_path / "wal")[0]
    os.truncate(path, path.stat().st_size - 1)
    with opened(tmp_path / "wal") as wal:
        assert read_all(wal) == [b"first"]


def test_hole_in_the_last_write_is_truncated_but_earlier_corruption_is_rejected(tmp_path: Path) -> None:
    """The disk kept the end of the last write but not its start, so none of that write was acknowledged."""
    with opened(tmp_path / "wal", 10**6) as wal:
        wal.append([payload_of(1)])
        wal.append([payload_of(2), payload_of(3), payload_of(4)])
    path = files(tmp_path / "wal")[0]
    size = segments.RECORD_HEADER_BYTES + len(payload_of(1))
    shutil.copytree(tmp_path / "wal", tmp_path / "damaged")
    flip(path, segments.HEADER_BYTES + size + 40)
    with opened(tmp_path / "wal") as wal:
        assert read_all(wal) == [payload_of(1)]
    flip(files(tmp_path / "damaged")[0], segments.HEADER_BYTES + 40)
    with pytest.raises(LogCorrupt, match=f"offset {segments.HEADER_BYTES + size}"):
        Wal.open(tmp_path / "damaged")


@pytest.mark.parametrize(
    "beyond", [1, 2, segments.RECORD_HEADER_BYTES - 1, segments.RECORD_HEADER_BYTES, segments.RECORD_HEADER_BYTES + 1]
)
def test_corruption_in_a_large_record_is_detected_across_search_windows(tmp_path: Path, beyond: int) -> None:
    """The search for later records reads one mebibyte at a time."""
    with opened(tmp_path / "wal") as wal:
        wal.append([bytes(1024 * 1024 + 1 - beyond - segments.RECORD_HEADER_BYTES)])
        wal.append([b"behind it"])
    flip(files(tmp_path / "wal")[0], segments.HEADER_BYTES + 100)
    with pytest.raises(LogCorrupt, match="valid records follow"):
        Wal.open(tmp_path / "wal")


def test_unsynced_records_are_not_read(tmp_path: Path) -> None:
    with opened(tmp_path / "wal") as wal:
        wal.append([b"synced"])
        path = files(tmp_path / "wal")[0]
        with path.open("rb+") as file:
            salt = segments.read_salt(file, path, 1)
            end = file.seek(0, os.SEEK_END)
            file.write(segments.encode_record_header(2, b"not yet", durable=end, salt=salt) + b"not yet")
        assert read_all(wal) == [b"synced"]
    with opened(tmp_path / "wal") as wal:
        assert read_all(wal) == [b"synced", b"not yet"]


def test_corruption_found_while_reading_is_reported(written: WrittenLog) -> None:
    with opened(written.directory, SEGMENT_BYTES) as wal:
        flip(files(written.directory)[1], 60)
        with pytest.raises(LogCorrupt, match="is corrupt"):
            read_all(wal)
        files(written.directory)[0].unlink()
        with pytest.raises(LogCorrupt, match="was deleted"):
            wal.read(0)


def test_temporary_segments_and_unrelated_files_are_ignored(written: WrittenLog) -> None:
    (written.directory / f"{77:020d}.new").write_bytes(b"partial header")
    (written.directory / "notes.txt").write_text("an operator was here")
    (written.directory / "12.log").write_text("not ours")
    with opened(written.directory, SEGMENT_BYTES) as wal:
        assert len(read_all(wal)) == wal.last_index
    assert not (written.directory / f"{77:020d}.new").exists()
    assert (written.directory / "notes.txt").exists()


def test_compaction_removes_whole_segments_but_never_the_active_one(written: WrittenLog) -> None:
    first, second, third = files(written.directory)
    with opened(written.directory, SEGMENT_BYTES) as wal:
        wal.compact(int(second.stem) - 2)
        assert files(written.directory) == [first, second, third]
        wal.compact(int(second.stem) - 1)
        assert files(written.directory) == [second, third]
        assert wal.first_index == int(second.stem)
        with pytest.raises(LogCompacted):
            wal.read(0)
        wal.compact(10**9)
        assert files(written.directory) == [third]
        assert len(read_all(wal)) == len(written.offsets[third])
        commit = wal.last_index
    with opened(written.directory, SEGMENT_BYTES) as wal:
        assert (wal.first_index, wal.last_index) == (int(third.stem), commit)


STEPS = st.one_of(
    st.tuples(st.just("append"), st.lists(st.binary(max_size=200), min_size=1, max_size=5)),
    st.tuples(st.just("reopen"), st.just(None)),
    st.tuples(st.just("tear"), st.integers(1, 300)),
    st.tuples(st.just("compact"), st.integers(0, 60)),
    st.tuples(st.just("read"), st.integers(0, 60)),
)


@settings(max_examples=examples(60))
@given(steps=st.lists(STEPS, max_size=30), segment_bytes=st.integers(30, 800))
def test_random_operations_keep_a_prefix_of_the_written_entries(
    tmp_path_factory: pytest.TempPathFactory, steps: list[tuple[str, object]], segment_bytes: int
) -> None:
    directory = tmp_path_factory.mktemp("model") / "wal"
    expected: list[bytes] = []
    wal = Wal.open(directory, segment_bytes=segment_bytes)
    for step, value in steps:
        if step == "append":
            assert isinstance(value, list)
            assert wal.append(value) == len(expected) + 1
            expected += value
        elif step == "compact":
            assert isinstance(value, int)
            wal.compact(value)
        elif step in ("reopen", "tear"):
            wal.close()
            if isinstance(value, int):
                expected = tear(directory, expected, value)
            wal = Wal.open(directory, segment_bytes=segment_bytes)
        assert wal.last_index == len(expected)
        after = max(value if isinstance(value, int) else 0, wal.first_index - 1)
        assert read_all(wal, min(after, wal.last_index)) == expected[after:]
    wal.close()


def tear(directory: Path, expected: list[bytes], count: int) -> list[bytes]:
    """Remove up to `count` bytes from the end of the last segment, and return the payloads that must survive."""
    path = files(directory)[-1]
    before = int(path.stem) - 1
    remaining_bytes = max(path.stat().st_size - count, segments.HEADER_BYTES)
    os.truncate(path, remaining_bytes)
    sizes = [segments.RECORD_HEADER_BYTES + len(payload) for payload in expected[before:]]
    complete_records = sum(end <= remaining_bytes for end in accumulate(sizes, initial=segments.HEADER_BYTES)) - 1
    return expected[: before + complete_records]
