"""Tracks which log entries a member may find on its disk after a crash.

A restarted member must not find an entry that was truncated, that a full disk rejected, or that an earlier restart did
not find.
"""

from __future__ import annotations

from consensus.errors import LogFull
from consensus.model.members import Membership
from consensus.raft.storage import NO_OP, RaftStorage

EntryId = tuple[int, int]  # (index, term)


class MonitoredStorage(RaftStorage):
    """Raft storage that records in `maybe_on_disk` the entries that may be on disk.

    That set outlives the process, so the caller assigns it after opening the storage.
    """

    maybe_on_disk: set[EntryId]

    @property
    def entry_ids(self) -> set[EntryId]:
        """The index and term of every entry in the log."""
        return {(index, self.term(index) or 0) for index in range(self.first_index, self.last_index + 1)}

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append an entry, which a restart may find from now on."""
        super().add(command, index, term)
        self.maybe_on_disk.add((index, term))

    def flush(self) -> None:
        """Write and sync the new entries. A restart must not find entries that a full disk rejected."""
        try:
            super().flush()
        except LogFull:
            self._discard_after(self.last_index)
            raise

    def truncate(self, after: int) -> None:
        """Remove the entries after `after`. Once this returns, a restart must not find them."""
        super().truncate(after)
        self._discard_after(after)

    def is_snapshot_base(self, index: int) -> bool:
        """Return whether the entry at `index`, the oldest one, may be a placeholder for a snapshot up to that index."""
        entries = self.range(index, index + 1) if self._hard_state.stored.base[0] else []
        return bool(entries) and entries[0][0] == NO_OP

    def set_snapshot_base(self, base: tuple[int, int]) -> None:
        """Record the base entry of a snapshot. From now on, a restart may find that entry alone."""
        self.maybe_on_disk.add(base)
        super().set_snapshot_base(base)

    def apply_snapshot(self, base: int, term: int, membership: Membership | None = None) -> None:
        """Reset the log to the base entry of a snapshot. A restart must not find any other entry."""
        super().apply_snapshot(base, term, membership)
        self.maybe_on_disk.intersection_update({(base, term)})

    def _discard_after(self, after: int) -> None:
        removed = {(index, term) for index, term in self.maybe_on_disk if index > after}
        self.maybe_on_disk.difference_update(removed)
