"""The interface for linearizable reads, and its implementation for a standalone node.

The implementation for cluster members is in `node.metadata.lease_reads`.

A caller passes a query function, which `Consistency` runs in a single read transaction once the local state is recent
enough. The result of that query is final, even if it is an error: the caller does not read again to get a better one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Protocol

from consensus.state.read.lookup_cache import CachedLookup
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import clock
from node.errors import StateUnconfirmed
from node.metadata.lease_reads import ReadMode, ReadOptions, ReadTrace, read_options
from node.metadata.log_gap import UNKNOWN_TIME_MS, first_unapplied_ms
from node.metadata.watch import StateWatch

CATCH_UP_TIMEOUT_SECONDS = 15.0

_NOT_REPLAYED = "this node has not replayed its log yet"


log = logging.getLogger(__name__)


class Consistency(Protocol):
    """Linearizable reads of the node's state."""

    async def read[T](self, query: Callable[[ReadTxn], T]) -> T:
        """Run `query` in a read transaction that includes every write acknowledged before this call.

        The guarantee covers writes acknowledged by any node. `query` must not await. It is called once, unless the
        first transaction turns out not to meet the guarantee. Its exceptions propagate.

        Raises:
            StateUnconfirmed: the local state could not be confirmed to be up to date.
            sqlite.Error, StateRejected: the state could not be read from this node's disk.
        """

    def try_fast_read[T](self, lookup: Callable[[], CachedLookup[T]]) -> T | None:
        """Return the result of `lookup` if it is as consistent as `read` and needs no waiting, else None.

        Exceptions from `lookup` propagate.
        """

    def record_fast_read(self) -> None:
        """Count a result of `try_fast_read` that was sent to the client.

        This is a separate call because a caller that cannot use the result falls back to `read`, which counts itself.
        """


class LinearizableReader:
    """A callable that runs a query with `Consistency.read`. The type checker accepts no local reader in its place."""

    def __init__(self, consistency: Consistency) -> None:
        self._consistency = consistency

    def __call__[T](self, query: Callable[[ReadTxn], T], /) -> Awaitable[T]:
        """Run `query` on the event loop, on a state that has every write that was acknowledged before this call."""
        return self._consistency.read(query)


class StandaloneConsistency:
    """Consistency for a standalone node, which never has to wait before it reads.

    The state has every acknowledged write, except after a power failure, until the log has been replayed.
    """

    def __init__(self, state_reader: StateReader) -> None:
        self._state_reader = state_reader
        self._log_dir: Path | None = None  # It is set while the metadata server has not replayed the log.
        self._stale_seconds = 0.0
        self._log_search: asyncio.Future[int | None] | None = None

    async def mark_stale_until_caught_up(self, watch: StateWatch, log_dir: Path, stale_seconds: float) -> None:
        """Mark reads as stale until the metadata server has replayed the log, which a full disk can prevent.

        If the state lacks a write that is older than `stale_seconds`, reads are refused instead.
        """
        self._log_dir = log_dir
        self._stale_seconds = stale_seconds
        await watch.until_caught_up()
        self._log_dir = None

    async def read[T](self, query: Callable[[ReadTxn], T]) -> T:
        """Run `query` on the local state. Raises StateUnconfirmed if that is too stale for the request."""
        options = read_options.get()
        if self._log_dir is not None and options is not None:
            if options.strict:
                raise StateUnconfirmed(_NOT_REPLAYED)
            age_seconds = await self._age_seconds(self._log_dir, options)
            index = self._state_reader.applied()
            options.traces.append(ReadTrace(ReadMode.STALE, age_seconds=age_seconds, index=index))
        return self._state_reader.read_blocking(query)

    async def _age_seconds(self, log_dir: Path, options: ReadOptions) -> float:
        """Return the age of the oldest write that the state lacks, or 0. Raises StateUnconfirmed if it is too old."""
        if self._log_search is None:
            search = asyncio.to_thread(first_unapplied_ms, log_dir, self._state_reader.applied())
            self._log_search = asyncio.ensure_future(search)
        unapplied_ms = await asyncio.shield(self._log_search)
        if unapplied_ms is None:
            return 0.0

        missing_since_ms = unapplied_ms
        if unapplied_ms == UNKNOWN_TIME_MS:  # The missing write is not older than the last applied one.
            missing_since_ms = self._state_reader.read_blocking(lambda txn: txn.log_time_ms)
        age_seconds = max(0.0, clock.wall_ms() - missing_since_ms) / 1000
        if options.writes:
            raise StateUnconfirmed(_NOT_REPLAYED)
        if age_seconds >= self._stale_seconds:
            raise StateUnconfirmed(f"{_NOT_REPLAYED}, and its data is older than registry.max_staleness_seconds")
        return age_seconds

    def try_fast_read[T](self, lookup: Callable[[], CachedLookup[T]]) -> T | None:
        """Return the result of `lookup`, unless it would have to be marked as stale."""
        return lookup().value if self._log_dir is None else None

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
