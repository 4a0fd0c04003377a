"""Skips the events that precede a period, so that a search of recent records does not read the whole history.

The table has no index of times, and bisection would miss events if the clocks were ever set back. Events never change,
so the latest time in each full block of cursors is read once and remembered.
"""

from __future__ import annotations

from consensus.state.read.view import ReadTxn
from node.features.identity.audit.queries import cursor_range, latest_time_ms

BLOCK_EVENTS = 10_000
MAX_READ_BLOCKS = 250  # In one call. The next call continues.


class EventTimes:
    """The latest times of the blocks of events in one member's state."""

    def __init__(self) -> None:
        self._latest_ms: dict[tuple[int, int], int] = {}  # By the state's generation and the block's last cursor.

    def skip_older(self, txn: ReadTxn, after: int, since_ms: int) -> int:
        """Return a cursor from `after` on, up to which all of the following events predate `since_ms`."""
        _, latest = cursor_range(txn)
        first_end = (after // BLOCK_EVENTS + 1) * BLOCK_EVENTS
        read_blocks = 0
        for end in range(first_end, latest + 1, BLOCK_EVENTS):
            key = (txn.generation, end)
            if key not in self._latest_ms:
                if read_blocks == MAX_READ_BLOCKS:
                    break
                self._latest_ms[key] = latest_time_ms(txn, end - BLOCK_EVENTS, end)
                read_blocks += 1
            if self._latest_ms[key] >= since_ms:
                break
            after = end
        return after
