"""Tests that a partial snapshot download keeps only verified chunks across restarts and disk faults."""

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from consensus.db.snapshot import CHUNK_BYTES, SnapshotMeta
from consensus.errors import SnapshotDamaged, SnapshotFull, SnapshotRejected, SnapshotUnavailable
from consensus.snapshots.download import PartialSnapshot
from tests.support.consensus import states
from tests.support.consensus.states import CLUSTER

pytestmark = pytest.mark.e2e

Sample = tuple[bytes, SnapshotMeta]


@pytest.fixture(scope="module")
def sample(tmp_path_factory: pytest.TempPathFactory) -> Sample:
    path, metadata = states.snapshot_at(tmp_path_factory.mktemp("made"), 3000)
    return path.read_bytes(), metadata


@pytest.fixture(scope="module")
def other(tmp_path_factory: pytest.TempPathFactory) -> Sample:
    path, metadata = states.snapshot_at(tmp_path_factory.mktemp("other"), 2000)
    return path.read_bytes(), metadata


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "incoming"


def fill(partial: PartialSnapshot, sample: Sample, chunks: int = 1000) -> None:
    content, metadata = sample
    partial.begin(metadata)
    for _ in range(chunks):
        if partial.complete:
            return
        partial.add(content[partial.offset : partial.offset + CHUNK_BYTES])


def test_new_download_is_empty(directory: Path) -> None:
    with closing(PartialSnapshot.open(directory)) as partial:
        assert (partial.name, partial.offset, partial.applied, partial.complete) == ("", 0, 0, False)
        with pytest.raises(SnapshotDamaged, match="before the snapshot metadata"):
            partial.add(b"x")
        with pytest.raises(SnapshotUnavailable, match="only 0 bytes"):
            partial.verify(CLUSTER)


@pytest.mark.slow
def test_complete_download_verifies_and_can_be_discarded(directory: Path, sample: Sample) -> None:
    with closing(PartialSnapshot.open(directory)) as partial:
        fill(partial, sample)
        assert partial.complete
        verified = partial.verify(CLUSTER)
        assert verified.path.read_bytes() == sample[0]
        assert verified.metadata == sample[1]
        partial.discard()
        assert list(directory.iterdir()) == []


def test_reopened_download_resumes_after_the_last_verified_chunk(directory: Path, sample: Sample) -> None:
    with closing(PartialSnapshot.open(directory)) as partial:
        fill(partial, sample, 2)
    with closing(PartialSnapshot.open(directory)) as reopened:
        assert (reopened.name, reopened.offset) == (sample[1].name, 2 * CHUNK_BYTES)
        fill(reopened, sample)
        assert reopened.verify(CLUSTER).path.read_bytes() == sample[0]


@pytest.mark.parametrize(
    ("position", "offset"), [(5, 0), (CHUNK_BYTES + 5, CHUNK_BYTES), (2 * CHUNK_BYTES + 5, 2 * CHUNK_BYTES)]
)
def test_chunks_corrupted_by_power_loss_are_downloaded_again(
    directory: Path, sample: Sample, position: int, offset: int
) -> None:
    with closing(PartialSnapshot.open(directory)) as partial:
        fill(partial, sample, 2)
    with (directory / f"{sample[1].name}.sqlite").open("r+b") as file:
        file.seek(position)
        file.write(bytes(999))  # Past the end of the file, this simulates a partly written chunk.
    with closing(PartialSnapshot.open(directory)) as reopened:
        assert reopened.offset == offset
        fill(reopened, sample)
        assert reopened.verify(CLUSTER).path.read_bytes() == sample[0]


def test_download_with_corrupt_metadata_is_discarded(directory: Path, sample: Sample) -> None:
    with closing(PartialSnapshot.open(directory)) as partial:
        fill(partial, sample, 2)
    corrupt = bytearray(sample[1].encode())
    corrupt[-1] ^= 0xFF  # A fixed value could happen to be the last byte of the checksum.
    (directory / f"{sample[1].name}.meta").write_bytes(corrupt)
    with closing(PartialSnapshot.open(directory)) as reopened:
        assert reopened.name == ""
    assert list(directory.iterdir()) == []


def test_wrong_chunk_is_rejected_without_losing_the_offset(directory: Path, sample: Sample) -> None:
    content, metadata = sample
    with closing(PartialSnapshot.open(directory)) as partial:
        partial.begin(metadata)
        with pytest.raises(SnapshotDamaged):
            partial.add(bytes(CHUNK_BYTES))
        assert partial.offset == 0
        partial.add(content[:CHUNK_BYTES])
        with pytest.raises(SnapshotDamaged):
            partial.add(content[:CHUNK_BYTES])


@pytest.mark.slow
def test_begin_resumes_the_same_snapshot_and_restarts_for_another(
    directory: Path, sample: Sample, other: Sample
) -> None:
    with closing(PartialSnapshot.open(directory)) as partial:
        fill(partial, other, 2)
        partial.begin(other[1])
        assert partial.offset == 2 * CHUNK_BYTES
        fill(partial, sample)
        assert partial.verify(CLUSTER).path.read_bytes() == sample[0]
    assert {path.stem for path in directory.iterdir()} == {sample[1].name}


def test_download_that_fails_verification_is_discarded(directory: Path, sample: Sample) -> None:
    with closing(PartialSnapshot.open(directory)) as partial:
        fill(partial, sample)
        with pytest.raises(SnapshotRejected):
            partial.verify("other")
        assert partial.name == ""
        fill(partial, sample)
        path = directory / f"{sample[1].name}.sqlite"
        os.truncate(path, sample[1].size_bytes - 1)
        with pytest.raises(SnapshotDamaged):
            partial.verify(CLUSTER)
    assert list(directory.iterdir()) == []


def test_download_respects_the_free_space_reserve(directory: Path, sample: Sample) -> None:
    with (
        closing(PartialSnapshot.open(directory, free_bytes=2**60)) as partial,
        pytest.raises(SnapshotFull, match="must stay free"),
    ):
        partial.begin(sample[1])
    assert list(directory.iterdir()) == []


def test_full_disk_discards_the_download(small_disk: Path, sample: Sample, tmp_path: Path) -> None:
    content, metadata = sample
    with (
        closing(PartialSnapshot.open(small_disk / "incoming")) as partial,
        pytest.raises(SnapshotFull, match="are free"),
    ):
        partial.begin(metadata)
    (small_disk / "incoming").rmdir()
    # Now resume a download that began while there was enough space.
    directory = small_disk / "incoming"
    with closing(PartialSnapshot.open(tmp_path / "large-disk")) as partial:
        partial.begin(metadata)
    shutil.copytree(tmp_path / "large-disk", directory)
    with closing(PartialSnapshot.open(directory)) as partial:
        assert partial.name == metadata.name
        with pytest.raises(SnapshotFull):
            partial.add(content[:CHUNK_BYTES])
        assert partial.name == ""
    assert list(directory.iterdir()) == []
