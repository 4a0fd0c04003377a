"""The operations that report usage. docs/how-to/set-quotas.md defines the figures."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import date
from typing import Annotated, Literal

from msgspec import Meta
from msgspec.structs import replace

from consensus.model.globs import END
from consensus.model.projects import PROJECT_PATTERN, PROJECT_RULE, project_of, repositories_of
from consensus.state.commands.usage import DAY_MS, UsageKind
from consensus.system import clock
from node.access import Action, Caller, Forbidden
from node.errors import Conflict, InvalidRequest, NotFound
from node.features.lifecycle.usage import queries
from node.features.lifecycle.usage.history import HISTORY_DAYS, current_sources, first_kept_day
from node.features.lifecycle.usage.queries import Days, TotalAmount
from node.features.lifecycle.usage.reports import DailyUsage, ProjectUsage, UsageGap, UsageReader, date_of, day_of
from node.features.lifecycle.usage.sending import flush_all
from node.features.lifecycle.usage.transfers import TransferUsage, add_up, by_cause, read_transfers
from node.management.operation import operation
from node.management.projects import allows_in_project
from node.management.services import Services
from node.schemas.api import ApiRequest, Limit, NameCursor, Repository, page_of
from node.schemas.base import Schema

DEFAULT_DAYS = 30
MOST_PULLED = 10


# The first segment of a repository's name can be longer than the name of a `Project` resource.
AccountedProject = Annotated[str, Meta(max_length=255, pattern=f"^{PROJECT_PATTERN}{END}"), PROJECT_RULE]
FirstDay = Annotated[
    date | None, Meta(description=f"The first day in UTC. By default, the period has {DEFAULT_DAYS} days.")
]
LastDay = Annotated[date | None, Meta(description="The last day in UTC, which is included. It defaults to today.")]


class PeriodQuery(ApiRequest, frozen=True, kw_only=True):
    """The option that all requests for usage have."""

    flush: Annotated[
        bool, Meta(description="Whether to wait about a second for the counts of the last five minutes.")
    ] = True


class UsageQuery(PeriodQuery, frozen=True):
    """A request for a page of projects with their usage."""

    first_day: FirstDay = None
    last_day: LastDay = None
    after: NameCursor = ""
    limit: Limit = 100


class ProjectUsageQuery(PeriodQuery, frozen=True):
    """A request for the usage of one project."""

    project: AccountedProject
    first_day: FirstDay = None
    last_day: LastDay = None


class ProjectPullsQuery(ProjectUsageQuery, frozen=True):
    """A request for a page of the pulls of a project, or of only one of its repositories."""

    by: Literal["repository", "image"] = "repository"
    repository: Repository = ""
    after: Annotated[str, Meta(max_length=400, description="The `next` value of the previous page.")] = ""
    limit: Limit = 100


class ProjectTransfersQuery(ProjectUsageQuery, frozen=True):
    """A request for the transfers of a project, or of only one of its repositories."""

    repository: Repository = ""
    limit: Limit = 100


class UsagePeriod(Schema, frozen=True):
    """The days that a report covers, in UTC and inclusive. The figures are complete only if there are no `gaps`.

    In a list, only the first page names the members that have not sent their counts.
    """

    first_day: date
    last_day: date
    gaps: tuple[UsageGap, ...]


class PullCount(Schema, frozen=True):
    """The pulls of a repository or, with a `digest`, those of one of its manifests.

    An empty `repository` stands for all that were beyond the project's daily limit on names.
    """

    repository: str
    digest: str
    pulls: int


class UsagePage(Schema, frozen=True):
    """One page of projects. Pass `next` as the parameter `after` to get the next page."""

    period: UsagePeriod
    items: tuple[ProjectUsage, ...]
    next: str | None


class PullsPage(Schema, frozen=True):
    """One page of pull counts. Pass `next` as the parameter `after` to get the next page."""

    period: UsagePeriod
    items: tuple[PullCount, ...]
    next: str | None


class ProjectUsageReport(Schema, frozen=True):
    """The usage of one project in total and by day, with its most pulled repositories and images."""

    period: UsagePeriod
    total: ProjectUsage
    days: tuple[DailyUsage, ...]
    top_repositories: tuple[PullCount, ...]
    top_images: tuple[PullCount, ...]


class TransfersReport(Schema, frozen=True):
    """The blob data that was sent between regions. Both lists begin with the most bytes that were never pulled.

    Attributes:
        moved_bytes: The sum of either list. For a project, it is also the sum of its figures by link.
        causes: The sums of all repositories.
        repositories: The first `limit` rows. The rest are added up in rows without a repository.
    """

    period: UsagePeriod
    moved_bytes: int
    never_pulled_bytes: int
    saved_bytes: int
    causes: tuple[TransferUsage, ...]
    repositories: tuple[TransferUsage, ...]


@operation("GET", "/usage", Action.INSPECT, InvalidRequest, Conflict, delegated=Action.PULL)
async def list_usage(services: Services, query: UsageQuery) -> UsagePage:
    """List the projects that have any usage in a period, sorted by name.

    A caller without the permission inspect sees the projects in which a role lets it pull every repository. That a
    project is public is not enough.
    """
    report = await _prepare(services, query, is_first_page=not query.after)
    names = await services.read_local(lambda txn: queries.projects_with_usage(txn, report.days))

    visible: list[str] = []
    for name in names:
        if name > query.after and len(visible) <= query.limit and _may_see(services.caller, repositories_of(name)):
            visible.append(name)
        await asyncio.sleep(0)
    page = page_of(visible, query.limit, str)

    items = await report.read(lambda reader: tuple(map(reader.project, page.items)))
    return UsagePage(period=report.period, items=items, next=page.next)


@operation("GET", "/usage/{project}", Action.INSPECT, InvalidRequest, NotFound, Conflict, delegated=Action.PULL)
async def get_project_usage(services: Services, query: ProjectUsageQuery) -> ProjectUsageReport:
    """Show the usage of a project in a period. It needs a `Project` resource, a repository, or usage in that period.

    A caller without the permission inspect needs a role that lets it pull every repository of the project.
    """
    project = query.project
    _authorize(services.caller, repositories_of(project))
    report = await _prepare(services, query)
    await _require_project(services, report.days, project)

    async def most_pulled(kind: UsageKind) -> tuple[PullCount, ...]:
        rows = await services.read_local(lambda txn: queries.most_pulled(txn, report.days, kind, project, MOST_PULLED))
        return _visible_pulls(services.caller, project, rows)

    total, days = await report.read(lambda reader: (reader.project(project), reader.daily(project)))
    return ProjectUsageReport(
        period=report.period,
        total=total,
        days=days,
        top_repositories=await most_pulled(UsageKind.REPOSITORY_PULLS),
        top_images=await most_pulled(UsageKind.IMAGE_PULLS),
    )


@operation("GET", "/usage/{project}/pulls", Action.INSPECT, InvalidRequest, NotFound, Conflict, delegated=Action.PULL)
async def list_project_pulls(services: Services, query: ProjectPullsQuery) -> PullsPage:
    """List the pulls of a project's repositories or images in a period, sorted by repository and digest.

    A caller without the permission inspect needs a role that lets it pull `repository` or, without that parameter,
    every repository of the project.
    """
    report = await _prepare_for_repository(services, query, is_first_page=not query.after)

    kind = UsageKind.IMAGE_PULLS if query.by == "image" else UsageKind.REPOSITORY_PULLS
    after_repository, _, after_digest = query.after.partition("@")
    after = (after_repository, after_digest) if query.after else None
    rows = await services.read_local(
        lambda txn: queries.pulls_after(
            txn, report.days, kind, query.project, repository=query.repository, after=after, limit=query.limit + 1
        )
    )
    page = page_of(rows, query.limit, lambda row: f"{row.subject}@{row.detail}")
    items = _visible_pulls(services.caller, query.project, page.items)
    return PullsPage(period=report.period, items=items, next=page.next)


@operation(
    "GET", "/usage/{project}/transfers", Action.INSPECT, InvalidRequest, NotFound, Conflict, delegated=Action.PULL
)
async def get_project_transfers(services: Services, query: ProjectTransfersQuery) -> TransfersReport:
    """Show the bytes that were sent between regions for a project in a period, by cause and by repository.

    The permissions are those of the list of pulls. The names of rules need the permission inspect, or the role of a
    maintainer of the project.
    """
    report = await _prepare_for_repository(services, query)
    rows = await services.read_local(lambda txn: read_transfers(txn, report.days, query.project, query.repository))
    rows = add_up(_visible_transfers(services.caller, query.project, rows))
    named = [row for row in rows if row.repository][: query.limit]
    others = by_cause(set(rows).difference(named))
    return TransfersReport(
        period=report.period,
        moved_bytes=sum(row.moved_bytes for row in rows),
        never_pulled_bytes=sum(row.never_pulled_bytes or 0 for row in rows),
        saved_bytes=sum(row.saved_bytes for row in rows),
        causes=tuple(by_cause(rows)),
        repositories=(*named, *others),
    )


async def _prepare_for_repository(
    services: Services, query: ProjectPullsQuery | ProjectTransfersQuery, *, is_first_page: bool = True
) -> _Report:
    """Authorize and prepare a report on the query's repository or, without one, on its whole project."""
    if query.repository and project_of(query.repository) != query.project:
        raise InvalidRequest(f"the repository is not in the project {query.project}")
    _authorize(services.caller, query.repository or repositories_of(query.project))
    report = await _prepare(services, query, is_first_page=is_first_page)
    if query.repository:
        await _require_repository(services, report.days, query.repository)
    else:
        await _require_project(services, report.days, query.project)
    return report


def _visible_transfers(caller: Caller, project: str, rows: Sequence[TransferUsage]) -> Sequence[TransferUsage]:
    """Remove the names of the rules that the caller may not read, and of a repository that `_visible_pulls` omits."""
    if not allows_in_project(caller, Action.INSPECT, project):
        rows = [replace(row, rule="") for row in rows]
    if not _may_see(caller, project):
        rows = [replace(row, repository="") if row.repository == project else row for row in rows]
    return rows


def _may_see(caller: Caller, repositories: str) -> bool:
    return caller.allows(Action.INSPECT) or caller.allows_as_member(Action.PULL, repositories)


def _authorize(caller: Caller, repositories: str) -> None:
    if not _may_see(caller, repositories):
        raise Forbidden(
            f"access denied: to see this usage, {caller.name} needs a role that allows pull on {repositories}, "
            "or the permission inspect"
        )


async def _require_project(services: Services, days: Days, project: str) -> None:
    """Raise NotFound for an unknown project. Authorize the caller first, because this reveals which names exist."""
    if not await services.read(lambda txn: queries.is_known_project(txn, days, project)):
        raise NotFound(
            f"there is no project named {project}, and no repository starts with {project}/. "
            "Check the name in the usage report of all projects."
        )


async def _require_repository(services: Services, days: Days, repository: str) -> None:
    """Raise NotFound for an unknown repository. Authorize the caller first, because this reveals which names exist."""
    if not await services.read(lambda txn: queries.is_known_repository(txn, days, repository)):
        raise NotFound(f"the repository {repository} does not exist")


def _visible_pulls(caller: Caller, project: str, rows: Sequence[TotalAmount]) -> tuple[PullCount, ...]:
    """Leave out the repository that has the project's own name, unless a role covers it. `PROJECT/**` does not."""
    return tuple(PullCount(*row) for row in rows if row.subject != project or _may_see(caller, project))


@dataclass(frozen=True, slots=True)
class _Report:
    """A period whose counts have been collected. `days` is the part of it that is within the history."""

    services: Services
    period: UsagePeriod
    days: Days
    members: frozenset[str]

    async def read[T](self, compute: Callable[[UsageReader], T]) -> T:
        return await self.services.read_local(lambda txn: compute(UsageReader(txn, self.days, self.members)))


async def _prepare(services: Services, query: UsageQuery | ProjectUsageQuery, *, is_first_page: bool = True) -> _Report:
    """Have the members send their counts if the period needs them, and find out what is still missing.

    Raises:
        InvalidRequest: the period is empty, or is completely outside the history.
    """
    today = clock.cluster_ms() // DAY_MS
    oldest = first_kept_day(today)
    last = today if query.last_day is None else min(day_of(query.last_day), today)
    first = last - DEFAULT_DAYS + 1 if query.first_day is None else day_of(query.first_day)
    if last < oldest:
        raise InvalidRequest(f"usage is kept for {HISTORY_DAYS} days. Choose a period from {date_of(oldest)} on.")
    if first > last:
        raise InvalidRequest(f"the first day {date_of(first)} is after the last day {date_of(last)}")
    days = Days(max(first, oldest), last)

    members = frozenset((services.this_member.member, *services.cluster.others))
    sources = current_sources(await services.read(queries.usage_sources), members)
    is_complete = len(sources) == len(members) and all(source.until_ms // DAY_MS > last for source in sources.values())
    needs_flush = is_first_page and (last == today or not is_complete)
    current_members = set(members)
    if needs_flush:
        current_members = await flush_all(services) if query.flush else set()

    await services.read(queries.usage_sources)  # Afterwards, this member's state has the batches of the others.
    gaps = await services.read_local(lambda txn: UsageReader(txn, days, members).gaps(current_members, today))
    if first < oldest:
        gaps = (UsageGap(date_of(first), date_of(oldest - 1), "", f"usage is kept for {HISTORY_DAYS} days"), *gaps)
    return _Report(services, UsagePeriod(date_of(first), date_of(last), gaps), days, members)
