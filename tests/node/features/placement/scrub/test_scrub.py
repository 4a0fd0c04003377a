"""The scrubber quarantines corrupt blobs and leaves intact ones alone."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from chaos.disk.control import LossyMount, fuse_unavailable_reason
from chaos.disk.faults import Fault
from consensus.model.names import Digest
from node.features.placement.scrub import scrub
from node.features.placement.scrub.scrub import Scrub
from node.schemas.scrub import ScrubReport, read_scrub_report
from node.storage.filesystem import FilesystemStore
from tests.support.content import MIB, noise
from tests.support.storage.file_stores import FileStores, flip_bit
from tests.support.storage.suite import pull, push, stored_digests
from tests.support.waiting import eventually

RATE = 1 << 40
SIZES = (0, 1, 4096, 4097, MIB - 1, MIB, 2 * MIB + 77)


@pytest.fixture(autouse=True)
def start_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "INITIAL_DELAY_SECONDS", 0.0)
    # At low priority, the scrubber could starve on a busy machine.
    monkeypatch.setattr("os.setpriority", lambda *_: None)


@pytest.fixture
def files(tmp_path: Path) -> Iterator[FileStores]:
    with FileStores(tmp_path) as files:
        yield files


@contextmanager
def scrubbing(store: FilesystemStore, file: Path, rate: int = RATE) -> Iterator[None]:
    running = Scrub(store, file, rate)
    running.start()
    try:
        yield
    finally:
        running.close()


def run_pass(store: FilesystemStore, file: Path) -> ScrubReport:
    """Run one complete pass and return its report."""
    before = read_scrub_report(file).ended_ms
    with scrubbing(store, file):
        eventually(lambda: read_scrub_report(file).ended_ms > before)
    return read_scrub_report(file)


async def push_blobs(files: FileStores) -> list[Digest]:
    stores = files.stores()
    return [await push(stores, noise(size)) for size in SIZES]


async def test_intact_blobs_are_kept(files: FileStores, tmp_path: Path) -> None:
    digests, store = await push_blobs(files), files.store()
    report = await asyncio.to_thread(run_pass, store, tmp_path / "scrub")
    assert await stored_digests(store) == set(digests)
    assert (report.blobs, report.size_bytes, report.corrupt, report.directories) == (len(SIZES), sum(SIZES), (), 0)
    assert 0 < report.started_ms <= report.ended_ms


@pytest.mark.parametrize("at", [0, MIB - 1, MIB, 2 * MIB + 76])
async def test_blob_with_flipped_bit_is_quarantined_and_can_be_pushed_again(
    files: FileStores, tmp_path: Path, at: int
) -> None:
    digests, store = await push_blobs(files), files.store()
    corrupt = digests[-1]
    flip_bit(store.path(corrupt), at)
    report = await asyncio.to_thread(run_pass, store, tmp_path / "scrub")
    assert await stored_digests(store) == set(digests[:-1])
    assert report.corrupt_blobs == 1
    assert report.corrupt[0].digest == str(corrupt)
    assert report.corrupt[0].reason.startswith("the content hashes to sha256:")
    (quarantined,) = (store.directory / "quarantine").iterdir()
    assert (quarantined.name, quarantined.stat().st_size) == (f"sha256-{corrupt.hex}", SIZES[-1])
    assert await push(files.stores(), noise(SIZES[-1])) == corrupt
    assert await pull(store, corrupt) == noise(SIZES[-1])


async def test_interrupted_pass_resumes_after_a_restart(files: FileStores, tmp_path: Path) -> None:
    digests, store, file = await push_blobs(files), files.store(), tmp_path / "scrub"
    with scrubbing(store, file, rate=MIB):
        await asyncio.to_thread(eventually, lambda: read_scrub_report(file).directories)
    before = read_scrub_report(file)
    assert before.directories
    assert not before.ended_ms
    assert await stored_digests(store) == set(digests)  # A partly read blob is not treated as corrupt.
    assert (await asyncio.to_thread(run_pass, store, file)).started_ms == before.started_ms
    with scrubbing(store, file):
        await asyncio.sleep(0.3)
    assert read_scrub_report(file).started_ms == before.started_ms  # The next pass is not due yet.


async def test_small_blobs_are_rate_limited(files: FileStores, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "MIN_SECONDS_PER_BLOB", 0.3)
    for content in (b"one", b"two", b"three"):
        await push(files.stores(), content)
    report = await asyncio.to_thread(run_pass, files.store(), tmp_path / "scrub")
    assert report.ended_ms - report.started_ms > 870


@pytest.mark.slow
async def test_unreadable_blob_is_quarantined_but_not_a_whole_failing_disk(tmp_path: Path) -> None:
    if missing := fuse_unavailable_reason():
        pytest.skip(f"no lossy file system: {missing}")
    with LossyMount(tmp_path / "disk") as mount, FileStores(mount.directory) as files:
        stores, store = files.stores(), files.store()
        digests = [await push(stores, b"blob %d" % number) for number in range(3 * scrub.MAX_CONSECUTIVE_FAILURES)]
        mount.set_faults([Fault("read", "EIO", digests[0].hex)])
        report = await asyncio.to_thread(run_pass, store, tmp_path / "one")
        assert [each.digest for each in report.corrupt] == [str(digests[0])]
        assert "Input/output error" in report.corrupt[0].reason
        mount.set_faults([Fault("read", "EIO", "blobs/sha256")])
        with scrubbing(store, tmp_path / "all"):
            limit = scrub.MAX_CONSECUTIVE_FAILURES
            await asyncio.to_thread(eventually, lambda: read_scrub_report(tmp_path / "all").corrupt_blobs == limit, 60)
            await asyncio.sleep(0.5)  # Gives the scrubber time to quarantine more blobs, which it must not do.
        mount.set_faults([])
        assert len(await stored_digests(store)) == len(digests) - 1 - scrub.MAX_CONSECUTIVE_FAILURES


@pytest.mark.e2e
async def test_outage_of_the_disk_quarantines_nothing(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    if missing := fuse_unavailable_reason():
        pytest.skip(f"no lossy file system: {missing}")
    with LossyMount(tmp_path / "disk") as mount, FileStores(mount.directory) as files:
        digest = await push(files.stores(), b"content")
        store = files.store()
        mount.set_faults([Fault("read", "EIO")])
        with scrubbing(store, tmp_path / "scrub"):
            await asyncio.to_thread(eventually, lambda: {"scrub_failed", "blob_corrupt"} & {*caplog.messages})
        mount.set_faults([])
        assert await stored_digests(store) == {digest}


async def test_unlistable_directory_does_not_stop_the_pass(files: FileStores, tmp_path: Path) -> None:
    digests, store = await push_blobs(files), files.store()
    flip_bit(store.path(digests[-1]), 0)
    free = {f"{at:02x}" for at in range(256)} - {digest.hex[:2] for digest in digests}
    directory = store.directory / "sha256" / min(free)
    directory.rmdir()
    directory.touch()
    report = await asyncio.to_thread(run_pass, store, tmp_path / "scrub")
    assert (report.blobs, report.corrupt_blobs) == (len(SIZES), 1)


@pytest.mark.e2e
async def test_transient_read_error_does_not_quarantine_the_blob(tmp_path: Path) -> None:
    if missing := fuse_unavailable_reason():
        pytest.skip(f"no lossy file system: {missing}")
    with LossyMount(tmp_path / "disk") as mount, FileStores(mount.directory) as files:
        digest, store = await push(files.stores(), b"content"), files.store()
        mount.set_faults([Fault("read", "EIO", digest.hex, times=1)])
        report = await asyncio.to_thread(run_pass, store, tmp_path / "scrub")
        assert (report.blobs, report.corrupt) == (1, ())
        assert await stored_digests(store) == {digest}


async def test_quarantined_blobs_are_rechecked_before_deletion(
    files: FileStores, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    digests, store = await push_blobs(files), files.store()
    intact, corrupt = digests[-2:]
    for digest in (intact, corrupt):
        assert store.quarantine(digest, store.path(digest).stat().st_ino)
    flip_bit(store.directory / "quarantine" / f"sha256-{corrupt.hex}", 0)
    await asyncio.to_thread(run_pass, store, tmp_path / "early")
    assert await stored_digests(store) == set(digests[:-2])
    monkeypatch.setattr(scrub, "QUARANTINE_SECONDS", -1.0)
    await asyncio.to_thread(run_pass, store, tmp_path / "late")
    assert await stored_digests(store) == set(digests[:-1])
    assert await pull(store, intact) == noise(SIZES[-2])
    assert [file.name for file in (store.directory / "quarantine").iterdir()] == [f"sha256-{corrupt.hex}"]

    await push(files.stores(), noise(SIZES[-1]))  # The damaged file is no longer all that is left of the blob.
    await asyncio.to_thread(run_pass, store, tmp_path / "replaced")
    assert not any((store.directory / "quarantine").iterdir())


async def test_scrub_stops_quarantining_when_every_blob_looks_corrupt(files: FileStores, tmp_path: Path) -> None:
    """The likely cause is not the blobs but faulty hardware, such as a stuck memory bit that corrupts every read."""
    stores, store = files.stores(), files.store()
    digests = [await push(stores, b"blob %d" % number) for number in range(3 * scrub.MAX_CONSECUTIVE_FAILURES)]
    for digest in digests:
        flip_bit(store.path(digest), 0)
    with scrubbing(store, tmp_path / "scrub"):
        limit = scrub.MAX_CONSECUTIVE_FAILURES
        await asyncio.to_thread(eventually, lambda: read_scrub_report(tmp_path / "scrub").corrupt_blobs == limit, 60)
        await asyncio.sleep(0.5)
    assert len(await stored_digests(store)) == len(digests) - limit


def test_corrupt_report_is_treated_as_empty(tmp_path: Path) -> None:
    (tmp_path / "scrub").write_text('{"started_ms": "x"}')
    assert read_scrub_report(tmp_path / "scrub") == ScrubReport()


def test_pass_over_a_large_store_is_spread_but_ends_in_time() -> None:
    for blobs in (200_000, 20_000_000):
        assert 86400 < blobs * scrub._seconds_per_blob(blobs // 256) < scrub.PASS_SECONDS / 2
