"""The backlogs to which uploads add: that of writes, and one for each member that takes second copies."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from consensus.model.names import RepositoryName
from node.load.backlog import Backlog

_WRITES = "(writes)"  # The name of a backlog. No member has this name.


class CopyTargets(Protocol):
    """The component that chooses the members for second copies."""

    @property
    def recent_targets(self) -> Mapping[RepositoryName, list[str]]:
        """The recent results of `targets_for`."""

    async def targets_for(self, repository: RepositoryName) -> list[str]:
        """Return the members that will follow an upload."""

    def full_targets(self) -> list[str]:
        """Return the members whose backlog of copies is full."""


class UploadBacklogs:
    """One gateway's backlogs, by name. `targets` is None on a standalone node."""

    def __init__(self, targets: CopyTargets | None) -> None:
        self.writes = Backlog()
        self._targets = targets

    async def of(self, repository: RepositoryName) -> frozenset[str]:
        """Return the backlogs to which an upload adds."""
        members = await self._targets.targets_for(repository) if self._targets else []
        return frozenset([_WRITES, *members])

    def recent(self, repository: RepositoryName) -> frozenset[str] | None:
        """Return the recent result of `of`, or None if there is none."""
        members = self._targets.recent_targets.get(repository) if self._targets else []
        return None if members is None else frozenset([_WRITES, *members])

    def full(self) -> frozenset[str]:
        """Return the backlogs that are full."""
        members = frozenset(self._targets.full_targets() if self._targets else ())
        return members | {_WRITES} if self.writes.is_full() else members
