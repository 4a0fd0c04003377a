"""The progress of a node's log, which the metadata server reports to the node's other processes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

HEARTBEAT_SECONDS = 2.0  # The server responds after this time even without a change, so that a stall is noticed.


@dataclass(frozen=True, slots=True)
class LeaderStatus:
    """The current term, its leader if that is known, and whether this member has applied all acknowledged writes.

    The default values describe a metadata server that does not respond.
    """

    term: int = 0
    leader: str | None = None
    caught_up: bool = False


@dataclass(frozen=True, slots=True)
class Progress:
    """The index of the last log entry that readers can see, and the leadership."""

    applied: int
    leadership: LeaderStatus


class ProgressSource(Protocol):
    """The metadata server, or its client."""

    async def next_progress(self, seen: Progress | None) -> Progress:
        """Return the progress as soon as it differs from `seen`, or after HEARTBEAT_SECONDS.

        Raises:
            LogUnavailable: the server does not respond, or is stopping.
        """
