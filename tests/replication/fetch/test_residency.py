"""Tests for blobs that a residency rule denies while they are being fetched."""

from __future__ import annotations

from consensus.model.names import Digest
from node.storage.filesystem import FilesystemStore
from replication.stores import StoreFailed
from tests.support.content import noise
from tests.support.replication.fetching import PIECE, GatedSource, running_fetcher, until_idle
from tests.support.virtual_time import on_virtual_time_with_threads
from tests.support.waiting import until


@on_virtual_time_with_threads
async def test_denied_blobs_are_dropped_in_flight_and_in_queue(store: FilesystemStore) -> None:
    gate, denied = GatedSource(), set[Digest]()
    in_flight, queued, allowed = (gate.add(noise(size)) for size in (3 * PIECE, 2 * PIECE, PIECE))

    def check_allowed(digest: Digest) -> None:
        if digest in denied:
            raise StoreFailed("denied")

    async with running_fetcher(store, gate, check_allowed=check_allowed) as (fetcher, records):
        fetcher.enqueue([in_flight])
        await until(lambda: gate.requests)
        denied |= {in_flight.digest, queued.digest}
        fetcher.enqueue([queued, allowed])
        gate.open.set()
        await until_idle(fetcher)
    assert [store.contains(each.digest) for each in (in_flight, queued, allowed)] == [False, False, True]
    assert sorted(record.outcome for record in records) == ["store_failed", "store_failed", "stored"]
    assert not any((store.directory.parent / "downloads").iterdir())


@on_virtual_time_with_threads
async def test_residency_is_checked_again_before_commit(store: FilesystemStore) -> None:
    gate, checked = GatedSource(), list[Digest]()
    gate.open.set()
    empty_blob = gate.add(b"")  # An empty blob needs no range request.

    def check_allowed(digest: Digest) -> None:
        checked.append(digest)
        if len(checked) > 1:
            raise StoreFailed("denied")

    async with running_fetcher(store, gate, check_allowed=check_allowed) as (fetcher, _):
        fetcher.enqueue([empty_blob])
        await until_idle(fetcher)
    assert checked == [empty_blob.digest] * 2
    assert not store.contains(empty_blob.digest)
