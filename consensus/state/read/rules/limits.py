"""The limits that apply to additions to a repository. The state machine and the gateways' early checks share them."""

from __future__ import annotations

import sqlite3
from typing import NamedTuple

from consensus.model.project_limits import ProjectLimits, QuotaLimits, creator_quota
from consensus.model.projects import PROJECT_KIND, project_of

_CREATOR = "SELECT creator_quota FROM quotas WHERE name = ?"


class LimitSource(NamedTuple):
    """The state from which limits derive. `account` adds the content, and is charged for a project that it starts."""

    connection: sqlite3.Connection
    projects: ProjectLimits
    account: str = ""

    def of(self, repository: str) -> dict[str, QuotaLimits]:
        """Return the limits of a repository's project and of that project's creator, by the name of their usage."""
        project = project_of(repository)
        row = self.connection.execute(_CREATOR, (project,)).fetchone()
        creator = row[0] if row else creator_of_new_project(self.connection, self.projects, project, self.account)

        limits = {project: self.projects.of(repository)}
        if creator:
            limits[creator] = self.projects.of_creator()
        return limits


def project_exists(connection: sqlite3.Connection, project: str) -> bool:
    """Return whether a project has a `Project` resource."""
    query = "SELECT 1 FROM resources WHERE kind = ? AND name = ?"
    return connection.execute(query, (PROJECT_KIND, project)).fetchone() is not None


def creator_of_new_project(
    connection: sqlite3.Connection, limits: ProjectLimits, project: str, account: str
) -> str | None:
    """Return the quota that is also charged if an account starts a project, or None if an administrator set it up."""
    is_set_up = limits.has_own_quota(project) or project_exists(connection, project)
    return None if is_set_up else creator_quota(account)
