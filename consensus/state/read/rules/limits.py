"""The limits that apply to additions to a repository. The state machine and the gateways' early checks share them."""

from __future__ import annotations

from typing import NamedTuple

from consensus.model.project_limits import ProjectLimits, QuotaLimits, creator_quota
from consensus.model.projects import PROJECT_KIND, project_of
from consensus.state.read.rules import quotas
from consensus.system import sqlite


class QuotaState(NamedTuple):
    """The limits of a project or of its creator, with the name under which the usage is counted, and that usage."""

    name: str
    limits: QuotaLimits
    usage: quotas.Usage


def limits_on(
    connection: sqlite.Connection, projects: ProjectLimits, repository: str, account: str
) -> list[QuotaState]:
    """Return the limits of a repository's project and of that project's creator.

    `account` adds the content, and is charged for a project that it starts.
    """
    project = project_of(repository)
    usages = quotas.usage_with_creator(connection, project)
    if not usages:
        usages[project] = quotas.Usage()
        if creator := creator_of_new_project(connection, projects, project, account):
            usages[creator] = quotas.usage(connection, creator)

    return [
        QuotaState(name, projects.of(repository) if name == project else projects.of_creator(), usage)
        for name, usage in usages.items()
    ]


def project_exists(connection: sqlite.Connection, project: str) -> bool:
    """Return whether a project has a `Project` resource."""
    query = "SELECT 1 FROM resources WHERE kind = ? AND name = ?"
    return connection.execute(query, (PROJECT_KIND, project)).fetchone() is not None


def creator_of_new_project(
    connection: sqlite.Connection, limits: ProjectLimits, project: str, account: str
) -> str | None:
    """Return the quota that is also charged if an account starts a project, or None if an administrator set it up."""
    is_set_up = limits.has_own_quota(project) or project_exists(connection, project)
    return None if is_set_up else creator_quota(account)
