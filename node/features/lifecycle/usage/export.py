"""Usage reports as CSV (RFC 4180), with one figure in each row. The CLI and the console produce the same file."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable, Iterator

from consensus.model.projects import project_of
from node.features.lifecycle.usage.api import PullCount, UsagePeriod
from node.features.lifecycle.usage.reports import ProjectUsage

COLUMNS = (
    *("first_day", "last_day", "project", "metric", "region", "destination_region"),
    *("repository", "digest", "value", "note"),
)
OTHER_NAMES = "(other)"  # The repositories or images beyond a project's daily limit on names.

_FORMULA_STARTS = ("=", "+", "-", "@")

_Row = dict[str, object]


def usage_csv(
    period: UsagePeriod,
    projects: Iterable[ProjectUsage],
    repositories: Iterable[PullCount] = (),
    images: Iterable[PullCount] = (),
) -> str:
    """Return the CSV of the totals of some projects, and of the pulls of one project's repositories and images."""
    figures = [{"project": usage.project, **row} for usage in projects for row in _total_rows(usage)]
    only_project = figures[0]["project"] if figures else ""
    for metric, counts in (("repository_pulls", repositories), ("image_pulls", images)):
        figures += [
            {"project": project_of(count.repository) or only_project, **_pull_row(metric, count)} for count in counts
        ]

    rows: list[_Row] = [{"first_day": period.first_day, "last_day": period.last_day, **row} for row in figures]
    rows += [
        {"first_day": gap.first_day, "last_day": gap.last_day, "metric": "incomplete", "note": gap.reason}
        for gap in period.gaps
    ]

    text = io.StringIO()
    writer = csv.DictWriter(text, COLUMNS)
    writer.writeheader()
    for row in rows:
        writer.writerow({column: safe_cell(value) for column, value in row.items()})
    return text.getvalue()


def safe_cell(value: object) -> object:
    """Prefix a text with an apostrophe if a spreadsheet could run it as a formula (OWASP, "CSV Injection")."""
    if isinstance(value, str) and (value.startswith(_FORMULA_STARTS) or value[:1].isspace()):
        return f"'{value}"
    return value


def _total_rows(usage: ProjectUsage) -> Iterator[_Row]:
    for stored in usage.stored:
        yield {"metric": "stored_bytes", "region": stored.region, "value": stored.size_bytes}
        yield {"metric": "average_stored_bytes", "region": stored.region, "value": stored.average_bytes}
    for link in usage.moved:
        regions = {"region": link.source, "destination_region": link.destination}
        yield {"metric": "moved_bytes", **regions, "value": link.size_bytes}
    yield {"metric": "pulls", "value": usage.pulls}


def _pull_row(metric: str, count: PullCount) -> _Row:
    return {
        "metric": metric,
        "repository": count.repository or OTHER_NAMES,
        "digest": count.digest,
        "value": count.pulls,
    }
