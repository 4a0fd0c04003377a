"""Power cut scenarios for installing a received snapshot and for storing snapshots to serve to other members."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import ClassVar

from chaos.powercut.scenario import Ack, RecordAck
from consensus.db import files, snapshot
from consensus.db.snapshot import SnapshotMeta
from consensus.log.port import Entry
from consensus.snapshots.download import PartialSnapshot
from consensus.snapshots.store import DATABASE_SUFFIX, META_SUFFIX, SnapshotStore
from consensus.state.commands.base import Envelope
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import encode
from consensus.state.machine import StateMachine
from consensus.system import disk

_CLUSTER = "0" * 32
# The log indexes of the initial state, the snapshot and the final state.
_BEFORE = 5
_SNAPSHOT = 20
_AFTER = 22


class SnapshotInstallScenario:
    """Installs a received snapshot. After any power cut, the state must be entirely the old or the new one."""

    name: ClassVar[str] = "install"
    covers: ClassVar[tuple[str, ...]] = ("consensus/db/files.py", "consensus/state/machine.py", "SQLite")
    dense_changes: ClassVar[int] = 38
    repeats: ClassVar[int] = 3

    def prepare(self, directory: Path) -> None:
        """Create a state that is behind the snapshot."""
        with closing(StateMachine.open(directory / "state", _CLUSTER)) as state:
            _advance(state, _BEFORE)
            state.checkpoint()

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Receive a snapshot, which involves no fsync, then install it and apply more entries."""
        state = StateMachine.open(directory / "state", _CLUSTER)
        partial = PartialSnapshot.open(directory / "incoming")
        _receive(partial)
        state.install(partial.verify(_CLUSTER))
        ack(("durable", state.applied))
        partial.discard()
        _advance(state, _AFTER)
        ack(("durable", state.checkpoint()))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Acknowledge the generation that is active at startup.

        The node builds on it, so it must not be rolled back.
        """
        StateMachine.open(directory / "state", _CLUSTER)
        current = files.current(directory / "state")
        assert current is not None
        ack(("generation", _generation_number(current)))

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that the state opens, is at least as recent as acknowledged, and has the right hash for its index."""
        with closing(StateMachine.open(directory / "state", _CLUSTER)) as state:
            current = files.current(directory / "state")
            assert current is not None
            actual = {"durable": state.applied, "generation": _generation_number(current)}
            for kind, number in acks:
                assert actual[kind] >= number, f"the state is at {kind} {actual[kind]}, but {number} was acknowledged"
            assert _BEFORE <= state.applied <= _AFTER, f"applied index {state.applied} is out of range"
            assert state.hash() == _hash_at(state.applied), f"wrong state hash at index {state.applied}"
            others = {path.name for path in (directory / "state").glob("db-*.sqlite")} - {current.name}
            assert not others, f"obsolete databases {others} were not removed"


class GenerationSwapScenario:
    """Replaces one database generation with another, with no other operation that syncs.

    CURRENT must never name a database whose own directory entry was lost. That bug appears only if the disk keeps one
    of the two renames and loses the other.
    """

    name: ClassVar[str] = "generation swap"
    covers: ClassVar[tuple[str, ...]] = ("consensus/db/files.py",)
    dense_changes: ClassVar[int] = 12
    repeats: ClassVar[int] = 24

    def prepare(self, directory: Path) -> None:
        """Create an active generation and the file that will replace it."""
        files.create(directory / "state", _CLUSTER)
        with (directory / "incoming").open("wb") as file:
            file.write(b"the next")
            file.flush()
            disk.sync_file(file.fileno())
        disk.sync_directory(directory)

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Activate the new generation and remove the previous one."""
        ack((files.install(directory / "state", directory / "incoming").name,))
        files.remove_others(directory / "state")

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Acknowledge the generation that is active at startup."""
        files.recover(directory / "state")
        current = files.current(directory / "state")
        assert current is not None
        ack((current.name,))

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that the last acknowledged generation is active. Without an acknowledgement, either may be."""
        current = files.current(directory / "state")
        assert current is not None
        assert not acks or current.name == acks[-1][0], f"{current.name} is active, not {acks[-1][0]}"
        assert current.stem == "db-1" or current.read_bytes() == b"the next", "the active generation is incomplete"


class SnapshotStoreScenario:
    """Takes snapshots and writes them to the snapshot store."""

    name: ClassVar[str] = "snapshot store"
    covers: ClassVar[tuple[str, ...]] = ("consensus/snapshots/store.py", "consensus/db/backup.py")
    dense_changes: ClassVar[int] = 30
    repeats: ClassVar[int] = 4

    def prepare(self, directory: Path) -> None:
        """Create the state, so that its file creation is not part of the test."""
        with closing(StateMachine.open(directory / "state", _CLUSTER)) as state:
            _advance(state, _BEFORE)
            state.checkpoint()

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Take two snapshots, one after the other."""
        state = StateMachine.open(directory / "state", _CLUSTER)
        store = SnapshotStore.open(directory / "snapshots")
        for last_index in (_SNAPSHOT, _AFTER):
            _advance(state, last_index)
            ack(("stored", _take_snapshot(store, state).applied))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Acknowledge the snapshot found at startup, because the node offers it to other members."""
        newest = SnapshotStore.open(directory / "snapshots").newest
        if newest is not None:
            ack(("stored", newest.applied))

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that the acknowledged snapshot or a newer one is stored intact, and that no other files remain."""
        newest = SnapshotStore.open(directory / "snapshots").newest
        acknowledged = max((index for _, index in acks), default=0)
        assert not acknowledged or (newest and newest.applied >= acknowledged), (
            f"the snapshot of entry {acknowledged} is lost"
        )
        expected = set()
        if newest is not None:
            expected = {f"{newest.name}{suffix}" for suffix in (DATABASE_SUFFIX, META_SUFFIX)}
            snapshot.verify(directory / "snapshots" / f"{newest.name}{DATABASE_SUFFIX}", newest, _CLUSTER)
        assert {path.name for path in (directory / "snapshots").iterdir()} == expected


def _generation_number(database: Path) -> int:
    return int(database.stem.partition("-")[2])


def _entry(index: int) -> Entry:
    return Entry(index, encode(Envelope(0, 0, 0, 1_700_000_000_000 + index, RegisterProposer("chaos"))))


def _advance(state: StateMachine, last_index: int) -> None:
    state.apply([_entry(index) for index in range(state.applied + 1, last_index + 1)])


def _take_snapshot(store: SnapshotStore, state: StateMachine) -> SnapshotMeta:
    pending = store.begin(state)
    while pending.step():
        pass
    return pending.finish(1)


def _receive(partial: PartialSnapshot) -> None:
    # The sender is another node, so it uses a separate disk.
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(StateMachine.open(Path(directory) / "state", _CLUSTER)) as sender,
    ):
        _advance(sender, _SNAPSHOT)
        store = SnapshotStore.open(Path(directory) / "snapshots")
        _take_snapshot(store, sender)
        reader, _ = store.read()
        with closing(reader):
            partial.begin(reader.metadata)
            while not partial.complete:
                partial.add(reader.chunk(partial.offset))


def _hash_at(index: int) -> str:
    # Use a separate disk, because the lossy file system counts every change.
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(StateMachine.open(Path(directory) / "state", _CLUSTER)) as state,
    ):
        _advance(state, index)
        return state.hash()
