"""The limits that apply to additions to a repository. The state machine and the gateways' early checks share them."""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from typing import NamedTuple

from consensus.model.project_limits import (
    ProjectLimits,
    QuotaLimits,
    creator_quota,
    limits_of_quota,
)
from consensus.model.projects import PROJECT_KIND, project_of, repositories_of
from consensus.model.rules import Quota

_CREATOR = "SELECT creator_quota FROM quotas WHERE name = ?"


class LimitSource(NamedTuple):
    """The state from which limits derive. `account` adds the content, and is charged for a project that it starts."""

    connection: sqlite3.Connection
    projects: ProjectLimits
    account: str = ""

    def of(self, repository: str, quotas: Mapping[str, Quota]) -> dict[str, QuotaLimits]:
        """Return a repository's limits, by the name under which the usage is counted. `quotas` are its own."""
        limits = {name: limits_of_quota(quota) for name, quota in quotas.items()}

        project = project_of(repository)
        name = repositories_of(project)
        row = self.connection.execute(_CREATOR, (name,)).fetchone()
        creator = row[0] if row else creator_of_new_project(self.connection, self.projects, project, self.account)

        limits[name] = self.projects.of(repository)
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
