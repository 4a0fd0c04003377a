"""A gateway and the maintenance process can write a store's records at the same time."""

import asyncio
from contextlib import closing
from pathlib import Path

from node.storage.base import StoreRecord
from node.storage.filesystem import FilesystemStore
from tests.support.storage.suite import STORE_ID


async def test_concurrent_writes_all_succeed(tmp_path: Path) -> None:
    texts = [str(number) * number for number in range(1, 20)]
    with closing(FilesystemStore.at(tmp_path / "blobs", store_id=STORE_ID, min_free_bytes=0)) as store:
        await asyncio.gather(*map(store.write_gc_checkpoint, texts))
        assert (await store.read_gc_checkpoint()).strip() in texts

        await asyncio.gather(*(store.write_record(StoreRecord.PROTECTED, text.encode()) for text in texts))
        assert (await store.read_record(StoreRecord.PROTECTED)).decode() in texts
