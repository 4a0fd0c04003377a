"""How often pulls have a stored copy hashed, and what happens to a last copy that is corrupt."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest

from consensus.model.names import Digest
from consensus.model.parts import PartHasher
from consensus.system import clock
from node.registry.integrity import verifier
from node.registry.integrity.reader import CheckedReader, CopyCheck
from node.registry.integrity.table import CopyTable
from node.registry.integrity.verifier import PullVerifier
from node.registry.remote import failover
from node.schemas.scrub import ScrubReport, add_corrupt_blob, read_scrub_report, save_progress
from node.storage import reader as file_reader
from node.storage.filesystem import QUARANTINE_DIRECTORY
from node.storage.verification import CHUNK_BYTES, BlobHasher
from tests.support.content import typed_digest
from tests.support.gateway.node import in_process_node
from tests.support.storage.file_stores import FileStores, add_blob, flip_bit
from tests.support.virtual_time import block_loop, on_virtual_time

CONTENT = b"a layer"


class Gateways:
    """The verifiers of two gateways of one node. `hashed` counts the chunks, which wait until `disk_works` is set."""

    def __init__(self, files: FileStores, directory: Path) -> None:
        self.store = files.store()
        self.tables = [CopyTable(directory / "table", "salt") for _ in range(2)]
        self.parts = b""
        self.verifiers = [
            PullVerifier(self.store, table, directory / "scrub", lambda _: self.parts) for table in self.tables
        ]
        self.hashed = 0
        self.disk_works = asyncio.Event()

    async def pull(self, number: int, digest: Digest, *, is_whole: bool, project: str = "team") -> CopyCheck | None:
        with closing(await self.store.open(digest)) as reader:
            return await self.verifiers[number].check(digest, reader, project, is_whole=is_whole, repair=lambda: None)


@pytest.fixture
async def gateways(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Gateways]:
    hash_next_chunk = BlobHasher.hash_next_chunk

    async def counted(hasher: BlobHasher) -> None:
        await created.disk_works.wait()
        created.hashed += 1
        await hash_next_chunk(hasher)

    monkeypatch.setattr(BlobHasher, "hash_next_chunk", counted)
    monkeypatch.setattr(verifier, "SMALL_BLOB_BYTES", 0)
    monkeypatch.setattr(verifier, "HEAD_START_BYTES", 0)
    async with AsyncExitStack() as stack:
        created = Gateways(stack.enter_context(FileStores(tmp_path)), tmp_path)
        for table, gateway in zip(created.tables, created.verifiers, strict=True):
            stack.callback(table.close)
            stack.push_async_callback(gateway.close)
        yield created


async def test_pulls_and_ranges_of_all_gateways_share_one_check_until_it_expires(
    gateways: Gateways, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest = add_blob(gateways.store, CONTENT)
    check = await gateways.pull(0, digest, is_whole=False)
    assert check
    assert await gateways.pull(0, digest, is_whole=True) is check
    assert await gateways.pull(1, digest, is_whole=False) is None
    gateways.disk_works.set()
    await check.reach(len(CONTENT))

    assert [await gateways.pull(number, digest, is_whole=True) for number in (0, 1)] == [None, None]
    with closing(await gateways.store.open(digest)) as file:
        assert gateways.verifiers[1].may_send_at_once(digest, file)
        assert gateways.hashed == 1

        later = clock.monotonic() + verifier.FILE_TRUST_SECONDS
        monkeypatch.setattr(clock, "monotonic", lambda: later)
        assert not gateways.verifiers[1].may_send_at_once(digest, file)


async def test_whole_pulls_in_both_gateways_fail_and_the_finding_counts_once(
    gateways: Gateways, tmp_path: Path
) -> None:
    digest = add_blob(gateways.store, CONTENT)
    flip_bit(gateways.store.path(digest), 0)
    checks = [await gateways.pull(number, digest, is_whole=True) for number in (0, 1)]
    gateways.disk_works.set()
    for check in checks:
        assert check
        await check.reach(len(CONTENT))
        assert check.is_corrupt
    assert read_scrub_report(tmp_path / "scrub").corrupt_blobs == 1


@pytest.mark.parametrize(
    ("has_right_parts", "is_corrupt", "passes"), [(True, False, 1), (True, True, 2), (False, False, 2)]
)
async def test_part_digests_can_pass_a_copy_but_not_prove_it_corrupt(gateways, has_right_parts, is_corrupt, passes):
    content = bytes(2 * CHUNK_BYTES)
    digest = add_blob(gateways.store, content)
    hasher = PartHasher()
    hasher.update(content if has_right_parts else b"x" * len(content))
    gateways.parts = hasher.digests(len(content))
    if is_corrupt:
        flip_bit(gateways.store.path(digest), 0)

    check = await gateways.pull(0, digest, is_whole=True)
    gateways.disk_works.set()
    await check.reach(len(content))
    assert (check.is_corrupt, gateways.hashed) == (is_corrupt, 2 * passes)
    assert gateways.store.path(digest).exists() != is_corrupt


async def test_one_project_cannot_take_all_checks(gateways: Gateways, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verifier, "MAX_CHECKS", 3)
    *own, other = [add_blob(gateways.store, b"layer %d" % number) for number in range(4)]
    assert [bool(await gateways.pull(0, digest, is_whole=False)) for digest in own] == [True, True, False]
    assert await gateways.pull(0, other, is_whole=False, project="other")


async def test_stalled_check_releases_the_pull(gateways: Gateways, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "HEDGE_SECONDS", 0.001)
    digest = add_blob(gateways.store, CONTENT)
    check = await gateways.pull(0, digest, is_whole=True)
    assert check
    with closing(CheckedReader(await gateways.store.open(digest), check, follows_check=True)) as reader:
        assert await reader.read(0, 100) == CONTENT


async def test_standalone_node_keeps_a_corrupt_last_copy_and_takes_the_blob_again(tmp_path: Path) -> None:
    async with in_process_node(tmp_path) as node:
        digest = await node.push_blob("team/app", CONTENT)
        url = f"/v2/team/app/blobs/{digest}"
        flip_bit(node.blobs.path(Digest.parse(digest)), 0)
        assert "Push it again" in (await node.client.get(url)).text
        assert (await node.client.head(url)).status_code == 404
        (kept,) = (node.blobs.directory / QUARANTINE_DIRECTORY).iterdir()
        assert kept.read_bytes()[1:] == CONTENT[1:]

        await node.push_blob("team/app", CONTENT)
        assert (await node.client.get(url)).content == CONTENT


def test_progress_of_the_scrub_keeps_the_findings_of_pulls(tmp_path: Path) -> None:
    add_corrupt_blob(tmp_path / "scrub", typed_digest(CONTENT), "wrong hash")
    save_progress(tmp_path / "scrub", ScrubReport(blobs=7))
    report = read_scrub_report(tmp_path / "scrub")
    assert (report.blobs, report.corrupt_blobs, len(report.corrupt)) == (7, 1, 1)


@on_virtual_time
async def test_a_late_event_loop_does_not_release_the_pull() -> None:
    check = CopyCheck("team")
    reaching = asyncio.create_task(check.reach(100))
    await asyncio.sleep(0)

    block_loop(10 * failover.HEDGE_SECONDS)
    await asyncio.sleep(0.01)
    check.advance(100)

    assert await reaching


@pytest.mark.parametrize("sign", ["change of the file", "repeated download"])
async def test_a_copy_that_goes_bad_after_its_check_is_found(
    gateways: Gateways, sign: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    gateways.disk_works.set()
    monkeypatch.setattr(file_reader, "_SAME_CHANGE_NS", 3600 * 10**9)  # However busy the machine is.
    if sign == "repeated download":  # The fault of a disk changes none of the file's times.
        monkeypatch.setattr(file_reader, "change_mark", lambda _: 0)
    digest = add_blob(gateways.store, CONTENT)
    gateways.verifiers[0].note_download(digest, len(CONTENT), "10.0.0.1")
    check = await gateways.pull(0, digest, is_whole=True)
    await check.reach(len(CONTENT))
    gateways.store.touch([digest])
    gateways.verifiers[1].note_download(digest, len(CONTENT), "10.0.0.2")
    assert await gateways.pull(1, digest, is_whole=True) is None

    path = gateways.store.path(digest)
    mark = path.stat().st_mtime_ns % file_reader.CHANGE_MARKS
    flip_bit(path, 0)
    while path.stat().st_mtime_ns % file_reader.CHANGE_MARKS == mark:  # Two times can end in the same digits.
        path.touch()
    gateways.store.touch([digest])
    if sign == "repeated download":
        gateways.verifiers[1].note_download(digest, len(CONTENT), "10.0.0.1")
    check = await gateways.pull(1, digest, is_whole=True)
    await check.reach(len(CONTENT))
    assert check.is_corrupt
