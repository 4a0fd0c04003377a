"""The steps with which a member replaces its damaged database by another member's snapshot.

The member keeps its log, its id and its vote, so Raft's guarantees are not affected. The old database stays current
until one rename makes the verified snapshot current, and every earlier step can be repeated after a crash.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import grpc

from consensus.cluster_log import etcd_membership
from consensus.db import files
from consensus.db.check import CHECK_FILE
from consensus.db.commit_counter import CommitCounter
from consensus.db.reader import open_reader
from consensus.db.snapshot import VerifiedSnapshot
from consensus.errors import DECODE_ERRORS, ConsensusError, SnapshotUnavailable
from consensus.model.members import Membership
from consensus.raft.identity import load_identity
from consensus.raft.storage import RaftStorage
from consensus.snapshots.download import PartialSnapshot
from consensus.snapshots.service import SnapshotFetcher, probe_sender
from consensus.snapshots.sync import download, require_own_cluster
from consensus.state.read.cluster import stored_membership
from consensus.system import sqlite
from consensus.transport.faults import CUT
from consensus.transport.grpc import service_channel
from consensus.transport.handshake import MemberIds
from node.config.addresses import reachable_address
from node.metadata.engines import read_credentials
from node.runtime.damaged_copies import keep_copy
from node.runtime.disk_space import SpaceLimit
from node.runtime.faults import FaultFile
from node.runtime.identity import NodeIdentity
from node.runtime.launch import ProcessSpec

PROBE_SECONDS = 3.0


class Position(NamedTuple):
    """The lowest log index that a snapshot may have, and the membership, as far as a damaged member has them."""

    min_index: int
    membership: Membership | None


class StateReplacement:
    """The replacement of one member's database. Every method may raise OSError if a disk operation fails."""

    def __init__(self, spec: ProcessSpec) -> None:
        self._config = spec.config
        self._state_dir = spec.config.data / "state"
        self._log_dir = spec.config.data / "wal"
        self._cluster_id = NodeIdentity.from_config(spec.config).cluster_id
        self._commit_counter = spec.open_commit_counter() or CommitCounter()
        self._faults = FaultFile(Path(spec.runtime))
        self._addresses = spec.config.cluster.addresses
        self._own_ids = MemberIds()

    def position_in_state(self) -> Position:
        """Return the applied index and the membership of the damaged database, as far as they are readable."""
        applied = 0
        membership = None
        unreadable = suppress(ConsensusError, sqlite.Error, *DECODE_ERRORS)
        with unreadable, closing(open_reader(self._state_dir)) as connection:
            applied = files.read_meta(connection).applied
            membership = stored_membership(connection)
        return Position(applied, membership)

    def position(self) -> Position:
        """Add what the log shows to `position_in_state`. The log must be closed.

        Raises:
            LogError: the log is corrupt or cannot be opened.
        """
        applied, state_membership = self.position_in_state()
        storage = RaftStorage.open(self._log_dir, 0)
        with closing(storage.wal):
            # The first entry may only stand in for the last one of an earlier snapshot, so it must not be applied.
            min_index = max(applied, storage.first_index)
            candidates = [state_membership, etcd_membership(self._log_dir), storage.membership]
        newest = max(filter(None, candidates), key=lambda membership: membership.version, default=None)
        return Position(min_index, newest)

    async def find_senders(self, membership: Membership | None) -> list[str]:
        """Return the other voters that are running and know of no damage.

        Without a membership, the configured members count as the voters.

        Raises:
            SnapshotUnavailable: they are not a majority of the voters.
            LogError: the file with the member id is corrupt.
        """
        identity = await asyncio.to_thread(load_identity, self._log_dir)
        self._own_ids = MemberIds(identity.id, membership.cluster_id if membership else "")

        configured = self._config.cluster.addresses
        if membership:
            voters = membership.voters
            self._addresses = {voter.name: reachable_address(voter, voter.raft_address, configured) for voter in voters}

        others = sorted(self._addresses.keys() - {self._config.node.name})
        problems = await asyncio.gather(*(asyncio.to_thread(self._probe, name) for name in others))
        problem_by_voter = dict(zip(others, problems, strict=True))
        healthy = [name for name, problem in problem_by_voter.items() if not problem]
        if 2 * len(healthy) <= len(self._addresses):
            details = "".join(f"; {name}: {problem}" for name, problem in problem_by_voter.items() if problem)
            raise SnapshotUnavailable(
                f"only {len(healthy)} of {len(self._addresses)} voters are healthy, which is not a majority{details}"
            )
        return healthy

    async def replace(self, senders: Sequence[str], min_index: int, attempt: int) -> tuple[int, Path]:
        """Download and install a snapshot. The log and the state must be closed. Each attempt uses the next sender.

        Returns the index of the snapshot, and the directory that has the damaged copy.

        Raises:
            SnapshotError: no intact snapshot was received. The state is unchanged.
            VersionUnsupported: the snapshot needs another release. The state is unchanged.
            LogError: the log is corrupt or cannot be written. The state is unchanged.
        """
        sender = senders[attempt % len(senders)]
        directory = self._config.data / "snapshots" / "incoming"
        free_bytes = SpaceLimit.SNAPSHOTS.bytes_for(self._config)
        incoming = await asyncio.to_thread(PartialSnapshot.open, directory, free_bytes=free_bytes)
        with closing(incoming):
            fetcher = SnapshotFetcher(
                incoming,
                self._cluster_id,
                after=min_index - 1,
                own_ids=self._own_ids,
                is_cut=lambda: self._faults.link_delay(sender) == CUT,
            )
            await download(fetcher, incoming, self._connect(sender))
            snapshot = await asyncio.to_thread(incoming.verify, self._cluster_id)
            await require_own_cluster(snapshot, incoming, lambda: self._own_ids)
            copy = await asyncio.to_thread(self.install, snapshot)
            await asyncio.to_thread(incoming.discard)
        return snapshot.metadata.applied, copy

    def install(self, snapshot: VerifiedSnapshot) -> Path:
        """Make a snapshot the state, and return the directory of the damaged copy. Raises LogError."""
        storage = RaftStorage.open(self._log_dir, 0)
        with closing(storage.wal):
            # If the log does not have the snapshot's last entry, it continues from there when it is next opened.
            storage.set_snapshot_base((snapshot.metadata.applied, snapshot.metadata.term))

        copy = keep_copy(self._config.data)
        (self._state_dir / CHECK_FILE).unlink(missing_ok=True)
        shutil.rmtree(self._config.data / "snapshots" / "local", ignore_errors=True)  # It may have the same damage.
        with self._commit_counter.changing():
            files.install(self._state_dir, snapshot.path)
        return copy

    def _probe(self, voter: str) -> str:
        with self._connect(voter) as channel:
            return probe_sender(channel, PROBE_SECONDS, self._own_ids)

    def _connect(self, voter: str) -> grpc.Channel:
        return service_channel(voter, self._addresses[voter], self._cluster_id, read_credentials(self._config))
