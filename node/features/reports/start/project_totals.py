"""The size, the last push and the blocked images of one project."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from consensus.model.projects import repositories_of
from consensus.state.read.rules import quotas
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.features.content.catalog.queries import FoundRepository, get_repository
from node.features.content.catalog.search import RepositorySearch, matching_repositories
from node.features.identity.projects.api import ProjectQuery
from node.features.reports.queries import last_push_ms
from node.features.reports.security_totals import image_verdicts
from node.features.security.admission.kinds import admission_policies
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.schemas.api import Time
from node.schemas.base import Schema
from node.telemetry.logs import timestamp

MAX_SECONDS = 0.25


class ProjectTotals(Schema, frozen=True):
    """Totals over the repositories of a project that the caller may pull.

    Attributes:
        size_bytes: The size that a quota counts, or null unless the caller may pull the whole project.
        last_push: The time at which the newest manifest was pushed.
        blocked: The number of images whose pull is refused. It is a lower bound unless `is_complete`.
    """

    size_bytes: int | None
    last_push: Time | None
    blocked: int
    is_complete: bool


@operation("GET", "/projects/{project}/totals", Action.PULL, delegated=Action.PULL)
async def get_project_totals(services: Services, query: ProjectQuery) -> ProjectTotals:
    """Get the size, the last push and the number of blocked images of a project. It checks recent images first."""
    return await read_in_background(services, partial(_add_up, services, query.project))


def _add_up(services: Services, project: str, txn: ReadTxn) -> ProjectTotals:
    search = RepositorySearch(project=project, sort="updated", descending=True)
    repositories = matching_repositories(txn, services.caller, search)
    sees_all = services.caller.allows(Action.PULL, repositories_of(project))
    size_bytes = txn.inspect(partial(quotas.usage, name=project)).size_bytes if sees_all else None
    last_push = timestamp(_newest_push_ms(txn, repositories)) if repositories else None

    policies = admission_policies(txn)
    with_policy = [repository for repository in repositories if policies.of(repository.name)]
    deadline = clock.monotonic() + MAX_SECONDS
    blocked = 0
    for _, _, verdict in image_verdicts(services, txn, with_policy):
        blocked += not verdict.is_admitted
        if clock.monotonic() > deadline:
            return ProjectTotals(size_bytes, last_push, blocked, is_complete=False)
    return ProjectTotals(size_bytes, last_push, blocked, is_complete=True)


def _newest_push_ms(txn: ReadTxn, newest_first: Sequence[FoundRepository]) -> int:
    """Return the time of the last push. A deletion also updates a repository, so the first one may not have it."""
    newest_ms = 0
    for repository in newest_first:
        if get_repository(txn, repository.id).updated_ms <= newest_ms:
            break
        newest_ms = max(newest_ms, last_push_ms(txn, repository.id))
    return newest_ms
