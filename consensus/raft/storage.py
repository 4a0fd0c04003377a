"""Raft log storage on the write-ahead log.

It replaces pysyncobj's journal and implements the same interface. Each write-ahead log entry consists of the term (u64,
little-endian) and the command. A command is its kind (one byte), followed by its payload unless it is a NO_OP.

Entries are durable only after `flush`. The core calls it before it acknowledges entries or counts its own copy towards
a majority. The newest entries are also cached in memory, and older ones are read from disk.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from pathlib import Path
from typing import Any, Self, overload

from consensus.errors import StateRejected
from consensus.log.port import MAX_PAYLOAD_BYTES, Entry
from consensus.log.wal import DEFAULT_SEGMENT_BYTES, Wal
from consensus.model.members import Membership
from consensus.raft.hardstate import HardState

REGULAR = b"\x00"
NO_OP = b"\x01"
MEMBERSHIP = b"\x02"
KINDS = (REGULAR, NO_OP, MEMBERSHIP)
MAX_COMMAND_BYTES = 1 + MAX_PAYLOAD_BYTES

_TERM = struct.Struct("<Q")
_MAX_TERM = 2**63  # Far enough below the u64 limit that incrementing a term cannot overflow.
_CACHE_BYTES = 32 * 1024 * 1024
_OVERHEAD_BYTES = 256
_SLICE_BYTES = 1024 * 1024  # The approximate limit on what one range read loads from disk.


RaftEntry = tuple[bytes, int, int]  # (command, index, term), in the order that pysyncobj uses.


def decode(index: int, content: bytes) -> RaftEntry:
    """Decode a write-ahead log entry into (command, index, term)."""
    return content[_TERM.size :], index, int(_TERM.unpack_from(content)[0])


def to_entry(raw: Entry) -> Entry:
    """Convert a write-ahead log entry to the entry that the state machine applies."""
    command, index, _ = decode(raw.index, raw.payload)
    return Entry(index, command[1:], is_noop=command[:1] == NO_OP, is_membership=command[:1] == MEMBERSHIP)


class RaftStorage:
    """A member's Raft entries and hard state. Use it only from the Raft thread.

    It implements the part of `pysyncobj.journal.Journal` that pysyncobj still calls, which dictates the camelCase
    method names. It adds `flush`, `term`, `truncate` and others for Meridian's own replication code.
    """

    def __init__(self, wal: Wal, hard_state: HardState) -> None:
        self.wal = wal
        self._hard_state = hard_state
        self._recent: list[RaftEntry] = []  # The newest entries, without gaps, up to the last one.
        self._recent_bytes = 0
        self._unsynced = 0  # How many entries at the end of `_recent` are not synced yet.
        self._term_starts: list[tuple[int, int]] = []  # (index, term) of the first entry of each term.
        # The memberships that may still be in effect or be reverted to, each with the index of its entry.
        self._memberships: list[tuple[int, Membership | None]] = [(0, None)]
        self._load_recent()

    @classmethod
    def open(
        cls,
        directory: Path,
        applied: int,
        *,
        membership: Membership | None = None,
        segment_bytes: int = DEFAULT_SEGMENT_BYTES,
    ) -> Self:
        """Open the storage in `directory`.

        `applied` is the index of the last entry that the member's state machine has applied, and `membership` is the
        membership as of that entry.

        Raises:
            StateRejected: the log ends before `applied`, and no installed snapshot explains the gap.
            LogCorrupt: the log or the hard state is corrupt.
            LogFull: the disk is full.
            LogUnavailable: another process holds the log's lock, or the disk failed.
        """
        wal = Wal.open(directory, segment_bytes=segment_bytes)
        try:
            hard_state = HardState.open(directory)
            base, term = hard_state.stored.base
            if base <= applied and not _covers_snapshot(wal, base, term):
                # The process crashed after installing a snapshot but before resetting the log.
                _reset_to_snapshot(wal, base, term)
            _check_log_covers_state(directory, wal.last_index, applied)
            storage = cls(wal, hard_state)
            storage._load_memberships(applied, membership)
            last_term = storage.term(storage.last_index) or 0
            if last_term > hard_state.stored.term:
                # A snapshot was from a later term. The core starts in that term, and would never store it.
                hard_state.save_vote(last_term, None)
        except BaseException:
            wal.close()
            raise
        return storage

    @property
    def membership(self) -> Membership | None:
        """The newest membership, whether or not it is committed. It is None if none has been recorded."""
        return self._memberships[-1][1]

    @property
    def membership_index(self) -> int:
        """The index of the entry that holds `membership`, or a later index that is committed."""
        return self._memberships[-1][0]

    def committed_membership(self, commit: int) -> Membership | None:
        """Return the membership as of the commit index, and discard the older ones."""
        while len(self._memberships) > 1 and self._memberships[1][0] <= commit:
            del self._memberships[0]
        return self._memberships[0][1]

    @property
    def first_index(self) -> int:
        """The index of the oldest retained entry."""
        return self.wal.first_index

    @property
    def last_index(self) -> int:
        """The index of the newest entry, whether or not it is synced."""
        return self._recent[-1][1] if self._recent else self.wal.last_index

    def __len__(self) -> int:
        return self.last_index - self.first_index + 1

    @overload
    def __getitem__(self, item: int) -> RaftEntry: ...
    @overload
    def __getitem__(self, item: slice) -> list[RaftEntry]: ...
    def __getitem__(self, item: int | slice) -> Any:
        """Return entries by their position, counted from the oldest retained entry.

        A slice may be shorter than requested, because disk reads are limited in size.
        """
        if isinstance(item, int):
            return self._entry(self.last_index + 1 + item if item < 0 else self.first_index + item)
        start = self.first_index + (item.start or 0)
        stop = self.last_index + 1 if item.stop is None else self.first_index + item.stop
        return self.range(start, stop)

    def recent(self, start: int, stop: int) -> tuple[Entry, ...]:
        """Return the cached entries with `start` <= index < `stop`, encoded as in the write-ahead log."""
        oldest = self._oldest_cached_index()
        entries = self._recent[max(start, oldest) - oldest : max(0, stop - oldest)]
        return tuple(Entry(index, _TERM.pack(term) + command) for command, index, term in entries)

    def term(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the log does not contain it."""
        if not self.first_index <= index <= self.last_index:
            return None
        position = bisect_right(self._term_starts, index, key=lambda start: start[0])
        return self._term_starts[position - 1][1]

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append an entry. It is durable after the next `flush`.

        Raises:
            ValueError: the index does not follow the last one, the command is invalid, or the term is out of range.
        """
        if index != self.last_index + 1:
            raise ValueError(f"entry {index} cannot follow entry {self.last_index}")
        if len(command) > MAX_COMMAND_BYTES or not 0 <= term <= _MAX_TERM:
            raise ValueError(f"entry size ({len(command)} bytes) or term ({term}) is out of range")
        if command[:1] == MEMBERSHIP:
            self._memberships.append((index, Membership.decode(command[1:])))
        self._cache_entry((command, index, term))
        self._unsynced += 1

    def flush(self) -> None:
        """Make all entries durable, with one write and one sync.

        Raises:
            LogFull: the disk is full. The unsynced entries have been discarded.
            LogUnavailable: the log has failed permanently.
        """
        if not self._unsynced:
            return
        unsynced = self._recent[-self._unsynced :]
        try:
            self.wal.append([_TERM.pack(term) + command for command, _, term in unsynced])
        except BaseException:
            self._drop_cached_after(self.wal.last_index)
            raise
        self._unsynced = 0
        self._shrink_cache()

    def truncate(self, after: int) -> None:
        """Durably remove the entries after `after`. Raises LogUnavailable if the log has failed."""
        self._drop_cached_after(after)
        self.wal.truncate(after)
        if not self._recent:
            self._load_recent()

    def apply_snapshot(self, base: int, term: int, membership: Membership | None = None) -> None:
        """Discard all entries and continue after the snapshot's last entry, (`base`, `term`).

        The snapshot must already be installed, and recorded with `set_snapshot_base`.

        Raises:
            LogFull: the disk is full.
            LogUnavailable: the log has failed permanently.
        """
        self._recent = []
        self._recent_bytes = 0
        self._unsynced = 0
        self._term_starts = []
        self._memberships = [(base, membership)]
        _reset_to_snapshot(self.wal, base, term)
        self._load_recent()

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:  # noqa: N802  # The name is pysyncobj's.
        """Store the term and the vote durably. Raises LogUnavailable on failure."""
        if (term, voted_for) != (self._hard_state.stored.term, self._hard_state.stored.voted_for):
            self._hard_state.save_vote(term, voted_for)

    def getCurrentTerm(self) -> int:  # noqa: N802
        """Return the highest term that this member has stored."""
        return self._hard_state.stored.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        """Return the member that this member voted for in the current term, or None."""
        return self._hard_state.stored.voted_for

    def setRaftCommitIndex(self, _: int) -> None:  # noqa: N802
        """Flush the entries. The commit index itself is not stored.

        pysyncobj calls this before it treats entries as committed, at which point this member's own copy must be
        durable.
        """
        self.flush()

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        """Return 0.

        The commit index is not stored: a starting member derives it from its state and from the leader.
        """
        return 0

    def onOneSecondTimer(self) -> None:  # noqa: N802
        """Do nothing. pysyncobj calls this every second, but this storage has no periodic work."""

    def _destroy(self) -> None:
        pass

    def set_snapshot_base(self, base: tuple[int, int]) -> None:
        """Record durably the base of a snapshot that is about to be installed.

        Raises LogUnavailable on failure.
        """
        self._hard_state.set_snapshot_base(base)

    def _oldest_cached_index(self) -> int:
        if not self._recent:
            return self.last_index + 1
        _, index, _ = self._recent[0]
        return index

    def _entry(self, index: int) -> RaftEntry:
        oldest = self._oldest_cached_index()
        if index >= oldest:
            return self._recent[index - oldest]
        return self._read(index, index + 1)[0]

    def range(self, start: int, stop: int) -> list[RaftEntry]:
        """Return the retained entries with `start` <= index < `stop`.

        If they must be read from disk, the result may be only a prefix, but has at least one entry.
        """
        stop = min(stop, self.last_index + 1)
        if start >= stop:
            return []
        oldest = self._oldest_cached_index()
        if start >= oldest:
            return self._recent[start - oldest : stop - oldest]
        return self._read(start, stop)

    def _read(self, start: int, stop: int) -> list[RaftEntry]:
        entries: list[RaftEntry] = []
        size = 0
        while start < stop and size < _SLICE_BYTES and (batch := self.wal.read(start - 1)):
            entries += [decode(entry.index, entry.payload) for entry in batch if entry.index < stop]
            size += sum(len(entry.payload) for entry in batch)
            start = batch[-1].index + 1
        return entries

    def _cache_entry(self, entry: RaftEntry) -> None:
        command, index, term = entry
        if not self._term_starts or self._term_starts[-1][1] != term:
            self._term_starts.append((index, term))
        self._recent.append(entry)
        self._recent_bytes += len(command) + _OVERHEAD_BYTES

    def _drop_cached_after(self, after: int) -> None:
        while self._recent and self._recent[-1][1] > after:
            self._recent_bytes -= len(self._recent.pop()[0]) + _OVERHEAD_BYTES
            self._unsynced = max(0, self._unsynced - 1)
        while self._term_starts and self._term_starts[-1][0] > after:
            self._term_starts.pop()
        while len(self._memberships) > 1 and self._memberships[-1][0] > after:
            self._memberships.pop()

    def _load_memberships(self, applied: int, membership: Membership | None) -> None:
        self._memberships = [(applied, membership)]
        start = max(applied + 1, self.first_index)
        while entries := self.range(start, self.last_index + 1):
            for command, index, _ in entries:
                if command[:1] == MEMBERSHIP:
                    self._memberships.append((index, Membership.decode(command[1:])))
            start = entries[-1][1] + 1

    def _shrink_cache(self) -> None:
        """Drop compacted entries. A cache above its limit is halved, so that it is not shifted for every entry."""
        max_bytes = _CACHE_BYTES // 2 if self._recent_bytes > _CACHE_BYTES else _CACHE_BYTES
        compacted = self.first_index - self._oldest_cached_index()
        dropped = 0
        while (dropped < compacted or self._recent_bytes > max_bytes) and dropped < len(self._recent) - 1:
            self._recent_bytes -= len(self._recent[dropped][0]) + _OVERHEAD_BYTES
            dropped += 1
        del self._recent[:dropped]

    def _load_recent(self) -> None:
        """Load the last entry, if there is one, into the cache, and find the first index of each term."""
        self._recent = []
        self._recent_bytes = 0
        self._unsynced = 0
        first_index = self.wal.first_index
        last_index = self.wal.last_index
        if first_index <= last_index:
            (newest,) = self._read(last_index, last_index + 1)
            (oldest,) = self._read(first_index, first_index + 1)
            _, _, first_term = oldest
            _, _, last_term = newest
            later_starts = self._find_term_starts(first_index, first_term, last_index, last_term)
            self._term_starts = [(first_index, first_term), *later_starts]
            self._cache_entry(newest)

    def _find_term_starts(self, low: int, low_term: int, high: int, high_term: int) -> list[tuple[int, int]]:
        """Return the (index, term) of each term that starts in (`low`, `high`], by binary search.

        Terms never decrease, so a range with the same term at both ends contains no term start.
        """
        if low_term == high_term:
            return []
        if low + 1 == high:
            return [(high, high_term)]
        middle = (low + high) // 2
        _, _, term = self._read(middle, middle + 1)[0]
        return [
            *self._find_term_starts(low, low_term, middle, term),
            *self._find_term_starts(middle, term, high, high_term),
        ]


def _reset_to_snapshot(wal: Wal, base: int, term: int) -> None:
    wal.reset(base)
    wal.append([_TERM.pack(term) + NO_OP])


def _covers_snapshot(wal: Wal, base: int, term: int) -> bool:
    """Return whether the log contains the snapshot's last entry, or has been compacted beyond it.

    The term must match too, because a longer log may have an entry from a deposed leader at that index.
    """
    if not wal.first_index <= base <= wal.last_index:
        return base < wal.first_index
    return decode(base, wal.read(base - 1)[0].payload)[2] == term


def _check_log_covers_state(directory: Path, last_index: int, applied: int) -> None:
    if last_index < applied:
        raise StateRejected(
            f"the state has applied entry {applied}, but the log in {directory} ends at entry {last_index}. The log "
            "was lost or restored from an older copy, so this node may have acknowledged entries that it no longer "
            "has. Run `meridian admin rejoin` on this node. See docs/how-to/recover-a-node.md."
        )
