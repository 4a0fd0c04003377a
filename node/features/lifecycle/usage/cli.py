"""The `meridian project usage` command."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date
from typing import Any, Literal

import click
from msgspec.structs import replace

from consensus.model.projects import project_of
from node.client.api import ApiClient
from node.client.connection import pass_client
from node.client.options import parse_time
from node.client.output import json_option, short_digest, show_json, show_table, warn
from node.features.lifecycle.usage import api
from node.features.lifecycle.usage.api import PullCount, UsagePeriod
from node.features.lifecycle.usage.export import OTHER_NAMES, usage_csv
from node.features.lifecycle.usage.periods import parse_month
from node.features.lifecycle.usage.reports import ProjectUsage
from node.features.lifecycle.usage.transfers import TransferUsage
from node.schemas.api import MAX_PAGE_SIZE
from node.units import format_size

Format = Literal["table", "csv", "json"]


def _parse_day(ctx: click.Context, param: click.Parameter, value: str | None) -> date | None:
    with suppress(ValueError):
        return date.fromisoformat(value or "")
    time = parse_time(ctx, param, value)
    return time.astimezone(UTC).date() if time else None


@click.command("usage")
@click.argument("name", required=False)
@click.option("--month", metavar="MONTH", help="Report a calendar month, such as 2026-01, `this` or `last`.")
@click.option(
    "--since", metavar="DAY", callback=_parse_day, help="The first day, such as 2026-01-15, or 7d for a week ago."
)
@click.option(
    "--until", metavar="DAY", callback=_parse_day, help="The last day, which is included. It defaults to today."
)
@click.option("--transfers", is_flag=True, help="Show the bytes between regions by cause and by repository.")
@click.option("--csv", "as_csv", is_flag=True, help="Print the result as CSV, with one figure in each row.")
@pass_client
@json_option
def usage(
    client: ApiClient,
    name: str | None,
    *,
    month: str | None,
    since: date | None,
    until: date | None,
    transfers: bool,
    as_csv: bool,
    as_json: bool,
) -> None:
    """Show the storage, transfers and pulls of projects in a period.

    Without NAME, it lists all projects that you may see. With NAME, it adds the pulls of each repository and image.
    NAME can also be PROJECT/REPOSITORY, for the pulls of one repository. Days are in UTC, and the default period is the
    last 30 days. A warning names any member or day that the figures lack.

    \b
    Examples:
      meridian project usage
      meridian project usage payments --since 7d
      meridian project usage payments --transfers
      meridian project usage --month last --csv
    """
    if as_csv and as_json:
        raise click.UsageError("give either --csv or --json")
    if transfers and not name:
        raise click.UsageError("--transfers needs the name of a project")
    if transfers and as_csv:
        raise click.UsageError("--transfers has no CSV. Use --json")
    if month and (since or until):
        raise click.UsageError("give either --month, or --since and --until")
    if month:
        try:
            since, until = parse_month(month)
        except ValueError as error:
            raise click.BadParameter(str(error), param_hint="'--month'") from error

    output: Format = "csv" if as_csv else "table"
    if as_json:
        output = "json"
    repository = name if name and "/" in name else ""
    if not name:
        period = _show_projects(client, api.UsageQuery(since, until, limit=MAX_PAGE_SIZE), output)
    elif transfers:
        request = api.ProjectTransfersQuery(project_of(name), since, until, repository=repository, limit=MAX_PAGE_SIZE)
        period = _show_transfers(client, request, output)
    else:
        query = api.ProjectPullsQuery(project_of(name), since, until, repository=repository, limit=MAX_PAGE_SIZE)
        period = _show_project(client, query, output)

    for gap in period.gaps:
        warn(f"the figures from {gap.first_day} to {gap.last_day} are incomplete: {gap.reason}")


def _all_pages(client: ApiClient, operation: Any, query: Any) -> tuple[UsagePeriod, list[Any]]:
    """Return the period and the items of all pages."""
    page = client.call(operation, query)
    period = page.period
    items = [*page.items]
    while page.next:
        page = client.call(
            operation, replace(query, first_day=period.first_day, last_day=period.last_day, after=page.next)
        )
        items += page.items
    return period, items


def _show_projects(client: ApiClient, query: api.UsageQuery, output: Format) -> UsagePeriod:
    period, projects = _all_pages(client, api.list_usage, query)
    if output == "json":
        show_json({"period": period, "items": projects})
    elif output == "csv":
        click.echo(usage_csv(period, projects), nl=False)
    else:
        click.echo(f"Usage from {period.first_day} to {period.last_day} (UTC)")
        _show_totals(projects)
    return period


def _show_project(client: ApiClient, query: api.ProjectPullsQuery, output: Format) -> UsagePeriod:
    report = None
    if not query.repository:
        report = client.call(
            api.get_project_usage, api.ProjectUsageQuery(query.project, query.first_day, query.last_day)
        )
    period, repositories = _all_pages(client, api.list_project_pulls, query)
    _, images = _all_pages(client, api.list_project_pulls, replace(query, by="image"))
    if report:
        period = replace(period, gaps=tuple(dict.fromkeys(report.period.gaps + period.gaps)))

    totals = [report.total] if report else []
    if output == "json":
        figures = {"total": report.total, "days": report.days} if report else {}
        show_json({"period": period, **figures, "repositories": repositories, "images": images})
    elif output == "csv":
        click.echo(usage_csv(period, totals, repositories, images), nl=False)
    else:
        click.echo(f"Usage of {query.repository or query.project} from {period.first_day} to {period.last_day} (UTC)")
        if report:
            _show_bytes(report.total)
        _show_pulls(["repository", "pulls"], repositories)
        if images:
            _show_pulls(["repository", "image", "pulls"], images)
    return period


def _show_transfers(client: ApiClient, query: api.ProjectTransfersQuery, output: Format) -> UsagePeriod:
    report = client.call(api.get_project_transfers, query)
    period = report.period
    if output == "json":
        show_json(report)
        return period

    click.echo(f"Transfers of {query.repository or query.project} from {period.first_day} to {period.last_day} (UTC)")
    columns = ["cause", "to", "moved", "never pulled", "saved"]
    causes = list(map(_transfer_row, report.causes))
    _show_section(columns, causes, "No transfers between regions have been recorded for this period.")
    if causes:
        _show_section(["repository", *columns], list(map(_transfer_row, report.repositories)), "")
        click.echo(
            f"\nMoved {format_size(report.moved_bytes)}, of which {format_size(report.never_pulled_bytes)} was sent "
            f"for pulls that have not come. Sending only changed chunks saved {format_size(report.saved_bytes)}."
        )
    return period


def _transfer_row(row: TransferUsage) -> dict[str, object]:
    return {
        "repository": row.repository or OTHER_NAMES,
        "cause": row.label,
        "to": row.destination,
        "moved": format_size(row.moved_bytes),
        "never pulled": None if row.never_pulled_bytes is None else format_size(row.never_pulled_bytes),
        "saved": format_size(row.saved_bytes),
    }


def _show_totals(projects: Sequence[ProjectUsage]) -> None:
    regions = sorted({stored.region for project in projects for stored in project.stored})
    rows = [
        {
            "project": project.project,
            **{f"stored in {stored.region}": format_size(stored.size_bytes) for stored in project.stored},
            "moved": format_size(sum(link.size_bytes for link in project.moved)),
            "pulls": project.pulls,
        }
        for project in projects
    ]
    columns = ["project", *(f"stored in {region}" for region in regions), "moved", "pulls"]
    _show_section(columns, rows, "No usage has been recorded for this period.")


def _show_bytes(total: ProjectUsage) -> None:
    regions = [
        {
            "region": stored.region,
            "stored": format_size(stored.size_bytes),
            "average": format_size(stored.average_bytes),
        }
        for stored in total.stored
    ]
    _show_section(["region", "stored", "average"], regions, "No storage has been recorded for this period.")

    links = [
        {"from": link.source, "to": link.destination, "moved": format_size(link.size_bytes)} for link in total.moved
    ]
    _show_section(["from", "to", "moved"], links, "No transfers between regions have been recorded for this period.")


def _show_pulls(columns: Sequence[str], counts: Sequence[PullCount]) -> None:
    rows = [
        {"repository": count.repository or OTHER_NAMES, "image": short_digest(count.digest), "pulls": count.pulls}
        for count in sorted(counts, key=lambda count: -count.pulls)
    ]
    _show_section(columns, rows, "No pulls have been recorded for this period.")


def _show_section(columns: Sequence[str], rows: Sequence[Mapping[str, object]], if_empty: str) -> None:
    click.echo()
    if rows:
        show_table(columns, rows)
    else:
        click.echo(if_empty)
