"""The authorization of operations that the maintainers of a project may use within that project."""

from __future__ import annotations

from consensus.model.projects import repositories_of
from node.access import Action, Caller, Forbidden


def allows_in_project(caller: Caller, action: Action, project: str) -> bool:
    """Return whether the caller has a cluster-wide action, or maintains the project, which may be NO_PROJECT."""
    return caller.allows(action) or (bool(project) and caller.allows(Action.GRANT, repositories_of(project)))


def authorize_in_project(caller: Caller, action: Action, project: str) -> None:
    """Raise Forbidden unless `allows_in_project` is true. The error does not reveal whether the project exists."""
    if allows_in_project(caller, action, project):
        return
    if project:
        raise caller.denial(Action.GRANT, repositories_of(project))
    raise Forbidden(f"access denied: {caller.name} lacks the permission {action}; name your project with --project")
