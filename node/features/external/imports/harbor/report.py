"""The report of a step. It starts with what needs a decision, and ends with a comparison of both registries."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import click
import msgspec

from node.client.output import printable, show_table
from node.features.external.imports.harbor.comparison import ProjectComparison, State
from node.features.external.imports.harbor.draft import Remark
from node.units import format_count, format_size

MAX_FAILURES = 50


class ResourceChange(msgspec.Struct, frozen=True):
    """A change to a resource. `action` is "create", "update" or "delete", and `summary` has no secrets."""

    action: str
    resource: str
    summary: str


class CopiedImages(msgspec.Struct, frozen=True):
    """The work of the step `images`. `tags` has the number of tags for each action."""

    tags: dict[str, int]
    blobs: int
    bytes: int


class HarborReport(msgspec.Struct, kw_only=True):
    """The plan of some steps, and after a step has run, its result.

    Attributes:
        failures: The projects and images that could not be imported.
        decisions: What the administrator has to act on.
        notes: The other differences from Harbor.
        consequences: What the new rules would do to the images in Meridian.
    """

    steps: list[str]
    dry_run: bool
    failures: list[Remark] = []
    decisions: list[Remark] = []
    notes: list[Remark] = []
    changes: list[ResourceChange] = []
    consequences: list[Remark] = []
    copied: CopiedImages | None = None
    comparison: list[ProjectComparison] = []

    def count(self, state: State) -> int:
        """Return the number of names that have a state other than SAME."""
        return sum(len(getattr(project, state)) for project in self.comparison)


def show_plan(report: HarborReport) -> None:
    """Print what the steps would do."""
    _show_decisions(report)
    _show_list("Notes:", report.notes)

    lines = [printable(f"{change.action} {change.resource}  {change.summary}").strip() for change in report.changes]
    lines += map(str, report.consequences)
    if "images" in report.steps:
        missing = format_count(report.count(State.MISSING), "missing tag or image", "missing tags and images")
        lines.append(f"copy {missing}, and move {format_count(report.count(State.OUTDATED), 'outdated tag')}")
    if {"images", "rules"} & set(report.steps):
        lines.append("record Harbor's pull times")
    _show_list("Plan:", lines or ["nothing to change"])


def show_dry_run(report: HarborReport) -> None:
    """Print the plan and the comparison."""
    show_plan(report)
    click.echo("Nothing was changed, because this is a dry run.\n")
    _show_comparison(report.comparison)


def show_result(report: HarborReport) -> None:
    """Print what a step has done."""
    _show_decisions(report)
    if report.copied:
        tags = ", ".join(f"{count} {action}" for action, count in report.copied.tags.items())
        blobs = f"{report.copied.blobs} copied ({format_size(report.copied.bytes)})"
        _show_list("Result:", [f"tags: {tags}", f"blobs: {blobs}"])
    elif not report.failures:
        actions = Counter(change.action for change in report.changes)
        counts = ", ".join(f"{actions[action]} {action}d" for action in ("create", "update", "delete"))
        _show_list("Result:", [f"resources: {counts}"])
    _show_comparison(report.comparison)


def _show_decisions(report: HarborReport) -> None:
    failures = [f"FAILED {failure}" for failure in report.failures[:MAX_FAILURES]]
    if len(report.failures) > MAX_FAILURES:
        failures.append(f"and {len(report.failures) - MAX_FAILURES} more failures, which --json lists")
    _show_list("Needs a decision:", [*failures, *report.decisions] or ["nothing"])


def _show_list(heading: str, lines: Sequence[object]) -> None:
    if lines:
        click.secho(heading, bold=True)
        click.echo("".join(f"  {line}\n" for line in lines))


def _show_comparison(comparison: Sequence[ProjectComparison]) -> None:
    rows = []
    for project in comparison:
        counts = {state.replace("_", " "): len(getattr(project, state)) for state in State if state is not State.SAME}
        rows.append({"project": project.project, "same": project.same, **counts})
    if rows:
        click.secho("Tags, untagged images and signatures in Harbor and in Meridian (--json names them):", bold=True)
        show_table(list(rows[0]), rows)
