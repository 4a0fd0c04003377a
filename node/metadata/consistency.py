"""The interface for linearizable reads, and its implementation for a standalone node.

The implementation for cluster members is in `node.metadata.lease_reads`.

A caller passes a query function, which `Consistency` runs in a single read transaction once the local state is recent
enough. The result of that query is final, even if it is an error: the caller does not read again to get a better one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Protocol, TypeVar

from consensus.db import files
from consensus.errors import StateRejected
from consensus.state.lookup_cache import CachedLookup
from consensus.state.view import ReadTxn, StateReader
from consensus.system import clock
from node.errors import StateUnconfirmed
from node.metadata.lease_reads import ReadMode, ReadTrace, read_options
from node.metadata.watch import StateWatch

CATCH_UP_TIMEOUT_SECONDS = 15.0


T = TypeVar("T")

log = logging.getLogger(__name__)


class Consistency(Protocol):
    """Linearizable reads of the node's state."""

    async def read(self, query: Callable[[ReadTxn], T]) -> T:
        """Run `query` in a read transaction that includes every write acknowledged before this call.

        The guarantee covers writes acknowledged by any node. `query` must not await. It is called once, unless the
        first transaction turns out not to meet the guarantee. Its exceptions propagate.

        Raises:
            StateUnconfirmed: the local state could not be confirmed to be up to date.
            sqlite3.Error, StateRejected: the state could not be read from this node's disk.
        """

    def try_fast_read(self, lookup: Callable[[], CachedLookup[T]]) -> T | None:
        """Return the result of `lookup` if it is as consistent as `read` and needs no waiting, else None.

        Exceptions from `lookup` propagate.
        """

    def record_fast_read(self) -> None:
        """Count a result of `try_fast_read` that was sent to the client.

        This is a separate call because a caller that cannot use the result falls back to `read`, which counts itself.
        """


class StandaloneConsistency:
    """Consistency for a standalone node, which never has to wait before it reads.

    The state has every acknowledged write, except after a power failure, until the log has been replayed.
    """

    def __init__(self, state_reader: StateReader) -> None:
        self._state_reader = state_reader
        self._complete_at_ms: float | None = None  # While the state may be behind: a Unix time at which it was not.

    async def mark_stale_until_caught_up(self, watch: StateWatch, state_dir: Path) -> None:
        """Mark reads as stale until the metadata server has replayed the log, which a full disk can prevent."""
        self._complete_at_ms = 0
        with suppress(OSError, StateRejected):
            if database := files.current(state_dir):
                self._complete_at_ms = 1000 * database.stat().st_mtime
        await watch.until_caught_up()
        self._complete_at_ms = None

    async def read(self, query: Callable[[ReadTxn], T]) -> T:
        """Run `query` immediately. Raises StateUnconfirmed if the result may be stale and the client forbids that."""
        options = read_options.get()
        if self._complete_at_ms is not None and options is not None:
            if options.strict:
                raise StateUnconfirmed("this node has not replayed its log yet")
            age_seconds = max(0.0, clock.wall_ms() - self._complete_at_ms) / 1000
            index = self._state_reader.applied()
            options.traces.append(ReadTrace(ReadMode.STALE, age_seconds=age_seconds, index=index))
        return self._state_reader.read(query)

    def try_fast_read(self, lookup: Callable[[], CachedLookup[T]]) -> T | None:
        """Return the result of `lookup`, unless it would have to be marked as stale."""
        return lookup().value if self._complete_at_ms is None else None

    def record_fast_read(self) -> None:
        """Do nothing: reads are counted by read mode, and a standalone node has only one."""


class CatchUpStatus(Protocol):
    """The part of the metadata server's status that shows whether it has caught up."""

    @property
    def caught_up(self) -> bool:
        """Whether the metadata server has applied every acknowledged write."""


async def wait_until_caught_up(watch: StateWatch) -> None:
    """Wait for the metadata server to replay its log before a standalone node starts serving.

    After a power loss, the state may lack acknowledged writes until the log has been replayed. If the replay does not
    finish within CATCH_UP_TIMEOUT_SECONDS, this logs a warning and returns, and the node serves stale reads.
    """
    try:
        async with asyncio.timeout(CATCH_UP_TIMEOUT_SECONDS):
            await watch.until_caught_up()
    except TimeoutError:
        reason = "the metadata server has not finished replaying its log; serving the state applied so far"
        log.warning("gateway_behind", extra={"reason": reason})
