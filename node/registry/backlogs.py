"""The backlogs to which uploads add: that of writes, and one for each member that takes second copies."""

from __future__ import annotations

from consensus.model.names import RepositoryName
from consensus.system.backlog import Backlog
from replication.copies.uploads import UploadCopier

_WRITES = "(writes)"  # The name of a backlog. No member has this name.


class UploadBacklogs:
    """One gateway's backlogs, by name. `targets` is None on a standalone node."""

    def __init__(self, targets: UploadCopier | None) -> None:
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
