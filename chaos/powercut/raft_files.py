"""Power cut scenarios for Raft's persistent state: votes, log truncation, and restarting the log after a snapshot."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import ClassVar

from chaos.powercut.scenario import Ack, RecordAck
from consensus.log.wal import Wal
from consensus.raft.hardstate import HardState
from consensus.raft.storage import NO_OP, REGULAR, RaftStorage

_SEGMENT_BYTES = 600


class VoteScenario:
    """Persists terms and votes. A member must never vote for two candidates in one term."""

    name: ClassVar[str] = "vote"
    covers: ClassVar[tuple[str, ...]] = ("consensus/raft/",)
    dense_changes: ClassVar[int] = 999
    repeats: ClassVar[int] = 6

    def prepare(self, directory: Path) -> None:
        """Do nothing: the scenario covers a first start."""

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Vote in several terms. Each vote is sent as soon as it is durable."""
        hard_state = _hard_state(directory)
        for term in range(1, 5):
            hard_state.save_vote(term, "abc"[term % 3])
            ack((term, "abc"[term % 3]))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Acknowledge the vote found at startup. It counts from now on, even if the old process never sent it."""
        hard_state = _hard_state(directory)
        ack((hard_state.stored.term, hard_state.stored.voted_for))

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that the latest acknowledged term survived, and that the vote in the stored term has not changed."""
        stored = _hard_state(directory).stored
        newest = max((term for term, _ in acks), default=0)
        assert stored.term >= newest, f"term {newest} was lost: the member is in term {stored.term}"
        votes = {candidate for term, candidate in acks if term == stored.term}
        assert votes <= {stored.voted_for}, f"the vote for {votes} in term {stored.term} changed to {stored.voted_for}"


class LogTruncationScenario:
    """Truncates the log's tail, within one segment and across several, and appends new entries in its place."""

    name: ClassVar[str] = "log truncation"
    covers: ClassVar[tuple[str, ...]] = ("consensus/log/wal.py", "consensus/log/segments.py")
    dense_changes: ClassVar[int] = 999
    repeats: ClassVar[int] = 6
    _SEGMENT_BYTES = 8000
    _PAYLOAD_BYTES = 1500  # Several entries fit in a segment, and a segment is longer than a sector.
    # The log is appended up to the first index of each pair, and then truncated to the second.
    _TRUNCATIONS = ((10, 6), (11, 4), (8, 8), (10, 5), (10, 2))

    def prepare(self, directory: Path) -> None:
        """Do nothing: the scenario covers a first start."""

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Append and truncate repeatedly. Truncated entries must stay absent, and the other entries must survive."""
        with closing(Wal.open(directory / "wal", segment_bytes=self._SEGMENT_BYTES)) as wal:
            for number, (last_index, after) in enumerate(self._TRUNCATIONS):
                while wal.last_index < last_index:
                    self._append(wal, number, ack)
                ack(("in doubt", after))
                wal.truncate(after)
                ack(("truncated", after))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Acknowledge exactly the entries found at startup, and append one more. No other entry may reappear."""
        with closing(Wal.open(directory / "wal", segment_bytes=self._SEGMENT_BYTES)) as wal:
            ack(("in doubt", 0))
            ack(("truncated", 0))
            for index, payload in _payloads(wal).items():
                ack(("entry", index, payload))
            ack(("truncated", wal.last_index))
            self._append(wal, 9, ack)

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Compare the log with a list that replays the acknowledged appends and truncations.

        If a truncation was interrupted, the log may have any length between the old one and the new one.
        """
        expected: dict[int, str] = {}
        truncated: set[str] = set()
        min_length = 0
        for kind, index, *payload in acks:
            if kind == "entry":
                expected[index] = payload[0]
                min_length = index
                truncated.discard(payload[0])
            elif kind == "in doubt":
                min_length = index
            else:
                truncated |= {content for position, content in expected.items() if position > index}
                expected = {position: content for position, content in expected.items() if position <= index}

        with closing(Wal.open(directory / "wal", segment_bytes=self._SEGMENT_BYTES)) as wal:
            found = _payloads(wal)
        assert len(found) >= min_length, f"entry {min_length} is lost: the log ends at {len(found)}"
        wrong = [index for index in expected if index in found and found[index] != expected[index]]
        assert not wrong, f"entries {wrong} differ from the acknowledged entries"
        reappeared = [index for index, payload in found.items() if payload in truncated]
        assert not reappeared, f"truncated entries {reappeared} have reappeared"

    def _append(self, wal: Wal, number: int, ack: RecordAck) -> None:
        index = wal.last_index + 1
        payload = f"{number} {index} ".encode().ljust(self._PAYLOAD_BYTES, b".")
        wal.append([payload])
        ack(("entry", index, payload.hex()))


class LogRestartScenario:
    """Restarts a member's log after a snapshot.

    The steps are in the order that a replica uses: record the snapshot's index and term, activate the snapshot, and
    restart the log.
    """

    name: ClassVar[str] = "log restart after a snapshot"
    covers: ClassVar[tuple[str, ...]] = ("consensus/log/wal.py", "consensus/raft/")
    dense_changes: ClassVar[int] = 999
    repeats: ClassVar[int] = 2
    # The old log extends beyond the snapshot and was written by a different leader.
    _OLD_LOG_LENGTH = 8
    _BASE = 6
    _TERM = 3

    def prepare(self, directory: Path) -> None:
        """Create a log with several segments."""
        with closing(self._open(directory, 0).wal) as wal:
            for _ in range(self._OLD_LOG_LENGTH):
                wal.append([(1).to_bytes(8, "little") + REGULAR + bytes(200)])

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Restart the log from a snapshot. The "active" acknowledgement stands in for installing the snapshot."""
        storage = self._open(directory, 0)
        storage.set_snapshot_base((self._BASE, self._TERM))
        ack(("active", self._BASE))
        storage.apply_snapshot(self._BASE, self._TERM)
        ack(("restarted", self._BASE))
        self._append_entries(storage, ack)

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Reopen the log after a restart and append to it.

        In this scenario the snapshot counts as active as soon as it is recorded, because no step lies between the two.
        """
        base, _ = _hard_state(directory / "wal").stored.base
        if base:
            ack(("active", base))
        self._append_entries(self._open(directory, base), ack)

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that the log continues from the snapshot and contains the entries acknowledged since."""
        is_active = any(ack[0] == "active" for ack in acks)
        storage = self._open(directory, self._BASE if is_active else 0)
        with closing(storage.wal):
            if is_active:
                found = storage.term(self._BASE)
                assert found == self._TERM, f"entry {self._BASE} has term {found}, but the snapshot has {self._TERM}"
            for _, index, term in (ack for ack in acks if ack[0] == "entry"):
                assert storage.term(index) == term, f"entry {index} of term {term} is lost"

    def _append_entries(self, storage: RaftStorage, ack: RecordAck) -> None:
        with closing(storage.wal):
            if storage.term(self._BASE) == self._TERM:
                for _ in range(4):
                    storage.add(NO_OP, storage.last_index + 1, self._TERM)
                    storage.flush()
                    ack(("entry", storage.last_index, self._TERM))

    def _open(self, directory: Path, applied: int) -> RaftStorage:
        return RaftStorage.open(directory / "wal", applied, segment_bytes=_SEGMENT_BYTES)


def _hard_state(directory: Path) -> HardState:
    """Open the hard state as `RaftStorage` does: after the log, which syncs the directory that they share."""
    Wal.open(directory, segment_bytes=_SEGMENT_BYTES).close()
    return HardState.open(directory)


def _payloads(wal: Wal) -> dict[int, str]:
    return {index: wal.read(index - 1)[0].payload.hex() for index in range(wal.first_index, wal.last_index + 1)}
