"""The in-memory store that the simulations use passes the same suite as the real stores."""

import pytest

from replication.stores import StoreFull
from tests.support.content import typed_digest
from tests.support.storage.memory_store import MemoryStore, MemoryUploads
from tests.support.storage.parts_suite import PartsSuite
from tests.support.storage.suite import STORE_ID, MakeStores, Stores, StoreSuite

pytestmark = pytest.mark.e2e


def memory_stores() -> Stores:
    store = MemoryStore(STORE_ID)
    uploads = MemoryUploads(store)
    return Stores(store, uploads, uploads)


class TestMemoryStore(PartsSuite, StoreSuite):
    @pytest.fixture
    def make(self) -> MakeStores:
        return memory_stores


async def test_capacity_is_enforced_and_freed_by_abort_and_delete() -> None:
    store = MemoryStore(STORE_ID, capacity_bytes=10)
    uploads = MemoryUploads(store)
    first = await uploads.begin()
    await first.write(b"123456")
    second = await uploads.begin()
    with pytest.raises(StoreFull):
        await second.write(b"12345")
    assert second.offset == 0
    await second.write(b"1234")
    await second.abort()
    await first.commit(typed_digest(b"123456"))
    again = await uploads.begin()
    await again.write(b"1234")
    with pytest.raises(StoreFull):
        await again.write(b"5")
    await store.delete(typed_digest(b"123456"))
    await again.write(b"567890")
    assert (await again.commit(typed_digest(b"1234567890"))).size_bytes == 10
