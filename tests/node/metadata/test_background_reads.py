"""Database readers are reused, and see each new write."""

from __future__ import annotations

from pathlib import Path

import pytest

from consensus.errors import StateRejected
from node.metadata.background_reads import ReaderPool, background_reader
from tests.support.registries import standalone_replica


async def test_pool_reuses_a_reader_unless_it_is_busy_or_has_failed(tmp_path: Path) -> None:
    pool = ReaderPool(tmp_path / "state")

    def connection() -> object:
        return pool.read_blocking(lambda txn: txn.inspect(lambda opened: opened))

    async with standalone_replica(tmp_path):
        first = connection()
        assert connection() is first

        with pytest.raises(ZeroDivisionError):
            pool.read_blocking(lambda _: 1 / 0)
        second = connection()
        assert second is not first
        assert pool.read_blocking(lambda _: connection()) is not second
        pool.close_idle()


async def test_reader_works_once_the_state_exists(tmp_path: Path) -> None:
    with background_reader(tmp_path / "state") as read:
        with pytest.raises(StateRejected):
            await read(lambda txn: txn.applied)

        async with standalone_replica(tmp_path) as (replica, _):
            for name in ("first", "second"):
                index = await replica.register(name)
                assert await read(lambda txn: txn.applied) == index
