"""The simulated gateway, which serves reads with the production `LeaseReader` on a simulated event loop.

A gateway outlives the metadata server. It may stall between reading the lease status and the transaction, and between
the transaction and reading the status again. Synchronous code cannot be suspended, so a stalled read records the
status, the clock and the transaction at the earlier times, and `LeaseReader` is given those records afterwards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import NamedTuple, Protocol

from chaos.simulation.leased.checker import Staleness
from chaos.simulation.leased.event_loop import SimulatedEventLoop
from chaos.simulation.leased.metadata import SimulatedMetadataServer
from chaos.simulation.leased.model import CATALOG, ReadKey, Value
from chaos.simulation.network import SimulatedNetwork
from consensus.errors import LogError, StateRejected
from consensus.leases import LEASE_SECONDS
from consensus.leases.shared_status import LeaseStatus
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.read.lookup_cache import CachedLookup
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import clock
from node.errors import StateUnconfirmed
from node.metadata.lease_reads import LeaseReader, ReadMode, ReadOptions, read_options

_STALL_PROBABILITY = 0.2
_LONG_STALL_PROBABILITY = 0.04
_OPEN_TXN_PROBABILITY = 0.1
_FAST_READ_PROBABILITY = 0.3
_STRICT_PROBABILITY = 0.1
_MAX_OPEN_TXN_SECONDS = 6.0
_MAX_STALENESS_SECONDS = 3600.0
_LIST_LIMIT = 1000


@dataclass(frozen=True, slots=True)
class ReadReply:
    """The result of a read. `stale` is set if the read was not confirmed by a lease or a read index."""

    value: Value
    stale: Staleness | None = None


ReplyCallback = Callable[[ReadReply | None], None]  # The argument is None if the node rejects the read.


class GatewayWorld(Protocol):
    """The parts of the simulated world that a gateway uses."""

    network: SimulatedNetwork
    now: float

    def schedule(self, delay: float, key: str, call: Callable[[], None]) -> None:
        """Run `call` after `delay` simulated seconds."""


@dataclass(slots=True)
class _Transaction:
    """The transaction that `LeaseReader` sees. The query fills in its properties."""

    applied: int = 0
    generation: int = 0
    mod_index: int = 0


@dataclass(frozen=True, slots=True)
class _StalledRead:
    """The lease status and the clock before a stalled read's transaction, and the result of that transaction."""

    status: LeaseStatus | None
    boottime: float
    lookup: CachedLookup[ReadReply]


class _OpenTransaction(NamedTuple):
    """A transaction that an unfinished cursor keeps open. Closing `stack` ends it."""

    stack: ExitStack
    txn: ReadTxn
    ends_at: float


class SimulatedGateway:
    """The gateway of one member. It serves any number of concurrent reads.

    Attributes:
        stalls: If set, fixed pauses in seconds before and after the transaction, which replace the random ones.
        leaves_txns_open: Whether an unfinished cursor sometimes keeps the gateway in an old transaction.
        lease_reads: The number of reads that were served under a lease.
    """

    def __init__(self, server: SimulatedMetadataServer, directory: Path, world: GatewayWorld, rng: Random) -> None:
        self.server = server
        self.stalls: tuple[float, float] | None = None
        self.leaves_txns_open = True
        self.lease_reads = 0
        self.loop = SimulatedEventLoop(f"gateway {server.machine.name}", world.schedule, lambda: world.now, self._run)
        self._directory = directory
        self._world = world
        self._rng = rng
        self._lease_reader = LeaseReader(self, self._lease_status, self._sync, stale_seconds=_MAX_STALENESS_SECONDS)
        self._reader: StateReader | None = None
        self._open_txn: _OpenTransaction | None = None
        self._stalled: _StalledRead | None = None
        self._is_stopping = False

    def read(self, key: ReadKey, done: ReplyCallback) -> None:
        """Start a read, and pass its result to `done`."""
        task = self.loop.create_task(self._serve(key))
        task.add_done_callback(lambda _: None if task.cancelled() or self._is_stopping else done(task.result()))

    def close(self) -> None:
        """Stop the gateway, as a power loss does. Reads in progress never return a value."""
        self._is_stopping = True
        self.loop.cancel_tasks()
        self._is_stopping = False
        self._close_open_txn()
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def leave_txn_open(self, seconds: float) -> None:
        """Serve all reads from the current state for `seconds`, or until one is rejected."""
        self._close_open_txn()
        stack = ExitStack()
        reader = StateReader(self._directory)
        stack.callback(reader.close)
        txn = stack.enter_context(reader.snapshot())
        read_value(txn, CATALOG)
        self._open_txn = _OpenTransaction(stack, txn, self._world.now + seconds)

    @contextmanager
    def snapshot(self) -> Iterator[_Transaction]:
        """Open a transaction for `LeaseReader`."""
        yield _Transaction()

    async def _serve(self, key: ReadKey) -> ReadReply | None:
        options = ReadOptions(strict=self._rng.random() < _STRICT_PROBABILITY)
        read_options.set(options)

        def query(txn: _Transaction) -> ReadReply | None:
            found = self._lookup(key)
            txn.applied = found.applied
            txn.generation = found.generation
            txn.mod_index = found.mod_index
            return found.value

        try:
            await self._stall(key)
            is_fast = self._rng.random() < _FAST_READ_PROBABILITY
            reply = self._lease_reader.try_fast_read(lambda: self._lookup(key)) if is_fast else None
            reply = reply or await self._lease_reader.read(query)
        except StateUnconfirmed, StateRejected:
            self._close_open_txn()
            return None

        trace = options.traces[-1] if options.traces else None
        if reply is not None and trace is not None and trace.mode is ReadMode.STALE:
            return ReadReply(reply.value, Staleness(trace.age_seconds, trace.index))
        self.lease_reads += trace is None or trace.mode is ReadMode.LEASE
        return reply

    async def _stall(self, key: ReadKey) -> None:
        before = self._stall_seconds(0)
        after = self._stall_seconds(1)
        if before or after:
            status = self._lease_status()
            boottime = self._boottime()
            await asyncio.sleep(before)
            lookup = self._lookup(key)
            await asyncio.sleep(after)
            self._stalled = _StalledRead(status, boottime, lookup)

    def _stall_seconds(self, phase: int) -> float:
        if self._world.network.faults_stopped:
            return 0.0
        if self.stalls is not None:
            return self.stalls[phase]
        roll = self._rng.random()
        if roll < _LONG_STALL_PROBABILITY:
            return self._rng.uniform(0.1, 1.3 * LEASE_SECONDS)
        return 0.05 * self._rng.random() if roll < _STALL_PROBABILITY else 0.0

    def _run(self, callback: Callable[[], None]) -> None:
        """Run a callback of the event loop on this machine's clock."""
        original = clock.boottime
        clock.boottime = self._boottime
        try:
            callback()
        finally:
            clock.boottime = original
            self._stalled = None

    # Inputs of a read

    def _boottime(self) -> float:
        return self._stalled.boottime if self._stalled else self.server.machine.boottime()

    def _lease_status(self) -> LeaseStatus | None:
        return self._stalled.status if self._stalled else self.server.lease_status()

    async def _sync(self) -> int:
        future: asyncio.Future[int | LogError] = self.loop.create_future()
        self.server.sync(lambda result: None if future.done() else future.set_result(result))
        result = await future
        if isinstance(result, LogError):
            raise result
        return result

    def _lookup(self, key: ReadKey) -> CachedLookup[ReadReply]:
        """Read the key once, in a single transaction. At random, use an old transaction that was left open."""
        if stalled := self._stalled:
            self._stalled = None
            return stalled.lookup
        may_be_old = self.leaves_txns_open and not self._world.network.faults_stopped
        if self._open_txn is not None and (self._world.now >= self._open_txn.ends_at or not may_be_old):
            self._close_open_txn()
        elif self._open_txn is not None:
            return _observe(self._open_txn.txn, key)
        elif may_be_old and self._rng.random() < _OPEN_TXN_PROBABILITY:
            self.leave_txn_open(_MAX_OPEN_TXN_SECONDS * self._rng.random())
        self._reader = self._reader or StateReader(self._directory)
        with self._reader.snapshot() as txn:
            return _observe(txn, key)

    def _close_open_txn(self) -> None:
        if self._open_txn is not None:
            self._open_txn.stack.close()
            self._open_txn = None


def _observe(txn: ReadTxn, key: ReadKey) -> CachedLookup[ReadReply]:
    txn.mod_index = 0
    reply = ReadReply(read_value(txn, key))
    return CachedLookup(reply, txn.applied, txn.generation, txn.mod_index)


def read_value(txn: ReadTxn, key: ReadKey) -> Value:
    """Return the value of `key` in a read transaction."""
    if key.kind == "catalog":
        return tuple(txn.repositories(None, _LIST_LIMIT))
    repository = RepositoryName(key.repository)
    if key.kind == "tag":
        resolved = txn.resolve(repository, Tag(key.name))
        return str(resolved.digest) if resolved else None
    if key.kind == "manifest":
        return txn.resolve(repository, Digest.parse(key.name)) is not None
    if key.kind == "tags":
        names = txn.tags(repository, None, _LIST_LIMIT)
        return None if names is None else tuple(names)

    return tuple(
        sorted(
            str(referrer.digest)
            for referrer in txn.referrers(repository, Digest.parse(key.name), None, None, _LIST_LIMIT)
        )
    )
