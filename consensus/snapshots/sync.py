"""The background work that catches up replicas with snapshots.

A node takes a snapshot when a peer needs entries that have been trimmed from the log, and fetches one when it needs
such entries itself. Neither delays applying entries for longer than one step of the online backup.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Self, cast

import grpc

from consensus.db import files
from consensus.db.snapshot import VerifiedSnapshot
from consensus.errors import SnapshotError, SnapshotRejected, SnapshotUnavailable
from consensus.log.port import SnapshotTarget
from consensus.model.members import Membership
from consensus.snapshots.download import PartialSnapshot
from consensus.snapshots.service import SnapshotFetcher, SnapshotService
from consensus.snapshots.store import SnapshotStore, SnapshotWriter
from consensus.state.machine import StateMachine
from consensus.state.read.cluster import stored_membership
from consensus.transport.faults import CUT, LinkDelay, no_delay
from consensus.transport.handshake import MemberIds

STALL_SECONDS = 30.0  # After this time without progress, the log is asked again which node to fetch from.

_RETRY_SECONDS = 1.0

_logger = logging.getLogger(__name__)

type InThread[T] = Callable[[Callable[[], T]], Awaitable[T]]


async def download(fetcher: SnapshotFetcher, incoming: PartialSnapshot, sender: grpc.Channel) -> None:
    """Run a fetcher until `incoming` is complete, and close the channel.

    It raises the errors of `SnapshotFetcher.fetch`, and gives up after STALL_SECONDS without progress.
    """
    try:
        while True:
            progress = incoming.name, incoming.offset
            try:
                await asyncio.to_thread(partial(fetcher.fetch, [sender], seconds=STALL_SECONDS))
                break
            except SnapshotUnavailable:
                if progress == (incoming.name, incoming.offset):
                    raise
    finally:
        fetcher.cancel()
        sender.close()


async def require_own_cluster(
    snapshot: VerifiedSnapshot, incoming: PartialSnapshot, own_ids: Callable[[], MemberIds]
) -> None:
    """Discard a download and raise SnapshotRejected if its membership is that of another cluster.

    The sender checks this too, unless this node had not joined a cluster yet.
    """
    membership = await asyncio.to_thread(_membership_in, snapshot)
    if membership and own_ids().cluster_id not in ("", membership.cluster_id):
        await asyncio.to_thread(incoming.discard)
        raise SnapshotRejected(f"the snapshot belongs to another cluster, {membership.cluster_id}")


def _membership_in(snapshot: VerifiedSnapshot) -> Membership | None:
    with closing(files.open_immutable(snapshot.path)) as connection:
        return stored_membership(connection)


class SnapshotSync:
    """The coordinator that takes, fetches and installs one node's snapshots.

    `connect` opens a gRPC channel to a node by name, and this class closes the channel after use. Blocking work runs in
    threads. Work that touches the state runs through the caller's `in_thread` function. Assign to `link_delay` to
    let drills interrupt downloads. `own_ids` identifies this node to the senders.
    """

    def __init__(
        self,
        log: SnapshotTarget,
        store: SnapshotStore,
        incoming: PartialSnapshot,
        cluster_id: str,
        connect: Callable[[str], grpc.Channel],
        *,
        own_ids: Callable[[], MemberIds] = MemberIds,
    ) -> None:
        self.link_delay: LinkDelay = no_delay
        self._log = log
        self._store = store
        self._incoming = incoming
        self._cluster_id = cluster_id
        self._own_ids = own_ids
        self._connect = connect
        self._needed = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    @classmethod
    def open(
        cls,
        log: SnapshotTarget,
        directory: Path,
        cluster_id: str,
        connect: Callable[[str], grpc.Channel],
        *,
        own_ids: Callable[[], MemberIds] = MemberIds,
        free_bytes: int = 0,
    ) -> Self:
        """Open the snapshots in `directory`, which must be on the same file system as the state. This call blocks.

        Raises:
            OSError: a disk operation failed.
        """
        store = SnapshotStore.open(directory / "local", free_bytes=free_bytes)
        incoming = PartialSnapshot.open(directory / "incoming", free_bytes=free_bytes)
        return cls(log, store, incoming, cluster_id, connect, own_ids=own_ids)

    def service(
        self,
        authenticate: Callable[[grpc.ServicerContext], object] = lambda _: None,
        is_damaged: Callable[[], bool] = lambda: False,
    ) -> SnapshotService:
        """Return the gRPC service from which other nodes fetch snapshots. `SnapshotService` describes the arguments."""
        return SnapshotService(
            self._store,
            self._cluster_id,
            self._on_needed,
            authenticate,
            lambda: self._log.status.first_index,
            is_damaged=is_damaged,
        )

    async def take_on_demand(self, state: StateMachine, in_thread: InThread[object]) -> None:
        """Take a snapshot whenever a peer needs one, until cancelled. Failures are logged, and the peer retries."""
        while True:
            await self._needed.wait()
            try:
                await self._take(state, in_thread)
            except (SnapshotError, OSError) as error:
                _logger.warning("snapshot_create_failed", extra={"reason": str(error)})
                await asyncio.sleep(_RETRY_SECONDS)
            # A peer that sent a request in the meantime gets this snapshot, or retries.
            self._needed.clear()

    async def fetch_when_needed(self, after: Callable[[], int]) -> VerifiedSnapshot:
        """Wait until this node needs a snapshot, then fetch and return one. `after` returns the applied index."""
        while True:
            sender = await self._log.wait_snapshot_needed()
            try:
                return await self._fetch(sender, after())
            except (SnapshotError, OSError) as error:
                _logger.warning("snapshot_fetch_failed", extra={"peer": sender, "reason": str(error)})
                await asyncio.sleep(_RETRY_SECONDS)

    async def install(
        self, snapshot: VerifiedSnapshot, install_state: Callable[[VerifiedSnapshot], Awaitable[Membership | None]]
    ) -> None:
        """Install a snapshot in an order that leaves the log and the state consistent after a crash.

        First the log records that a snapshot is about to be installed. Then `install_state` replaces the state and
        returns its membership. Finally the log restarts after the snapshot's last entry.

        A snapshot of another cluster is discarded instead.
        """
        try:
            await require_own_cluster(snapshot, self._incoming, self._own_ids)
        except SnapshotRejected as error:
            _logger.warning("snapshot_fetch_failed", extra={"reason": str(error)})
            await asyncio.sleep(_RETRY_SECONDS)
            return

        base = (snapshot.metadata.applied, snapshot.metadata.term)
        await self._log.expect_snapshot(base)
        await self._log.apply_snapshot(base, await install_state(snapshot))
        await asyncio.to_thread(self._incoming.discard)
        _logger.info("snapshot_installed", extra={"applied": base[0]})

    def close(self) -> None:
        """Close the download, keeping it so that it can resume. Calling this again has no effect."""
        self._incoming.close()

    def _on_needed(self, _: int) -> None:
        self._loop.call_soon_threadsafe(self._needed.set)

    async def _take(self, state: StateMachine, in_thread: InThread[object]) -> None:
        writer = cast(SnapshotWriter, await in_thread(partial(self._store.begin, state)))
        try:
            while await in_thread(writer.step):
                pass
            term = await self._log.term_at(writer.applied)
            if term is None:
                raise SnapshotUnavailable(f"entry {writer.applied} was trimmed during the snapshot")  # noqa: TRY301
            metadata = await asyncio.to_thread(writer.finish, term)
        except BaseException:
            await in_thread(writer.abandon)
            raise
        _logger.info("snapshot_taken", extra={"applied": metadata.applied, "bytes": metadata.size_bytes})

    async def _fetch(self, sender: str, after: int) -> VerifiedSnapshot:
        fetcher = SnapshotFetcher(
            self._incoming,
            self._cluster_id,
            after=after,
            own_ids=self._own_ids(),
            is_cut=lambda: self.link_delay(sender) == CUT,
        )
        await download(fetcher, self._incoming, self._connect(sender))
        return await asyncio.to_thread(self._incoming.verify, self._cluster_id)
