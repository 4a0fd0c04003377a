"""The connection to etcd: choosing an endpoint, checking that it has this cluster's log, and following that log.

A connection is used only after the check, and only while its watch is running. Any failure ends it, and all
endpoints are tried. A wrong or restored etcd therefore looks like an unreachable one, with a different reason: the node
keeps its data, serves stale pulls, and recovers by itself if the right etcd returns.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing, contextmanager, suppress
from itertools import chain

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidCommand, LogCompacted, LogError, LogUnavailable
from consensus.etcd import api_pb2 as api
from consensus.etcd.client import CALL_SECONDS, EtcdAccess, EtcdConnection, changed_at, delete, exists, put
from consensus.etcd.keys import Floor, KeySpace, LogBatch, Term
from consensus.etcd.view import EtcdView
from consensus.log.port import MAX_BATCH_BYTES, MAX_BATCH_ENTRIES, Entry
from consensus.model.members import Membership
from consensus.system import clock
from consensus.system.broadcast import Broadcast
from consensus.system.tasks import first_result
from consensus.transport.log_throttle import ThrottledLogger

PROBE_SECONDS = 0.5  # The longest time between two barriers.
UNREACHABLE_SECONDS = 4.0  # Long enough for an election in etcd, or to leave a member that hangs.
FIRST_ENDPOINT_SECONDS = 60.0  # The interval between attempts to return to the first endpoint.
# Members that have not learned of the cut-over can still hold Raft elections, until one of them succeeds.
TERM_GAP = 1000

_RETRY_SECONDS = 0.2
_HEAD_START_SECONDS = 0.4
# etcd drops the requests that arrive while its leader changes, so further attempts start while the first one waits.
_ATTEMPT_OFFSETS_SECONDS = (0.0, 1.0, 2.0)
_MAX_READS = 100  # etcd's default limit is 128 operations in a transaction.
_LIST_KEYS = 5000
_STATE_KEYS = ("floor", "head", "leader", "members", "stopped", "term")
_GUIDE = "See docs/how-to/run-on-etcd.md"

_Checked = tuple[EtcdConnection, int, dict[str, api.KeyValue]]  # With the revision and the keys that were checked.
_logger = logging.getLogger(__name__)


def _key_values(replies: Sequence[api.RangeResponse]) -> Iterator[api.KeyValue]:
    return chain.from_iterable(reply.kvs for reply in replies)


async def _cancel(tasks: Sequence[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


class LogFollower:
    """The owner of the connection and of the view. `run` must be running.

    `applied` is the index that this node's state has reached, which etcd's log must also reach. `changed` is notified
    when the view or the connection changes.
    """

    def __init__(self, access: EtcdAccess, membership: Membership, last: LogBatch | None, applied: int) -> None:
        assert membership.etcd
        self.keys = KeySpace(membership.etcd)
        self.view = EtcdView(self.keys, membership, last)
        self.changed = Broadcast()
        self.on_change: Callable[[], None] = lambda: None
        self.applied = applied
        self.problem = "this node is connecting to etcd"
        self._access = access
        self._endpoints = access.endpoints or membership.etcd.endpoints
        self._connection: EtcdConnection | None = None
        self._answered_at = clock.monotonic()
        self._round_trip = 0.1
        self._view_revision = 0  # The view has all changes up to this revision of etcd.
        self._log = ThrottledLogger(_logger)

    @property
    def is_reachable(self) -> bool:
        """Whether etcd has completed a barrier recently, or this node has only just started."""
        return clock.monotonic() - self._answered_at < UNREACHABLE_SECONDS

    @property
    def timeout_seconds(self) -> float:
        """The time after which an endpoint that has not answered a small request is given up."""
        return min(0.8 + 4 * self._round_trip, CALL_SECONDS)

    @property
    def connection(self) -> EtcdConnection:
        """The checked connection. Raises LogUnavailable if there is none."""
        if self._connection is None:
            raise LogUnavailable(self.problem)
        return self._connection

    async def run(self) -> None:
        """Connect to etcd, and follow the log until cancelled."""
        failed = ""
        while True:
            failed_last = sorted(self._endpoints, key=failed.__eq__)
            connection, revision, state = await self._connect(failed_last)
            was_compacted = False
            try:
                with self._reporting_failure(connection):
                    try:
                        await self._follow(connection, revision, state)
                    except LogCompacted:
                        was_compacted = True
                        self.problem = "this node is reconnecting to etcd after a compaction"
            finally:
                self._connection = None
                self._notify()
                await connection.close()

            failed = "" if was_compacted else connection.endpoint
            await asyncio.sleep(_RETRY_SECONDS / len(self._endpoints))

    async def barrier(self) -> None:
        """Wait until the view has every batch that was committed before this call.

        Raises:
            LogUnavailable: etcd did not answer, or the watch has stalled. The connection is then replaced.
        """
        connection = self.connection
        started_at = clock.monotonic()
        seen = self.view.revisions["head"]
        try:
            revision = await self._read_head(connection)
            if revision < seen:
                raise LogUnavailable(f"etcd at {connection.endpoint} has gone back in time")  # noqa: TRY301
            while self.view.revisions["head"] < revision and self._connection is connection:
                if not await self.changed.wait(2 * self.timeout_seconds):
                    raise LogUnavailable(f"the watch on etcd at {connection.endpoint} has stalled")  # noqa: TRY301
        except LogError as error:
            if self._connection is connection:
                self._round_trip = max(self._round_trip, (clock.monotonic() - started_at) / 3)
                self._disconnect(connection, str(error))
                await connection.close()
            raise LogUnavailable(str(error)) from error
        if self._connection is not connection:
            raise LogUnavailable(self.problem or "the connection to etcd was replaced")
        self._answered_at = clock.monotonic()

    async def fetch(self, after: int) -> tuple[Entry, ...]:
        """Read the next entries after `after` from etcd. The view must have them.

        Raises:
            LogUnavailable: etcd did not answer, or the entries have just been trimmed.
        """
        wanted: dict[LogBatch, list[bytes]] = {}
        size = reads = 0
        for batch in self.view.after(after, _MAX_READS):
            keys = self.keys.chunks(batch.name, batch.size_bytes) or [self.keys(f"log/{batch.name}")]
            size += batch.size_bytes
            reads += len(keys)
            is_full = size > MAX_BATCH_BYTES or reads > _MAX_READS or batch.last_index > after + MAX_BATCH_ENTRIES
            if wanted and is_full:
                break
            wanted[batch] = keys

        requests = [api.RangeRequest(key=key) for key in chain.from_iterable(wanted.values())]
        _, replies = await self.connection.read(requests, seconds=6 * CALL_SECONDS)
        values = {stored.key: stored.value for stored in _key_values(replies)}
        if len(values) < len(requests):
            raise LogUnavailable(f"etcd no longer has the entries after {after}")

        entries: list[Entry] = []
        for batch, keys in wanted.items():
            entries += batch.decode(b"".join(values[key] for key in keys))
        return tuple(entry for entry in entries if entry.index > after)

    async def _read_head(self, connection: EtcdConnection) -> int:
        """Return the revision of `head` from the first of several staggered requests that succeeds.

        etcd drops or refuses requests while its leader changes. That is no reason to move to a more distant endpoint.
        """
        answer: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        deadline = clock.monotonic() + self.timeout_seconds
        failure: LogError = LogUnavailable(f"etcd at {connection.endpoint} is unavailable: it did not answer in time")

        async def attempt() -> None:
            nonlocal failure
            started_at = clock.monotonic()
            request = api.RangeRequest(key=self.keys("head"))
            try:
                _, (reply,) = await connection.read([request], unused_key=self.keys("-"))
            except LogError as error:
                failure = error
                return

            self._round_trip += (clock.monotonic() - started_at - self._round_trip) / 4
            if not answer.done():
                answer.set_result(reply.kvs[0].mod_revision if reply.kvs else 0)

        attempts = []
        try:
            while not answer.done():
                remaining = deadline - clock.monotonic()
                if self._connection is not connection or remaining <= 0:
                    raise failure
                attempts.append(asyncio.create_task(attempt()))
                await asyncio.wait([answer], timeout=min(remaining, _RETRY_SECONDS + 1.5 * self._round_trip))
            return answer.result()
        finally:
            for task in attempts:
                task.cancel()

    def _disconnect(self, connection: EtcdConnection, problem: str) -> None:
        if self._connection is connection or not problem.endswith("was closed"):  # Keep the cause of the closing.
            self._connection = None
            self.problem = problem
            self._log.warning("etcd_unavailable", connection.endpoint, endpoint=connection.endpoint, reason=problem)

    def _notify(self) -> None:
        self.on_change()
        self.changed.notify()

    @contextmanager
    def _reporting_failure(self, connection: EtcdConnection) -> Iterator[None]:
        try:
            yield
        except LogError as error:
            self._disconnect(connection, str(error))
        except (*DECODE_ERRORS, InvalidCommand, ValueError, IndexError) as error:
            self._disconnect(connection, f"a key under {self.keys.root} in etcd is invalid ({error}). {_GUIDE}")

    async def _connect(self, endpoints: Sequence[str]) -> _Checked:
        """Return the first connection that passes the check. Each endpoint has a head start over the next one."""
        found: asyncio.Future[_Checked] = asyncio.get_running_loop().create_future()

        async def keep_trying(endpoint: str, delay_seconds: float) -> None:
            while True:
                await asyncio.sleep(delay_seconds)
                connection = EtcdConnection(self._access, endpoint)
                delay_seconds = 2 * _RETRY_SECONDS
                async with AsyncExitStack() as stack:
                    stack.push_async_callback(connection.close)
                    with self._reporting_failure(connection):
                        await connection.open(2 * self.timeout_seconds)
                        revision, state = await self._read_checked_state(connection)
                        if not found.done():
                            found.set_result((connection, revision, state))
                            stack.pop_all()
                        return

        tasks = []
        for position, endpoint in enumerate(endpoints):
            for offset in _ATTEMPT_OFFSETS_SECONDS:
                delay_seconds = position * _HEAD_START_SECONDS + offset
                tasks.append(asyncio.create_task(keep_trying(endpoint, delay_seconds)))

        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await _cancel(tasks)
        done.pop().result()
        return found.result()

    async def _follow(self, connection: EtcdConnection, revision: int, state: dict[str, api.KeyValue]) -> None:
        """Follow the log on one connection, until that fails."""
        # The watch does not resume after a failure. etcd would send the backlog in one reply of unbounded size, and
        # etcd 3.4 can omit a deletion at the revision that was compacted.
        self.view.load(state, await self._list_batches(connection, revision))
        self._view_revision = revision
        if self.view.commit < self.applied:
            await self._stop_log(connection, self.applied)
        self._connection = connection
        self.problem = ""
        self._answered_at = clock.monotonic()
        _logger.info("etcd_connected", extra={"endpoint": connection.endpoint, "commit": self.view.commit})
        self._notify()

        if connection.endpoint != self._endpoints[0]:
            await first_result(self._watch(connection), self._probe(), self._return_to_first_endpoint(connection))
        await first_result(self._watch(connection), self._probe())

    async def _watch(self, connection: EtcdConnection) -> None:
        async with aclosing(connection.watch(self.keys("floor"), self.keys("u"), self._view_revision + 1)) as changes:
            async for events in changes:
                self.view.apply(events)
                self._view_revision = events[-1].kv.mod_revision
                self._notify()

    async def _probe(self) -> None:
        while True:
            if clock.monotonic() - self._answered_at >= PROBE_SECONDS:
                await self.barrier()
            await asyncio.sleep(self._answered_at + PROBE_SECONDS - clock.monotonic())

    async def _return_to_first_endpoint(self, connection: EtcdConnection) -> None:
        """Move the connection to the first endpoint once that passes the check. Requests in progress continue.

        If etcd has compacted the view's revision while the log was idle, the next watch fails and `run` reconnects.
        """
        while connection.endpoint != self._endpoints[0]:
            await asyncio.sleep(FIRST_ENDPOINT_SECONDS)
            candidate = EtcdConnection(self._access, self._endpoints[0])
            try:
                with suppress(LogError):
                    await candidate.open()
                    seen_revision = self._view_revision
                    revision, _ = await self._read_checked_state(candidate)
                    if revision >= seen_revision and self._connection is connection:
                        connection.take_channel(candidate)
            finally:
                await candidate.close()
        _logger.info("etcd_connected", extra={"endpoint": connection.endpoint, "commit": self.view.commit})

    async def _read_checked_state(self, connection: EtcdConnection) -> tuple[int, dict[str, api.KeyValue]]:
        """Return the current revision and the keys in _STATE_KEYS, if the log continues the one that this node saw."""
        last = self.view.last
        target = self.view.membership.etcd
        names = (*_STATE_KEYS, f"log/{last.name if last else ''}")
        revision, state = await self._read(connection, names)
        if "floor" not in state and last is None and target and self.applied <= target.index:
            await self._create_log(connection)
            revision, state = await self._read(connection, names)
        if not state.keys() >= {"floor", "head", "members", "term"}:
            raise LogUnavailable(
                f"etcd at {connection.endpoint} does not have this cluster's log under {self.keys.root}: it is a "
                f"different etcd, or its data was deleted. Check etcd.endpoints. {_GUIDE}"
            )
        if "stopped" in state:
            raise LogUnavailable(state["stopped"].value.decode(errors="replace"))

        found = state.pop(names[-1], None)
        floor = msgspec.json.decode(state["floor"].value, type=Floor)
        if last and last.last_index >= floor.index:
            stored_at = floor.revision if last.last_index == floor.index else found and found.mod_revision
            if stored_at != last.revision:
                await self._stop_log(connection, last.last_index)
        return revision, state

    async def _read(self, connection: EtcdConnection, names: Sequence[str]) -> tuple[int, dict[str, api.KeyValue]]:
        requests = [api.RangeRequest(key=self.keys(name), keys_only=name.startswith("log/")) for name in names]
        revision, replies = await connection.read(requests, unused_key=self.keys("-"), seconds=self.timeout_seconds + 1)
        return revision, {self.keys.name(stored.key): stored for stored in _key_values(replies)}

    async def _list_batches(self, connection: EtcdConnection, revision: int) -> list[tuple[int, str]]:
        batches: list[tuple[int, str]] = []
        start, end = self.keys.under("log")
        while True:
            request = api.RangeRequest(key=start, range_end=end, revision=revision, limit=_LIST_KEYS, keys_only=True)
            reply = await connection.get(request, 6 * CALL_SECONDS)
            batches += [(stored.mod_revision, self.keys.name(stored.key).removeprefix("log/")) for stored in reply.kvs]
            if not reply.more:
                return batches
            start = reply.kvs[-1].key + b"\0"

    async def _create_log(self, connection: EtcdConnection) -> None:
        """Start the log after the cut-over entry. This succeeds once, and only in the etcd that all members reached."""
        keys = self.keys
        membership = self.view.membership
        assert membership.etcd
        await connection.write(
            [changed_at(keys("floor"), 0), *(exists(keys(f"ready/{member.id}")) for member in membership.members)],
            [
                put(keys("floor"), msgspec.json.encode(Floor(membership.etcd.index))),
                put(keys("head")),
                put(keys("members"), membership.encode()),
                put(keys("term"), msgspec.json.encode(Term(membership.etcd.term + TERM_GAP))),
                delete(*keys.under("ready")),
            ],
        )

    async def _stop_log(self, connection: EtcdConnection, index: int) -> None:
        """Refuse a log that has lost entries, and stop the members that are too far behind to notice the loss."""
        reason = (
            f"etcd has lost log entry {index}, which a member has seen: it was restored from a backup. The members "
            f"still have the data. {_GUIDE}"
        )
        with suppress(LogError):
            await connection.write([], [put(self.keys("stopped"), reason.encode())])
        raise LogUnavailable(reason)
