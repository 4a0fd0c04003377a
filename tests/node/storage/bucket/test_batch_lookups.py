"""A batch looks up its blobs in a bucket concurrently."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from consensus.model.names import Digest, StoreId
from node.storage.bucket import store as s3_store
from node.storage.downloads import FilesystemDownloads
from tests.support.content import typed_digest


async def test_batch_does_not_wait_for_one_lookup_after_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    present, other_size, *absent = (typed_digest(b"%d" % number) for number in range(64))
    links = {present: [Mock(size_bytes=1)], other_size: [Mock(size_bytes=2)]}
    lookups = Counter[str]()

    async def links_of(_: object, digest: Digest) -> list[Mock]:
        lookups["active"] += 1
        lookups["peak"] = max(lookups["peak"], lookups["active"])
        await asyncio.sleep(0)
        lookups["active"] -= 1
        return links.get(digest, [])

    monkeypatch.setattr(s3_store, "links_of", links_of)
    s3 = Mock(wait=asyncio.run, settings=Mock(prefix="", part_bytes=5 * 1024 * 1024))
    store = s3_store.BucketStore(tmp_path, s3, store_id=StoreId("a" * 32), node_id="eu-1", min_free_bytes=0)
    with closing(store):
        downloads = FilesystemDownloads(tmp_path / "downloads", store, incarnation="1")
        assert await downloads.find_missing(dict.fromkeys((present, other_size, *absent), 1)) == {other_size, *absent}
    assert lookups["peak"] == s3_store.MAX_CONCURRENT_LOOKUPS
