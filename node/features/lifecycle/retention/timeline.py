"""The correction of stored times that come from a wrong clock.

A time is wrong if it is in the future, or earlier than that of a preceding event. The change then counts from the next
event whose time is right. That is never earlier than the real time, so a correction removes nothing too soon.
"""

from __future__ import annotations

from bisect import bisect_left
from functools import cached_property
from typing import NamedTuple

from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.cluster.former_members import RecordGap, record_gaps
from node.features.lifecycle.retention import queries


class _Sample(NamedTuple):
    entry: int
    time_ms: int


class Timeline:
    """The times of the log's entries, as judged at `now_ms`. Its first use scans all events. Times are Unix ms."""

    def __init__(self, txn: ReadTxn, now_ms: int) -> None:
        self._txn = txn
        self._now_ms = now_ms

    def changed_ms(self, time_ms: int, index: int) -> int:
        """Return the time of a change that the log entry `index` made, and dated `time_ms`."""
        position = self._position(index)
        if position and time_ms < self._samples[position - 1].time_ms - clock.MAX_CLOCK_SKEW_MS:
            return self._next_time_ms(index)
        return self.reported_ms(time_ms, index)

    def reported_ms(self, time_ms: int, index: int) -> int:
        """Return the time of something that is dated `time_ms`, and happened at any time up to the entry `index`."""
        return self._next_time_ms(index) if clock.is_future(time_ms, self._now_ms) else time_ms

    @cached_property
    def tracked_since_ms(self) -> int:
        """The time of the restore before which any manifest may have been pulled or untagged."""
        time_ms = queries.tracked_since_ms(self._txn)
        if not clock.is_future(time_ms, self._now_ms):
            return time_ms

        index = queries.last_entry_since(self._txn, time_ms)
        return self._next_time_ms(index) if index else self._now_ms

    @cached_property
    def last_gap(self) -> RecordGap | None:
        """The last member that was removed without its pulls."""
        return next(reversed(record_gaps(self._txn)), None)

    def _next_time_ms(self, index: int) -> int:
        position = self._position(index)
        return self._samples[position].time_ms if position < len(self._samples) else self._now_ms

    def _position(self, index: int) -> int:
        return bisect_left(self._samples, (index, 0))

    @cached_property
    def _samples(self) -> list[_Sample]:
        """The first and last event of each minute in the order of the log, without those whose time is wrong."""
        candidates = []
        for minute in queries.event_minutes(self._txn, self._now_ms + clock.MAX_CLOCK_SKEW_MS):
            candidates.append(_Sample(minute.first_entry, minute.first_ms))
            candidates.append(_Sample(minute.last_entry, minute.last_ms))

        samples: list[_Sample] = []
        for sample in sorted(candidates):
            if not samples or sample.time_ms >= samples[-1].time_ms:
                samples.append(sample)
        return samples
