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
    """The index of the last entry that readers can see, the leadership, and the last change to any resource."""

    applied: int
    leadership: LeaderStatus
    resources_mod_index: int = 0

    def differs_from(self, seen: Progress | None, *, resources_only: bool) -> bool:
        """Return whether a process that has seen an earlier progress must be woken."""
        if seen is None or not resources_only:
            return self != seen
        return (self.leadership, self.resources_mod_index) != (seen.leadership, seen.resources_mod_index)


class ProgressSource(Protocol):
    """The metadata server, or its client."""

    async def next_progress(self, seen: Progress | None, *, resources_only: bool = False) -> Progress:
        """Return the progress as soon as it differs from `seen`, or after HEARTBEAT_SECONDS.

        With `resources_only`, entries that change no resource make no difference.

        Raises:
            LogUnavailable: the server does not respond, or is stopping.
        """
