"""Downloads on disk: reading them while they grow, verifying their parts, resuming them and removing them."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from consensus.model import parts
from node.storage.download_state import header_for, read_state
from node.storage.downloads import FilesystemDownload, FilesystemDownloads
from node.storage.filesystem import FilesystemStore
from replication.stores import BlobNotFound, DigestMismatch, StoreFull
from tests.support.content import noise, typed_digest
from tests.support.storage.downloads import CONTENT, PIECE, fill
from tests.support.storage.parts_suite import fact_of
from tests.support.storage.suite import STORE_ID, stored_digests

pytestmark = [pytest.mark.e2e, pytest.mark.usefixtures("small_pieces")]

DIGEST = typed_digest(CONTENT)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[FilesystemStore]:
    store = FilesystemStore.at(tmp_path / "blobs", store_id=STORE_ID, min_free_bytes=0)
    yield store
    store.close()


def content_part_digests() -> bytes:
    return fact_of(CONTENT).parts


def open_downloads(store: FilesystemStore, incarnation: str = "1") -> FilesystemDownloads:
    return FilesystemDownloads(store.directory.parent / "downloads", store, incarnation=incarnation)


async def test_pieces_arrive_in_any_order_and_are_readable_immediately(store: FilesystemStore) -> None:
    downloads = open_downloads(store)
    download = await downloads.open_download(DIGEST, len(CONTENT), content_part_digests())
    reader = await downloads.reader(download.download_id, len(CONTENT))
    order = random.Random(7).sample(range(download.pieces.count), download.pieces.count)
    for piece in order:
        await fill(download, piece)
        start = download.pieces.start(piece)
        assert await reader.read(start, PIECE) == CONTENT[start : start + PIECE]
    assert download.pieces.complete
    assert await download.hash_up_to(PIECE + 1) == PIECE + 1
    assert await download.commit(DIGEST) == len(CONTENT)
    await download.discard()
    assert await stored_digests(store) == {DIGEST}
    assert not list((store.directory.parent / "downloads").iterdir())
    await store.delete(DIGEST)
    assert await reader.read(len(CONTENT) - 3, 10) == CONTENT[-3:]
    reader.close()
    with pytest.raises(BlobNotFound):
        await downloads.reader(download.download_id, 1)
    with pytest.raises(BlobNotFound):
        await downloads.reader("../../etc", 1)


async def test_corrupt_download_without_part_digests_fails_at_commit(store: FilesystemStore) -> None:
    downloads = open_downloads(store)
    download = await downloads.open_download(DIGEST, len(CONTENT))
    await fill(download, *range(11), content=CONTENT[:-1] + b"!")
    assert download.pieces.complete
    assert download.pieces.verified_extent(0) == 0
    reader = await downloads.reader(download.download_id, len(CONTENT))
    with pytest.raises(DigestMismatch):
        await download.commit(DIGEST)
    await download.discard()
    assert await reader.read(0, 5) == CONTENT[:5]
    reader.close()
    assert not await stored_digests(store)
    assert not list((store.directory.parent / "downloads").iterdir())


@pytest.mark.parametrize("chunk", [100, 1024, PIECE])
@pytest.mark.parametrize("at", [0, 1023, 1024, 2047, PIECE - 1, PIECE, 2 * PIECE - 1, 10 * PIECE, len(CONTENT) - 1])
async def test_corrupt_part_is_dropped_and_can_be_fetched_again(store: FilesystemStore, at: int, chunk: int) -> None:
    download = await open_downloads(store).open_download(DIGEST, len(CONTENT), content_part_digests())
    piece, wrong = at // PIECE, CONTENT[:at] + bytes([CONTENT[at] ^ 1]) + CONTENT[at + 1 :]
    start = parts.part_start(parts.part_at(at))
    stop = min(parts.part_stop(parts.part_at(at)), len(CONTENT))
    while True:
        reached = download.pieces.received_end(piece)
        accepted = await download.write(piece, wrong[reached : min(reached + chunk, download.pieces.stop(piece))])
        if not accepted:
            break
        assert download.pieces.received_end(piece) < stop
        assert download.pieces.verified_end(piece) <= start
    assert download.pieces.received_end(piece) == download.pieces.verified_end(piece) == start
    await fill(download, *range(11))
    assert download.pieces.verified_extent(0) == len(CONTENT)
    await download.commit(DIGEST)
    await download.discard()
    assert await stored_digests(store) == {DIGEST}


@pytest.mark.parametrize("seed", range(10))
async def test_spans_arrive_in_any_order_and_are_verified_in_sequence(store: FilesystemStore, seed: int) -> None:
    rng = random.Random(seed)
    download = await open_downloads(store).open_download(DIGEST, len(CONTENT), content_part_digests())
    await fill(download, 0, upto=1500)
    download.split(PIECE // 4)
    wrong = {rng.randrange(4, download.spans.count) for _ in range(3)}
    reader = await open_downloads(store).reader(download.download_id, len(CONTENT))
    while not download.pieces.complete:
        span = rng.choice([span for span in range(download.spans.count) if not download.spans.is_complete(span)])
        begin = download.spans.received_end(span)
        chunk = CONTENT[begin : min(begin + rng.choice([7, 400, 1024]), download.spans.stop(span))]
        accepted = await download.write(span, chunk[:-1] + b"!" if span in wrong else chunk)
        if not accepted:
            wrong.difference_update(range(4 * (span // 4), 4 * (span // 4) + 4))
        for piece in range(download.pieces.count):
            start, verified = download.pieces.start(piece), download.pieces.verified_end(piece)
            assert await reader.read(start, verified - start) == CONTENT[start:verified]
    reader.close()
    assert not wrong
    await download.commit(DIGEST)
    await download.discard()


async def test_only_contiguous_spans_survive_a_restart(store: FilesystemStore) -> None:
    first = await open_downloads(store).open_download(DIGEST, len(CONTENT), content_part_digests())
    first.split(PIECE // 4)
    for span in (0, 2, 3):
        await first.write(span, CONTENT[first.spans.start(span) : first.spans.stop(span)])
    assert (first.pieces.received_end(0), first.spans.received_bytes) == (PIECE // 4, 3 * PIECE // 4)
    await first.suspend()
    second = await open_downloads(store).open_download(DIGEST, len(CONTENT), content_part_digests())
    assert second.pieces.received_bytes == second.spans.received_bytes == PIECE // 4
    await fill(second, *range(11))
    await second.commit(DIGEST)
    await second.discard()


async def test_single_part_blob_is_verified_by_its_digest(store: FilesystemStore) -> None:
    content = CONTENT[:PIECE]
    download = await open_downloads(store).open_download(typed_digest(content), PIECE)
    await fill(download, 0, upto=PIECE - 1)
    assert not await download.write(0, b"!!"[:1])
    assert (download.pieces.received_end(0), download.pieces.verified_end(0)) == (0, 0)
    await fill(download, 0)
    assert download.pieces.verified_end(0) == PIECE
    await download.commit(typed_digest(content))
    await download.discard()


async def test_dropped_bytes_do_not_affect_verification(store: FilesystemStore) -> None:
    download = await open_downloads(store).open_download(DIGEST, len(CONTENT), content_part_digests())
    await fill(download, 3, upto=77, content=CONTENT[::-1])
    download.drop_unverified(3)
    await fill(download, 3)
    assert download.pieces.verified_end(3) == 4 * PIECE
    await download.discard()


async def test_download_continues_after_wrong_part_digests_are_discarded(store: FilesystemStore) -> None:
    wrong_digests = bytes(len(content_part_digests()))
    download = await open_downloads(store).open_download(
        DIGEST, len(CONTENT), content_part_digests()[:160] + wrong_digests[160:]
    )
    await fill(download, *range(8))
    assert not await download.write(8, CONTENT[8 * PIECE : 9 * PIECE])
    await download.write(9, CONTENT[9 * PIECE : 9 * PIECE + 5])
    await download.discard_part_digests()
    assert (download.pieces.verified_extent(0), download.pieces.received_end(9)) == (8 * PIECE, 9 * PIECE)
    await fill(download, 8)
    assert download.pieces.received_extent(0) == 9 * PIECE
    await download.suspend()
    # Reopening with the correct part digests verifies the existing data.
    reopened = await open_downloads(store).open_download(DIGEST, len(CONTENT), content_part_digests())
    assert reopened.download_id == download.download_id
    assert reopened.pieces.verified_extent(0) == 9 * PIECE
    await reopened.discard_part_digests()
    await fill(reopened, *range(11))
    await reopened.commit(DIGEST)
    await reopened.discard()


@pytest.mark.parametrize("incarnation", ["1", "2"])
async def test_suspended_download_is_resumed(store: FilesystemStore, incarnation: str) -> None:
    first = await open_downloads(store).open_download(DIGEST, len(CONTENT), content_part_digests())
    await fill(first, 0, 3, 10)
    await fill(first, 4, upto=100)
    await first.suspend()
    other = await open_downloads(store).open_download(typed_digest(b"other"), 5)
    second = await open_downloads(store, incarnation).open_download(DIGEST, len(CONTENT), content_part_digests())
    assert second.download_id == first.download_id != other.download_id
    assert [second.pieces.is_complete(piece) for piece in (0, 3, 10, 1)] == [True, True, True, False]
    assert second.pieces.received_end(4) == 4 * PIECE + (100 if incarnation == "1" else 0)
    await fill(second, *range(11))
    assert await second.commit(DIGEST) == len(CONTENT)
    await second.discard()
    await other.discard()
    assert await stored_digests(store) == {DIGEST}


async def test_data_received_without_part_digests_is_verified_on_resume(store: FilesystemStore) -> None:
    first = await open_downloads(store).open_download(DIGEST, len(CONTENT), content_part_digests())
    await fill(first, 0)
    await first.suspend()
    second = await open_downloads(store).open_download(DIGEST, len(CONTENT))
    assert second.download_id == first.download_id
    await fill(second, 1, 2, content=CONTENT[::-1])
    await second.suspend()
    third = await open_downloads(store).open_download(DIGEST, len(CONTENT), content_part_digests())
    assert third.download_id == first.download_id
    # All of piece 0 is verified, and nothing of pieces 1 and 2.
    assert [third.pieces.verified_end(piece) for piece in range(3)] == [PIECE, PIECE, 2 * PIECE]
    assert third.pieces.received_end(2) == 2 * PIECE
    await fill(third, *range(11))
    await third.commit(DIGEST)
    await third.discard()


async def test_locked_download_is_neither_resumed_nor_expired(store: FilesystemStore) -> None:
    first = await open_downloads(store).open_download(DIGEST, len(CONTENT), content_part_digests())
    await fill(first, 0)
    second = await open_downloads(store).open_download(DIGEST, len(CONTENT), content_part_digests())
    assert second.download_id != first.download_id
    assert second.pieces.received_bytes == 0
    assert await open_downloads(store).remove_expired(-1.0) == 0
    await first.suspend()
    assert await open_downloads(store).remove_expired(-1.0) == 1
    await second.discard()


async def test_power_loss_discards_only_the_damaged_pieces(store: FilesystemStore) -> None:
    first = await open_downloads(store).open_download(DIGEST, len(CONTENT), content_part_digests())
    await fill(first, *range(8))
    await first.suspend()
    directory = store.directory.parent / "downloads" / first.download_id
    with (directory / "data").open("r+b") as file:
        file.seek(2 * PIECE + 9)
        file.write(b"\0\0\0\0")
    with (directory / "state").open("r+b") as file:
        file.seek(512 + 5 * 4)
        file.write(b"\xff\xff\xff\xff")
    second = await open_downloads(store, "2").open_download(DIGEST, len(CONTENT), content_part_digests())
    assert [second.pieces.is_complete(piece) for piece in range(8)] == [True, True, False, True, True, True, True, True]
    await second.suspend()
    third = await open_downloads(store, "2").open_download(DIGEST, len(CONTENT), content_part_digests())
    assert third.pieces.received_bytes == 7 * PIECE
    await fill(third, *range(11))
    await third.commit(DIGEST)
    await third.discard()


@pytest.mark.parametrize("damage", ["truncated", "no data", "no state", "other digest", "random state", "directory"])
async def test_unusable_download_is_started_from_scratch(store: FilesystemStore, damage: str) -> None:
    first = await open_downloads(store).open_download(DIGEST, len(CONTENT), content_part_digests())
    await fill(first, 0)
    await first.suspend()
    directory = store.directory.parent / "downloads" / first.download_id
    match damage:
        case "truncated":
            os.truncate(directory / "data", 100)
        case "no data":
            (directory / "data").unlink()
        case "no state":
            (directory / "state").unlink()
        case "other digest":
            header = b"".join(header_for(typed_digest(b"x"), PIECE, "1", content_part_digests()))
            (directory / "state").write_bytes(header)
        case "random state":
            (directory / "state").write_bytes(noise(600))
        case "directory":
            (directory / "data").unlink()
            (directory / "data").mkdir()
    second = await open_downloads(store).open_download(DIGEST, len(CONTENT), content_part_digests())
    assert second.download_id != first.download_id
    assert second.pieces.received_bytes == 0
    await second.discard()
    assert await open_downloads(store).remove_expired(-1.0) == 1


async def test_invalid_state_file_reports_no_progress(store: FilesystemStore, tmp_path: Path) -> None:
    (tmp_path / "short").write_bytes(b"")
    descriptor = os.open(tmp_path / "short", os.O_RDONLY)
    try:
        assert read_state(descriptor, 3) == ((bytes(16),) * 3, [0] * 3)
    finally:
        os.close(descriptor)


async def test_download_larger_than_the_free_space_is_rejected(store: FilesystemStore) -> None:
    volume = os.statvfs(store.directory)
    free = volume.f_bavail * volume.f_frsize
    with pytest.raises(StoreFull):
        await open_downloads(store).open_download(DIGEST, 2 * free)
    assert not list((store.directory.parent / "downloads").iterdir())


async def test_open_downloads_reserve_their_remaining_space(store: FilesystemStore) -> None:
    volume = os.statvfs(store.directory)
    size_bytes, downloads = int(volume.f_bavail * volume.f_frsize * 0.6), open_downloads(store)
    digests = [typed_digest(b"%d" % number) for number in range(5)]
    results = await asyncio.gather(
        *(downloads.open_download(digest, size_bytes) for digest in digests), return_exceptions=True
    )
    assert sum(isinstance(each, StoreFull) for each in results) == 4
    (first,) = [each for each in results if isinstance(each, FilesystemDownload)]
    digest = digests[results.index(first)]
    assert len(list((store.directory.parent / "downloads").iterdir())) == 1
    await first.write(0, b"some of it")
    await first.suspend()
    other = await downloads.open_download(typed_digest(b"other"), size_bytes)
    with pytest.raises(StoreFull):  # The suspended download stays on disk although resuming it fails.
        await downloads.open_download(digest, size_bytes)
    await other.discard()
    reopened = await downloads.open_download(digest, size_bytes)
    assert reopened.download_id == first.download_id
    await reopened.discard()
