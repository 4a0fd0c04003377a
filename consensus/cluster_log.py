"""The log of a cluster member: the embedded Raft up to the cut-over entry, if there is one, and etcd after it.

Every cluster starts on Raft. One that is configured for etcd migrates before it becomes ready, and a node that joins it
later is told by a member to use etcd. There is therefore one way to start, join and migrate. The engine changes beneath
the replica and the lease service, which see a new leader in a higher term and wait out the old leases as usual.

The file `etcd` in the log's directory records the change of engines, and the newest batch that this node has seen.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidCommand, LogCompacted, LogCorrupt, LogUnavailable, MemberHalted
from consensus.etcd.client import EtcdAccess
from consensus.etcd.engine import EtcdLog
from consensus.etcd.follower import LogFollower
from consensus.etcd.keys import LogBatch
from consensus.etcd.migration import Migration
from consensus.etcd.peers import MemberLinks
from consensus.log.port import Entry, LeaderProof, LogStatus, Transition
from consensus.log.wal import DEFAULT_SEGMENT_BYTES, Wal
from consensus.model.members import EtcdTarget, Member, Membership
from consensus.raft.attachments import Attachments
from consensus.raft.engine import MAX_TRANSITIONS, MembersCallback, RaftLog
from consensus.raft.identity import Fingerprint, RaftIdentity
from consensus.raft.storage import to_entry
from consensus.system import atomic_file
from consensus.system.broadcast import Broadcast
from consensus.transport.handshake import MemberIds
from consensus.transport.port import LinkCallback, Message, ReceiveCallback, Transport

ETCD_FILE = "etcd"
SAVE_SECONDS = 2.0
LEADER_WAIT_SECONDS = 3.0  # How long an append waits for an election. It is shorter than a gateway's RPC timeout.

_DRAIN_SECONDS = 0.5  # The time that the replica gets to read the last Raft entries from memory.
_MAX_QUEUED_MESSAGES = 1024
_ETCD_MESSAGES = frozenset({"use_etcd", "take_over"})
_DISCOVERY_MESSAGES = frozenset({"hello", "join", "alive"})  # Both engines handle them.

_logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ClusterLogSettings:
    """The fixed inputs of a `ClusterLog`. `RaftLog.open` describes them."""

    directory: Path
    identity: RaftIdentity
    peers: tuple[str, ...]
    on_members: MembersCallback = lambda links, membership: None
    etcd: EtcdAccess = EtcdAccess()  # noqa: RUF009
    segment_bytes: int = DEFAULT_SEGMENT_BYTES


class _EtcdFile(msgspec.Struct, frozen=True):
    membership: Membership
    last: LogBatch | None = None


class _Callbacks(NamedTuple):
    receive: ReceiveCallback
    on_link_change: LinkCallback


class _RaftTransport:
    """The transport as Raft sees it. Closing it leaves the links open for the next engine."""

    def __init__(self, transport: Transport) -> None:
        self.callbacks: _Callbacks | None = None
        self.send = transport.send
        self.round_trip_seconds = transport.round_trip_seconds

    def start(self, receive: ReceiveCallback, on_link_change: LinkCallback) -> None:
        self.callbacks = _Callbacks(receive, on_link_change)

    def close(self) -> None:
        self.callbacks = None


class ClusterLog:
    """The log of one member. It implements all protocols of `consensus.log.port`, and owns the transport.

    Create it inside a running event loop, and use it only on that loop. The constructor blocks while the log is read,
    and raises the errors of `RaftLog.open`. `applied` and `membership` are those of the state.
    """

    def __init__(
        self, settings: ClusterLogSettings, transport: Transport, applied: int, membership: Membership | None
    ) -> None:
        self.attachments = Attachments()
        self._settings = settings
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._raft_transport = _RaftTransport(transport)
        self._position = applied  # The last index that the replica has been given.
        self._committed = membership  # Written on the Raft thread, before the entries that changed it are delivered.
        self._etcd_membership: Membership | None = None  # From another member or from the file.
        self._cluster_version: Callable[[], int] = lambda: 0
        self._connected: set[str] = set()
        self._append_order = asyncio.Lock()
        self._message_slots = threading.Semaphore(_MAX_QUEUED_MESSAGES)
        self._migration: Migration | None = None
        self._needs_snapshot = False
        self._snapshot_requests = 0
        self._is_installing_snapshot = False
        self._changed = Broadcast()
        self._failure: Exception | None = None
        self._engine: RaftLog | EtcdLog

        stored = _read_file(settings.directory)
        if stored is None and membership and membership.uses_etcd:
            stored = _EtcdFile(membership)
        if stored:
            fingerprint = Fingerprint(settings.directory)
            fingerprint.renew(fingerprint.check())
            self.transitions: deque[Transition] = deque(maxlen=MAX_TRANSITIONS)
            self._etcd_membership = stored.membership
            self._engine = self._open_etcd(stored)
        else:
            self._engine = self._open_raft(membership)
            self.transitions = self._engine.transitions
        transport.start(self._receive, self._on_link_change)
        self._task = asyncio.create_task(self._run(), name="cluster-log")

    @property
    def halted(self) -> MemberHalted | None:
        """The reason why the log has stopped, if an operator must intervene."""
        return self._engine.halted if isinstance(self._engine, RaftLog) else None

    def own_ids(self) -> MemberIds:
        """Return the ids of this node and of the cluster whose log it follows."""
        membership = self._etcd_membership or self._committed
        return MemberIds(self._settings.identity.member.id, membership.cluster_id if membership else "")

    def follow_cluster_version(self, cluster_version: Callable[[], int]) -> None:
        """Provide the cluster version of the state, on which adding members depends. It is called on any thread."""
        self._cluster_version = cluster_version

    async def append(self, payload: bytes) -> int:
        """Append an entry (see `Log.append`). During the cut-over this fails, and the proposer retries."""
        await self._wait_for_raft_leader()
        return await self._engine.append(payload)

    async def change_membership(self, membership: Membership) -> int:
        """Append the next version of the membership (see `MembershipLog.change_membership`)."""
        return await self._engine.change_membership(membership)

    async def entries(self, after: int) -> AsyncIterator[tuple[Entry, ...]]:
        """Yield the committed entries after `after` (see `Log.entries`). Only the replica may call this.

        If they have been trimmed, LogCompacted is raised only after a snapshot has been installed.
        """
        for source in (self._raft_entries, self._entries_on_disk, self._etcd_entries):
            async for batch in source(after):
                after = batch[-1].index
                self._position = max(self._position, after)
                yield batch
            if self._cut_over is None:
                return  # The log is closed.

    async def read_index(self) -> int:
        """Return a read index (see `Log.read_index`)."""
        return await self._call(lambda engine: engine.read_index())

    async def compact(self, upto: int, *, keep_bytes: int = 0) -> None:
        """Allow the engine to discard the entries up to `upto` (see `Log.compact`)."""
        await self._call(lambda engine: engine.compact(upto, keep_bytes=keep_bytes))

    @property
    def status(self) -> LogStatus:
        """The current status of the engine in use, and of a migration."""
        status = self._engine.status
        if isinstance(self._engine, EtcdLog):  # Earlier entries come from the Raft log on disk or from a snapshot.
            return replace(status, first_index=min(status.first_index, self._position + 1))

        target = self._cut_over or self._migration_target
        if target is None:
            return status

        problem = self._migration.problem if self._migration and not target.term else "this node is changing to etcd"
        joining = status.joining
        if target.is_initial and not joining:
            joining = f"the new cluster is waiting for etcd: {problem or 'the cut-over is about to be made'}"
        return replace(status, problem=problem, joining=joining)

    @property
    def leader_proof(self) -> LeaderProof | None:
        """The latest leadership confirmation. A Raft leader has none once the cut-over entry is committed."""
        return None if isinstance(self._engine, RaftLog) and self._cut_over else self._engine.leader_proof

    async def leadership_changed(self) -> None:
        """Wait until the leadership may have changed (see `Leadership.leadership_changed`)."""
        await self._call(lambda engine: engine.leadership_changed())

    async def transfer_leadership(self, peer: str | None = None) -> bool:
        """Start a transfer of the leadership to `peer`, or to any voter. Return False if that is not possible."""
        return await self._engine.transfer_leadership(peer)

    async def move_leader(self, peer: str) -> None:
        """Make `peer` the leader. This works on any member, and has no time limit."""
        await self._call(lambda engine: engine.move_leader(peer))

    async def wait_snapshot_needed(self) -> str:
        """Wait until this node needs a snapshot, and return the name of a member that should have one."""
        sender = await self._call_raft(lambda raft: raft.wait_snapshot_needed())
        if sender is not None:
            return sender
        while not (self._needs_snapshot and self._connected):
            await self._changed.wait()
        leader = self._engine.status.leader or ""
        if leader in self._connected:
            return leader
        self._snapshot_requests += 1  # A node may refuse every request, so each attempt uses the next one.
        return sorted(self._connected)[self._snapshot_requests % len(self._connected)]

    async def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`. etcd does not need it, so its entries report the current term."""
        term = await self._call_raft(lambda raft: raft.term_at(index))
        return term if isinstance(self._engine, RaftLog) else self._engine.status.term

    async def expect_snapshot(self, base: tuple[int, int]) -> None:
        """Record durably that a snapshot is about to be installed (see `SnapshotTarget.expect_snapshot`)."""
        self._is_installing_snapshot = True
        await self._call_raft(lambda raft: raft.expect_snapshot(base))

    async def apply_snapshot(self, base: tuple[int, int], membership: Membership | None = None) -> None:
        """Continue the log from a newly installed snapshot (see `SnapshotTarget.apply_snapshot`)."""
        self._position = max(self._position, base[0])
        self._needs_snapshot = False
        await self._call_raft(lambda raft: raft.apply_snapshot(base, membership))
        self._committed = self._committed or membership
        self._is_installing_snapshot = False
        self._changed.notify()

    async def close(self) -> None:
        """Stop the engine and the transport. Pending calls fail with LogUnavailable."""
        self._task.cancel()
        await asyncio.wait([self._task])
        self._failure = self._failure or LogUnavailable("the log is closed")
        self._changed.notify()
        await self._engine.close()
        await asyncio.to_thread(self._transport.close)
        if isinstance(self._engine, EtcdLog):
            await self._save(self._engine)

    async def _wait_for_raft_leader(self) -> None:
        """Wait up to LEADER_WAIT_SECONDS while Raft has a quorum but no leader to which this node is connected.

        An append would fail at once, and the proposer's back-off could then outlast the election by up to a second.
        The appends continue in the order of their calls.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(LEADER_WAIT_SECONDS), self._append_order:
                while self._lacks_raft_leader():
                    await self._engine.leadership_changed()

    def _lacks_raft_leader(self) -> bool:
        if not isinstance(self._engine, RaftLog):
            return False
        status = self._engine.status
        return status.quorum and not status.is_leader and status.leader not in self._connected

    # Changing engines

    @property
    def _migration_target(self) -> EtcdTarget | None:
        return self._committed.etcd if self._committed else None

    @property
    def _cut_over(self) -> EtcdTarget | None:
        """The target, if the cut-over entry is known to be committed."""
        membership = self._etcd_membership or self._committed
        return membership.etcd if membership and membership.uses_etcd else None

    async def _call[T](self, call: Callable[[RaftLog | EtcdLog], Awaitable[T]]) -> T:
        """Call the engine. Repeat the call on etcd if the cut-over has interrupted it."""
        if isinstance(self._engine, RaftLog):
            try:
                return await call(self._engine)
            except LogUnavailable:
                if self._cut_over is None:
                    raise
        return await call(await self._etcd())

    async def _call_raft[T](self, call: Callable[[RaftLog], Awaitable[T]]) -> T | None:
        """Make a call that only Raft needs. Return None on etcd."""

        async def call_if_raft(engine: RaftLog | EtcdLog) -> T | None:
            return await call(engine) if isinstance(engine, RaftLog) else None

        return await self._call(call_if_raft)

    async def _etcd(self) -> EtcdLog:
        while not isinstance(self._engine, EtcdLog):
            if self._failure:
                raise LogUnavailable(str(self._failure)) from self._failure
            await self._changed.wait()
        return self._engine

    async def _run(self) -> None:
        try:
            etcd = await self._leave_raft(self._engine) if isinstance(self._engine, RaftLog) else self._engine
        except Exception as error:
            _logger.exception("etcd_cut_over_failed")
            self._failure = error
            self._changed.notify()
            await self._engine.close()
            return

        saved = None
        while True:
            if etcd.view.last != saved:
                saved = etcd.view.last
                await self._save(etcd)
            await asyncio.sleep(SAVE_SECONDS)

    async def _leave_raft(self, raft: RaftLog) -> EtcdLog:
        """Take part in migrations until one is cut over, and then change engines."""
        async with asyncio.TaskGroup() as tasks:
            attempt = ""
            running = []
            while (cut_over := self._cut_over) is None:
                target = self._migration_target
                if target and target.id != attempt:
                    attempt = target.id
                    self._migration = Migration(target, self._settings.etcd, raft, lambda: self._committed)
                    running.append(tasks.create_task(self._migration.run(self._settings.identity.member.id)))
                await self._changed.wait()
            for task in running:
                task.cancel()

        membership = self._etcd_membership or self._committed
        assert membership
        stored = _EtcdFile(membership)
        await asyncio.to_thread(_write_file, self._settings.directory, stored)
        if self._position < cut_over.index <= raft.status.commit:
            await self._changed.wait(_DRAIN_SECONDS)

        await raft.close()
        self._engine = etcd = self._open_etcd(stored)
        self._changed.notify()
        _logger.info("etcd_cut_over", extra={"index": cut_over.index})
        return etcd

    def _open_raft(self, membership: Membership | None) -> RaftLog:
        settings = self._settings
        raft = RaftLog.open(
            settings.directory,
            local_name=settings.identity.member.name,
            peers=settings.peers,
            transport=self._raft_transport,
            applied=self._position,
            membership=membership,
            identity=settings.identity,
            on_members=self._on_raft_members,
            segment_bytes=settings.segment_bytes,
            attachments=self.attachments,
        )
        raft.follow_cluster_version(lambda: self._cluster_version())
        return raft

    def _open_etcd(self, stored: _EtcdFile) -> EtcdLog:
        settings = self._settings
        follower = LogFollower(settings.etcd, stored.membership, stored.last, self._position)
        links = MemberLinks(follower.view, settings.identity.member, self._transport, settings.on_members)
        links.connected = self._connected
        links.cluster_version = lambda: self._cluster_version()
        return EtcdLog(follower, links, self.transitions)

    async def _save(self, etcd: EtcdLog) -> None:
        try:
            await asyncio.to_thread(
                _write_file, self._settings.directory, _EtcdFile(etcd.view.membership, etcd.view.last)
            )
        except OSError as error:
            _logger.warning("etcd_position_save_failed", extra={"reason": str(error)})

    # The three sources of entries

    async def _raft_entries(self, after: int) -> AsyncIterator[tuple[Entry, ...]]:
        """Yield Raft's entries. A leader that is elected after the cut-over adds one more, which is left out."""
        if not isinstance(self._engine, RaftLog):
            return

        try:
            async for batch in self._engine.entries(after):
                if self._etcd_membership and self._committed is None:
                    return  # Another cluster may have added this empty node too, and have sent these entries.
                target = self._cut_over
                kept = tuple(entry for entry in batch if target is None or entry.index <= target.index)
                if kept:
                    yield kept
                if target and batch[-1].index >= target.index:
                    self._changed.notify()
                    return
        except LogUnavailable:
            if self._cut_over is None:
                raise

    async def _entries_on_disk(self, after: int) -> AsyncIterator[tuple[Entry, ...]]:
        """Yield the rest of the Raft log up to the cut-over entry, if this node has that entry."""
        await self._etcd()
        target = self._cut_over
        if target is None or max(after, self._position) >= target.index:
            return
        with closing(await asyncio.to_thread(Wal.open, self._settings.directory)) as wal:
            has_cut_over = await asyncio.to_thread(_has_cut_over, wal, target)
            while has_cut_over and after < target.index:
                raw = await asyncio.to_thread(wal.read, after)
                after = raw[-1].index
                yield tuple(to_entry(entry) for entry in raw if entry.index <= target.index)

    async def _etcd_entries(self, after: int) -> AsyncIterator[tuple[Entry, ...]]:
        etcd = await self._etcd()
        try:
            async for batch in etcd.entries(after):
                after = batch[-1].index
                yield batch
        except LogCompacted:
            self._needs_snapshot = self._position <= after
            self._changed.notify()
            etcd.election.can_lead = not self._needs_snapshot
            while self._needs_snapshot:
                await self._changed.wait()
            etcd.election.can_lead = True
            raise

    # Callbacks from other threads

    def _on_raft_members(self, links: Mapping[str, Member], committed: Membership | None) -> None:
        if self._cut_over is None:
            self._committed = committed
            self._settings.on_members(links, committed)
            self._call_soon(self._changed.notify)

    def _on_link_change(self, peer: str, up: bool) -> None:
        # This comes first, so that `_connected` is up to date when Raft reports the change.
        self._call_soon(lambda: self._record_link(peer, up))
        if callbacks := self._raft_transport.callbacks:
            callbacks.on_link_change(peer, up)

    def _record_link(self, peer: str, up: bool) -> None:
        if up:
            self._connected.add(peer)
            if isinstance(self._engine, EtcdLog):
                self._engine.links.send(peer, "alive")
        else:
            self._connected.discard(peer)
        self._changed.notify()

    def _receive(self, peer: str, message: Message) -> None:
        kind = str(message.get("type"))
        callbacks = self._raft_transport.callbacks
        if callbacks and kind not in _ETCD_MESSAGES:
            callbacks.receive(peer, message)
        elif kind in _ETCD_MESSAGES | _DISCOVERY_MESSAGES and self._message_slots.acquire(blocking=False):
            self._call_soon(lambda: self._handle(peer, message))

    def _handle(self, peer: str, message: Message) -> None:
        self._message_slots.release()
        if isinstance(self._engine, EtcdLog):
            self._engine.links.receive(peer, message)
        elif message["type"] == "use_etcd" and self._cut_over is None:
            with suppress(InvalidCommand, KeyError, TypeError):
                self._on_use_etcd(Membership.decode(message["membership"]))

    def _on_use_etcd(self, membership: Membership) -> None:
        if self._is_installing_snapshot:  # The snapshot decides the cluster. The message is repeated after each hello.
            return
        own = self.own_ids()
        is_member = any(member.id == own.member_id for member in membership.members)
        if membership.uses_etcd and is_member and own.cluster_id in ("", membership.cluster_id):
            self._etcd_membership = membership
            self._changed.notify()

    def _call_soon(self, call: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # The event loop is closed.
            self._loop.call_soon_threadsafe(call)


def _has_cut_over(wal: Wal, target: EtcdTarget) -> bool:
    """Return whether the log has the cut-over entry. Its earlier entries are then the committed ones."""
    if not wal.first_index <= target.index <= wal.last_index:
        return False
    entry = to_entry(wal.read(target.index - 1)[0])
    return entry.is_membership and Membership.decode(entry.payload).etcd == target


def etcd_membership(directory: Path) -> Membership | None:
    """Return the newest membership that a member has seen on etcd, or None on Raft. Raises LogCorrupt and OSError."""
    stored = _read_file(directory)
    return stored.membership if stored else None


def _read_file(directory: Path) -> _EtcdFile | None:
    try:
        return msgspec.json.decode((directory / ETCD_FILE).read_bytes(), type=_EtcdFile)
    except FileNotFoundError:
        return None
    except DECODE_ERRORS as error:
        raise LogCorrupt(f"{directory / ETCD_FILE} is corrupt. Run `meridian admin rejoin` on this node.") from error


def _write_file(directory: Path, content: _EtcdFile) -> None:
    atomic_file.put(directory / ETCD_FILE, msgspec.json.encode(content))
