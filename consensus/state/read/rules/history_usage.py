"""Each share's part of the events in the rollback window, and the shares that must be slowed down.

Those events are never trimmed, so the table is bounded by slowing down the shares that fill it. The limit is max-min
fair: a share is slowed down if the table would be nearly full even if no other share had more events than it has. One
share alone can therefore use most of the table, but it cannot take another share's equal part.

The old and new values of resources count as further events, so this also bounds their size. Trimming counts only
rows, so large values never displace the events of others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from consensus.model.history import HistorySettings
from consensus.model.rules import SETTINGS_KIND, ProjectSettings
from consensus.model.shares import is_limited
from consensus.state.commands.usage import DAY_MS
from consensus.system import sqlite
from consensus.system.clock import MAX_CLOCK_SKEW_MS

NEARLY_FULL = 0.8  # Of `max_events`.
BYTES_PER_EVENT = 256  # About the size of a row without values.
MIN_SLOWED_EVENTS = 1000  # A share with fewer events is never slowed down.

_COUNTS = "SELECT share, events FROM event_counts WHERE day >= ? AND last_ms BETWEEN ? AND ?"


class HistoryUsage(NamedTuple):
    """The number of events in the rollback window, and the seconds that each slowed share must wait for each event."""

    policy: HistorySettings = HistorySettings()
    events: int = 0
    slowed: Mapping[str, float] = {}


def read_policy(connection: sqlite.Connection) -> HistorySettings:
    """Return the section `history` of the cluster's settings."""
    row = connection.execute("SELECT spec FROM resources WHERE kind = ?", (SETTINGS_KIND,)).fetchone()
    return msgspec.json.decode(row[0], type=ProjectSettings).history if row else HistorySettings()


def read_usage(connection: sqlite.Connection, policy: HistorySettings, now_ms: int) -> HistoryUsage:
    """Return the usage at a Unix time in milliseconds. The first day of the window may count in full."""
    start_ms = now_ms - 1000 * policy.rollback_window_seconds
    counts = Counter[str]()
    for share, events in connection.execute(_COUNTS, (start_ms // DAY_MS, start_ms, now_ms + MAX_CLOCK_SKEW_MS)):
        counts[share] += events
    return HistoryUsage(policy, sum(counts.values()), slowed_shares(counts, policy))


def slowed_shares(counts: Mapping[str, int], policy: HistorySettings) -> dict[str, float]:
    """Return the shares to slow down, with the seconds for each of their events. `counts` has the events by share.

    At that rate, the largest share adds `max_events` in one rollback window, the second half as many, and so on.
    """
    slowed = {}
    in_smaller_shares = sum(counts.values())
    largest_first = sorted(counts.items(), key=lambda item: item[1], reverse=True)
    for rank, (share, count) in enumerate(largest_first, start=1):
        in_smaller_shares -= count
        if count < MIN_SLOWED_EVENTS or rank * count + in_smaller_shares < NEARLY_FULL * policy.max_events:
            break
        if is_limited(share):
            slowed[share] = rank * policy.rollback_window_seconds / policy.max_events
    return slowed
