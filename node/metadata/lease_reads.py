"""Linearizable reads on a cluster member, served locally while the node holds a read lease.

The rules are in `consensus.leases.read_rules`. A gateway chooses the read mode from the lease status that the metadata
server writes to shared memory, without making an RPC:

- `lease`: the gateway reads locally and responds once the data that it read is stable. Only data that was written a
  moment ago requires a wait.
- `read_index`: the node has no lease. The metadata server gets a read index from the leader and applies the log up to
  it. Concurrent reads share that round trip. The read then continues as in `lease` mode.
- `stale`: the node has no lease, and either has had no recent contact with a leader, or its metadata server has stopped
  confirming the state. The gateway returns local data and reports its maximum age. A read that finds nothing is
  rejected, because the data may exist in another region.
- `refused`: no other mode applies. The read raises StateUnconfirmed after at most READ_TIMEOUT_SECONDS, or for a
  client's write, at the end of its hold.

The context variable `read_options` holds the options of the current request and the traces of its reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Protocol

from consensus.errors import LogPartitioned, LogUnavailable
from consensus.leases import NEVER, read_rules
from consensus.leases.shared_status import LeaseStatus
from consensus.state.read.lookup_cache import CachedLookup
from consensus.system import clock
from consensus.system.backoff import Backoff
from consensus.system.coalesce import Coalescer
from consensus.system.hold import HOLD_SECONDS, is_held_request, remaining_hold
from node.errors import ConfirmationDelayed, RegistryError, StateUnconfirmed
from node.metadata.stored_state import StoredState

READ_TIMEOUT_SECONDS = 8.0  # Long enough for a slow election, or for the lease of a dead node to expire.
STRICT_READ_TIMEOUT_SECONDS = 2.8  # The timeout for a request that explicitly prefers an error to stale data.
ELECTION_WAIT_SECONDS = 5.0  # After this long without leader contact, no new leader is expected soon.
DURABLE_WAIT_SECONDS = 2.5  # How long a stale read waits for the metadata server to make the data durable.
CATCH_UP_SECONDS = 3.0  # How long reads wait for a metadata server that has just regained contact with a leader.

_STABLE_POLL_SECONDS = 0.001  # Interval between checks of the lease status while reads wait for the stable index.
_POLL_SECONDS = 0.05  # Interval between checks while a read waits for a read index or for its age to be known.
_MAX_POLLS_PER_SECOND = 400  # Of all reads that wait for a read index, as far as _MAX_POLL_SECONDS allows.
_MAX_POLL_SECONDS = 1.0
_MIN_BACKOFF_SECONDS = 0.02
_MAX_BACKOFF_SECONDS = 0.25

_NO_LEADER_MESSAGE = "this region has no quorum: no leader has been reachable recently"
_UNCONFIRMED_MESSAGE = "the metadata server of this member is down, or cannot keep up with the log"


class ReadMode(StrEnum):
    """The way in which a read was confirmed. The values are used as metric labels."""

    LEASE = "lease"
    READ_INDEX = "read_index"
    STALE = "stale"
    REFUSED = "refused"


@dataclass(frozen=True, slots=True)
class ReadTrace:
    """A record of how one read was served.

    `read_index_seconds` is the time spent waiting for a read index from the leader. `stable_wait_seconds` is the time
    spent waiting for the data to become stable. For a stale read, `age_seconds` is the maximum age of the result and
    `index` is the log index of the state that it reflects.
    """

    mode: ReadMode
    read_index_seconds: float = 0.0
    stable_wait_seconds: float = 0.0
    age_seconds: float = 0.0
    index: int = 0


_LEASE_TRACE = ReadTrace(ReadMode.LEASE)


@dataclass(slots=True)
class ReadOptions:
    """The consistency options of one request, and the traces of the reads that it has made.

    `strict` means that the client does not accept stale results. `writes` means that the request modifies data, so it
    must not act on stale results either. `read_index` is an index that the request's next read may use instead of
    asking the leader for one, or 0.
    """

    strict: bool = False
    writes: bool = False
    read_index: int = 0
    traces: list[ReadTrace] = field(default_factory=list)

    @property
    def never_stale(self) -> bool:
        """Whether the request must fail instead of using a stale result."""
        return self.strict or self.writes


read_options: ContextVar[ReadOptions | None] = ContextVar("read_options", default=None)


def reuse_read_index(applied: int) -> None:
    """Let a read-only request skip its next round trip to the leader, if its last read, at `applied`, made one."""
    options = read_options.get()
    if options and not options.writes and options.traces and options.traces[-1].mode is ReadMode.READ_INDEX:
        options.read_index = applied


def is_stale_request() -> bool:
    """Return whether the current request has made a stale read."""
    options = read_options.get()
    return options is not None and any(trace.mode is ReadMode.STALE for trace in options.traces)


def stale_age_seconds() -> float:
    """Return the maximum age of the data that the current request has read, which is 0 unless a read was stale."""
    options = read_options.get()
    return max((trace.age_seconds for trace in options.traces), default=0.0) if options else 0.0


@dataclass(frozen=True, slots=True)
class _WaitLimit:
    """The limits on a read's wait: a deadline, and a maximum number of seconds without leader contact."""

    deadline: float
    max_no_leader_seconds: float

    def is_reached(self, now: float, no_leader_seconds: float) -> bool:
        """Return whether either limit has been reached."""
        return now >= self.deadline or no_leader_seconds >= self.max_no_leader_seconds


class ReadTxnSource[S: read_rules.ReadTxnView](Protocol):
    """A source of read transactions."""

    def snapshot(self) -> AbstractContextManager[S]:
        """Open one read transaction on the current state."""


@dataclass(frozen=True, slots=True)
class _QueryResult[T]:
    """The result or error of a query, with the version of the state that it read."""

    applied: int
    generation: int
    mod_index: int
    value: T | None = None
    error: RegistryError | None = None

    @property
    def is_missing(self) -> bool:
        """Whether the query found nothing, which it signals by returning None or raising an error."""
        return self.value is None

    def unwrap(self) -> T:
        if self.error is not None:
            raise self.error
        return self.value  # type: ignore[return-value]


class _Partitioned(Exception):
    """The node is partitioned: no leader can be reached, or the metadata server has stopped confirming the state."""


class _LeaderReachable(Exception):
    """A leader has become reachable again."""


class LeaseReader[S: read_rules.ReadTxnView]:
    """The `node.metadata.consistency.Consistency` implementation for a cluster member.

    `lease_status` returns the status that the metadata server has written to shared memory. `sync` requests from the
    metadata server an index that covers every write acknowledged before the call. It returns once that index is
    applied, or raises LogUnavailable. Stale results are at most `stale_seconds` old, and 0 disables them. `observe` is
    called with the trace of each read. `halted` returns the reason why the member has halted, or "". Without
    `stored_state`, stale reads need a working metadata server.
    """

    def __init__(
        self,
        state_reader: ReadTxnSource[S],
        lease_status: Callable[[], LeaseStatus | None],
        sync: Callable[[], Awaitable[int]],
        *,
        stale_seconds: float,
        observe: Callable[[ReadTrace], None] = lambda _: None,
        halted: Callable[[], str] = lambda: "",
        stored_state: StoredState | None = None,
    ) -> None:
        self._stored_state = stored_state
        self._started_at = clock.boottime()
        self._contact_seen_at = NEVER  # When a read first saw the present contact with a leader.
        self._halted = halted
        self._state_reader = state_reader
        self._lease_status = lease_status
        self._sync = sync
        self._coalescer = Coalescer(self._request_read_index)
        self._no_quorum = ""  # The error, if the last attempt of the running read-index request found no quorum.
        self._stale_seconds = stale_seconds
        self._observe = observe
        self._waiting_reads = 0
        self._stable_watcher = _StableIndexWatcher(lease_status)

    async def read[T](self, query: Callable[[S], T]) -> T:
        """Run `query` under the lease if there is one, otherwise with a read index or as a stale read.

        Raises:
            StateUnconfirmed: the read was not confirmed in time, and no stale result is allowed or available.
        """
        before = self._lease_status()
        if before is not None and clock.boottime() < before.lease_until:
            result = self._run_query(query)
            after = self._lease_status()
            if after is not None and read_rules.is_lease_read_valid(before, after, clock.boottime(), result):
                if result.mod_index <= after.stable:
                    self._record(_LEASE_TRACE)
                    return result.unwrap()
                try:
                    return await self._return_once_stable(result, ReadMode.LEASE, _new_wait_limit())
                except _Partitioned:
                    return await self._read_without_lease(query, try_read_index=False)
        return await self._read_without_lease(query)

    def try_fast_read[T](self, lookup: Callable[[], CachedLookup[T]]) -> T | None:
        """Return the result of `lookup` if the node holds a lease and the data is stable, else None."""
        before = self._lease_status()
        result = lookup()
        after = self._lease_status()
        if after is None or result.mod_index > after.stable:
            return None
        return result.value if read_rules.is_lease_read_valid(before, after, clock.boottime(), result) else None

    def halt_reason(self) -> str:
        """Return the reason why the member has halted, or "". This reads no file while the metadata server runs."""
        return self._halted() if self._lease_status() is None else ""

    def record_fast_read(self) -> None:
        """Count a result of `try_fast_read` that was sent to the client as a lease read."""
        self._observe(_LEASE_TRACE)

    async def close(self) -> None:
        """Cancel all reads that are waiting for a read index."""
        await self._coalescer.close()

    async def _read_without_lease[T](self, query: Callable[[S], T], *, try_read_index: bool = True) -> T:
        """Read with a read index, falling back to a stale read while the node is partitioned.

        Leader contact can come and go during the wait, so the two modes alternate until the deadline. A caller that has
        already waited for a leader passes `try_read_index=False`, which skips the read index until a leader is
        reachable again.
        """
        if reason := self.halt_reason():
            raise self._reject(reason)

        deadline = clock.boottime() + READ_TIMEOUT_SECONDS
        while clock.boottime() < deadline:
            if try_read_index:
                with suppress(_Partitioned):
                    return await self._read_with_read_index(query)
            with suppress(_LeaderReachable):
                return await self._read_stale(query)
            try_read_index = True
        raise self._reject("the connection to the leader was lost repeatedly during the read")

    async def _read_with_read_index[T](self, query: Callable[[S], T]) -> T:
        started_at = clock.boottime()
        limit = _new_wait_limit()
        index = await self._wait_for_read_index(limit)
        read_index_seconds = clock.boottime() - started_at

        result = self._run_query(query)
        if not read_rules.is_caught_up(index, result):
            raise self._reject("the local state has not reached the confirmed read index yet")
        return await self._return_once_stable(result, ReadMode.READ_INDEX, limit, read_index_seconds)

    def _run_query[T](self, query: Callable[[S], T]) -> _QueryResult[T]:
        """Run `query` in one transaction. A "not found" error is captured and treated like any other result."""
        value = None
        query_error = None
        with self._state_reader.snapshot() as txn:
            try:
                value = query(txn)
            except RegistryError as error:
                query_error = error
        return _QueryResult(txn.applied, txn.generation, txn.mod_index, value, query_error)

    async def _wait_for_read_index(self, limit: _WaitLimit) -> int:
        options = read_options.get()
        if options and options.read_index:
            index = options.read_index
            options.read_index = 0
            return index

        while not limit.is_reached(clock.boottime(), self._no_leader_seconds()):
            with suppress(TimeoutError):  # The shared request can end before the limit of this read.
                return await self._join_read_index(limit)

        if self._is_cut_off():
            raise _Partitioned
        reason = "timed out waiting for the leader to confirm that the local state is up to date"
        raise self._reject(reason, ConfirmationDelayed)

    async def _join_read_index(self, limit: _WaitLimit) -> int:
        """Wait for the shared request for a read index. Raises TimeoutError at its timeout or at the limit."""
        pending = asyncio.ensure_future(self._coalescer.join())
        self._waiting_reads += 1
        try:
            while not pending.done():
                if limit.is_reached(clock.boottime(), self._no_leader_seconds()):
                    raise TimeoutError
                if self._accepts_stale() and self._is_unconfirmed() and not self._is_too_old():
                    raise _Partitioned
                shared_seconds = min(self._waiting_reads / _MAX_POLLS_PER_SECOND, _MAX_POLL_SECONDS)
                await asyncio.wait([pending], timeout=max(_POLL_SECONDS, shared_seconds))
                if self._no_quorum and _request_writes():
                    reason = self._no_quorum.partition(": ")[2] or "a majority of the members is unreachable"
                    raise self._reject(f"writes need a quorum, but {reason}")
            return await pending
        finally:
            self._waiting_reads -= 1
            pending.cancel()

    async def _request_read_index(self) -> int:
        """Request a read index, retrying with backoff until it succeeds.

        The attempts are limited to READ_TIMEOUT_SECONDS, so that they end when no read waits for them any more.
        """
        backoff = Backoff(_MIN_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS)
        try:
            async with asyncio.timeout(READ_TIMEOUT_SECONDS):
                while True:
                    try:
                        return await self._sync()
                    except LogUnavailable as error:
                        self._no_quorum = str(error) if isinstance(error, LogPartitioned) else ""
                        await asyncio.sleep(backoff.next_delay())
        finally:
            self._no_quorum = ""

    async def _return_once_stable[T](
        self, result: _QueryResult[T], mode: ReadMode, limit: _WaitLimit, read_index_seconds: float = 0.0
    ) -> T:
        started_at = clock.boottime()
        await self._stable_watcher.wait_for(result.mod_index, limit)
        status = self._lease_status()
        if status is None or status.stable < result.mod_index:
            if self._is_cut_off():
                raise _Partitioned
            raise self._reject("timed out waiting for all regions to apply the data that was read", ConfirmationDelayed)

        self._record(ReadTrace(mode, read_index_seconds, clock.boottime() - started_at))
        return result.unwrap()

    async def _read_stale[T](self, query: Callable[[S], T]) -> T:
        """Serve a stale read, if the request allows it and the age of the data is known.

        The query runs again here, because a result from before a wait may be older than the last confirmed local state.
        """
        if not self._accepts_stale():
            raise self._reject(self._stale_cause())

        deadline = clock.boottime() + DURABLE_WAIT_SECONDS
        while True:
            result = self._run_query(query)
            age = None if result.is_missing else self._age(result)
            if age is not None:
                break

            if not self._is_cut_off():
                raise _LeaderReachable  # The entries that the leader now sends will not be durable for a while.
            if result.is_missing:
                raise self._reject(
                    f"{self._stale_cause()}; the requested item is not in this region but may exist in another"
                )
            if clock.boottime() >= deadline or self._is_unconfirmed():
                age = await self._age_after_sync(result)
                break
            await asyncio.sleep(_POLL_SECONDS)

        if reason := self._halted():  # A hung metadata server has not reacted to the alarm.
            raise self._reject(reason)
        if age is None:
            raise self._reject(f"{self._stale_cause()}, and the age of the local data is unknown")
        if age > self._stale_seconds:
            raise self._reject(
                f"{self._stale_cause()}, and the local data is older than registry.max_staleness_seconds"
            )
        self._record(ReadTrace(ReadMode.STALE, age_seconds=age, index=result.applied))
        return result.unwrap()

    def _accepts_stale(self) -> bool:
        """Return whether the current read may be stale. Outside a request, no response could report the age."""
        options = read_options.get()
        return bool(self._stale_seconds) and options is not None and not options.never_stale

    def _age[T](self, result: _QueryResult[T]) -> float | None:
        status = self._lease_status()
        return read_rules.staleness_seconds(status, clock.boottime(), result) if status else None

    async def _age_after_sync[T](self, result: _QueryResult[T]) -> float | None:
        """Make the result durable in place of the metadata server, and return its age, or None if that fails."""
        last_confirmed = self._last_confirmed()
        if self._stored_state is None or not await self._stored_state.make_durable(result.applied):
            return None
        return read_rules.staleness_after_sync(last_confirmed, clock.boottime(), result)

    def _last_confirmed(self) -> tuple[float, int]:
        if status := self._lease_status():
            return status.last_confirmed_at, status.confirmed_index
        return self._stored_state.last_confirmed() if self._stored_state else (NEVER, 0)

    def _is_unconfirmed(self) -> bool:
        """Return whether the metadata server has stopped confirming the state. A node that starts gets time for it."""
        if self._stored_state is None:
            return False
        confirmed_at, _ = self._last_confirmed()
        if self._is_catching_up(confirmed_at):
            return False
        return clock.boottime() - max(confirmed_at, self._started_at) >= read_rules.UNCONFIRMED_SECONDS

    def _is_catching_up(self, confirmed_at: float) -> bool:
        """Return whether reads have seen contact with a leader, but no confirmation, for less than CATCH_UP_SECONDS."""
        if self._lease_status() is None or self._is_partitioned():
            self._contact_seen_at = NEVER
            return False
        if self._contact_seen_at <= confirmed_at:
            self._contact_seen_at = clock.boottime()
        return clock.boottime() - self._contact_seen_at < CATCH_UP_SECONDS

    def _is_too_old(self) -> bool:
        confirmed_at, _ = self._last_confirmed()
        return clock.boottime() - confirmed_at > self._stale_seconds

    def _is_partitioned(self) -> bool:
        return self._no_leader_seconds() >= read_rules.PARTITIONED_SECONDS

    def _is_cut_off(self) -> bool:
        return self._is_partitioned() or self._is_unconfirmed()

    def _stale_cause(self) -> str:
        return _NO_LEADER_MESSAGE if self._is_partitioned() else _UNCONFIRMED_MESSAGE

    def _no_leader_seconds(self) -> float:
        status = self._lease_status()
        return read_rules.seconds_without_leader(status, clock.boottime()) if status is not None else 0.0

    def _reject(self, reason: str, error_type: type[StateUnconfirmed] = StateUnconfirmed) -> StateUnconfirmed:
        self._record(ReadTrace(ReadMode.REFUSED))
        return error_type(reason)

    def _record(self, trace: ReadTrace) -> None:
        self._observe(trace)
        options = read_options.get()
        if options is not None:
            options.traces.append(trace)


def _new_wait_limit() -> _WaitLimit:
    """Return the limits for a read that starts waiting now.

    A read that does not accept stale results waits long enough for an election to finish. That of a client's write is
    held for longer, unless the quorum is lost.
    """
    now = clock.boottime()
    options = read_options.get()
    if options is None or not options.never_stale:
        return _WaitLimit(now + READ_TIMEOUT_SECONDS, read_rules.PARTITIONED_SECONDS)
    if not options.strict and is_held_request():
        return _WaitLimit(now + max(remaining_hold(), STRICT_READ_TIMEOUT_SECONDS), HOLD_SECONDS)
    timeout_seconds = STRICT_READ_TIMEOUT_SECONDS if options.strict else READ_TIMEOUT_SECONDS
    return _WaitLimit(now + timeout_seconds, ELECTION_WAIT_SECONDS)


def _request_writes() -> bool:
    options = read_options.get()
    return options is not None and options.writes


class _StableIndexWatcher:
    """A single task that polls the lease status on behalf of all reads that wait for the stable index."""

    def __init__(self, lease_status: Callable[[], LeaseStatus | None]) -> None:
        self._lease_status = lease_status
        self._waiters: dict[asyncio.Future[None], tuple[int, _WaitLimit]] = {}
        self._poll_task: asyncio.Task[None] | None = None

    async def wait_for(self, index: int, limit: _WaitLimit) -> None:
        """Wait until `index` is stable or the wait limit is reached."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = index, limit
        if self._poll_task is None or self._poll_task.done():
            self._poll_task = asyncio.create_task(self._poll(), name="stable-index")
        try:
            await waiter
        finally:
            self._waiters.pop(waiter, None)

    async def _poll(self) -> None:
        while self._waiters:
            status = self._lease_status()
            now = clock.boottime()
            stable = -1
            no_leader_seconds = 0.0
            if status is not None:
                stable = status.stable
                no_leader_seconds = read_rules.seconds_without_leader(status, now)

            for waiter, (index, limit) in self._waiters.items():
                if (index <= stable or limit.is_reached(now, no_leader_seconds)) and not waiter.done():
                    waiter.set_result(None)
            await asyncio.sleep(_STABLE_POLL_SECONDS)
