"""Formatting of replication progress: progress bars on a terminal, and plain lines otherwise."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

import click

from consensus.system import clock
from node.client.output import format_age, short_digest
from node.features.placement.replication.schemas import MemberImageStatus
from node.schemas.replication import MemberStatus
from node.telemetry.logs import timestamp
from node.units import format_duration, format_size
from replication.reports import ReplicatorReport, TransferReport

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.progress import Progress, TaskID


def member_label(member: MemberStatus | MemberImageStatus) -> str:
    """Format a member's name, followed by its region if that is known."""
    return f"{member.member} [{member.region}]" if member.region else member.member


def platforms_suffix(platforms: Sequence[str]) -> str:
    """Return the words that limit a state to some platforms, such as " for linux/amd64", or "" if there are none."""
    return f" for {' and '.join(platforms)}" if platforms else ""


def unmatched_platforms_line(region: str, platforms: Sequence[str]) -> str:
    """Return the hint for an index that has none of the platforms that a region's rules select."""
    return f"{region}: no rule requires this index, because it has no image for {' or '.join(platforms)}"


def uncached_platforms_line(platforms: Sequence[str]) -> str:
    """Return the warning for an index that lists platforms whose manifests the repository lacks."""
    return f"these platforms are not covered, because they are not cached in any region: {', '.join(platforms)}"


def member_row(status: MemberStatus) -> dict[str, object]:
    """Return a member's row in the replication status table."""
    row: dict[str, object] = {"member": status.member, "region": status.region or None, "state": status.state}
    report = status.replication
    if report is None:
        return row

    if report.backlog and report.backlog.policy:
        row["backlog"] = format_size(report.backlog.remaining_bytes or report.backlog.size_bytes)
    return row | {
        "active": len(report.transfers),
        "waiting": len(report.waiting),
        "failed": sum(report.totals.failed.values()),
        "received": format_size(report.totals.received_bytes),
        "lag p99": format_duration(report.lag.p99_seconds),
    }


def store_lines(status: MemberStatus) -> Iterator[str]:
    """Yield lines that describe current and past problems with a member's store."""
    scrub = status.scrub
    repair = status.replication.repair if status.replication else None
    if scrub and scrub.corrupt:
        last = scrub.corrupt[0]
        yield (
            f"{member_label(status)}: {scrub.corrupt_blobs} corrupt blobs quarantined so far, most recently "
            f"{format_age(last.at_ms)}: {last.digest}: {last.reason}"
        )
    if repair and repair.compared_ms:
        yield (
            f"{member_label(status)}: store checked against the log {format_age(repair.compared_ms)}: "
            f"{repair.missing} blobs missing, {repair.unknown} unknown to the log"
        )
    if repair and repair.missing > repair.lost:
        yield f"{member_label(status)}: {repair.missing - repair.lost} blobs missing from the store are being refetched"
    if repair and repair.lost:
        more = ", ..." if repair.lost > len(repair.lost_digests) else ""
        names = ", ".join(repair.lost_digests) + more
        yield f"{member_label(status)}: {repair.lost} blobs are lost: no other member is known to have them: {names}"


def policy_lines(status: MemberStatus) -> Iterator[str]:
    """Yield lines that describe a member's policy backlog and the rules that missed their deadlines."""
    backlog = status.replication.backlog if status.replication else None
    if backlog is None:
        return

    if backlog.blobs:
        remaining_bytes = backlog.size_bytes if backlog.remaining_bytes is None else backlog.remaining_bytes
        more = "" if backlog.complete or backlog.remaining_bytes is not None else " or more"
        eta = f", about {format_duration(backlog.eta_seconds)} at the recent rate" if backlog.eta_seconds else ""
        age = f"the oldest blob has been missing for {format_duration(backlog.age_seconds)}"
        yield f"{member_label(status)}: {format_size(remaining_bytes)}{more} left to fetch for the policy{eta}; {age}"

    for slo in backlog.slos:
        if slo.day.late:
            burn = "" if slo.hour.burn_rate is None else f", {slo.hour.burn_rate:g} times what its SLO allows"
            yield (
                f"{member_label(status)}: rule {slo.rule!r}: {slo.hour.late} of {slo.hour.images} images missed the "
                f"{format_duration(slo.deadline_seconds)} deadline in the last hour{burn}; {slo.day.late} of "
                f"{slo.day.images} in the last day"
            )


def transfer_row(member: str, transfer: TransferReport) -> dict[str, object]:
    """Return a transfer's row in the table of in-flight fetches."""
    errors = " ".join(f"{cause}:{count}" for cause, count in sorted(transfer.source_errors.items()))
    return {
        "member": member,
        "digest": short_digest(transfer.digest),
        "received": f"{format_size(transfer.received_bytes)} of {format_size(transfer.size_bytes)}",
        "rate": f"{format_size(transfer.bytes_per_second)}/s",
        "from": " ".join(source.member or source.store for source in transfer.sources) or None,
        "source errors": errors or None,
    }


def summary(status: MemberStatus) -> str:
    """Summarize a member's replication status in one line."""
    report = status.replication
    if report is None:
        return f"{member_label(status)}: {status.state}: {status.reason}"
    failed = sum(report.totals.failed.values())
    lag = f", lag p50 {format_duration(report.lag.p50_seconds)} p99 {format_duration(report.lag.p99_seconds)}"
    return (
        f"{member_label(status)}: {len(report.transfers)} in flight, {len(report.waiting)} waiting, "
        f"{report.totals.stored} stored, {failed} failed{lag if report.lag.count else ''}"
    )


def show_lines(statuses: Sequence[MemberStatus], previous: dict[str, str]) -> None:
    """Print each member summary that has changed, and a line for every transfer.

    `previous` holds the last summary printed for each member, and is updated in place.
    """
    now = timestamp(clock.wall_ms())
    for status in statuses:
        line = summary(status)
        if previous.get(status.member) != line:
            previous[status.member] = line
            click.echo(f"{now} {line}")
        for transfer in _transfers(status.replication):
            received = f"{format_size(transfer.received_bytes)} of {format_size(transfer.size_bytes)}"
            progress = f"{received} ({_fraction_received(transfer):.0%}), {format_size(transfer.bytes_per_second)}/s"
            click.echo(f"{now} {member_label(status)}: {transfer.digest}: {progress}")


def render_statuses(statuses: Sequence[MemberStatus]) -> RenderableType:
    """Render the terminal view: a summary line for each member and a progress bar for each transfer."""
    from rich.console import Group
    from rich.progress_bar import ProgressBar
    from rich.table import Table
    from rich.text import Text

    parts: list[RenderableType] = []
    for status in statuses:
        style = "bold" if status.replication else "bold red"
        parts.append(Text(summary(status), style=style))
        bars = Table.grid(padding=(0, 2))
        for transfer in _transfers(status.replication):
            total = max(1, transfer.size_bytes)
            done = transfer.received_bytes if transfer.size_bytes else 1
            bars.add_row(
                Text(f"  {short_digest(transfer.digest)}"),
                ProgressBar(total=total, completed=done, width=30),
                Text(f"{format_size(transfer.received_bytes)} of {format_size(transfer.size_bytes)}"),
                Text(f"{format_size(transfer.bytes_per_second)}/s"),
                Text(" ".join(source.member or source.store[:8] for source in transfer.sources)),
            )
        if bars.row_count:
            parts.append(bars)
    return Group(*parts)


class ImageProgressDisplay(Protocol):
    """A display of an image's replication progress at several members."""

    def update(self, members: Sequence[MemberImageStatus]) -> None:
        """Update the display with the latest status of each member."""


@contextmanager
def image_progress(size_bytes: int, names: Mapping[str, str]) -> Iterator[ImageProgressDisplay]:
    """Show an image's replication progress on standard error.

    `names` maps each member to its label. A terminal gets one progress bar per member, and any other output gets plain
    lines.
    """
    if not sys.stderr.isatty():
        yield _LineDisplay()
        return

    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn

    columns = (TextColumn("{task.description}", markup=False), BarColumn(), DownloadColumn(binary_units=True))
    with Progress(*columns, TextColumn("{task.fields[rate]}"), console=Console(stderr=True)) as progress:
        tasks = {member: progress.add_task(name, total=max(1, size_bytes), rate="") for member, name in names.items()}

        yield _BarDisplay(progress, tasks, max(1, size_bytes))


@dataclass(frozen=True, slots=True)
class _BarDisplay:
    """A progress display with one bar for each member in `tasks`."""

    progress: Progress
    tasks: Mapping[str, TaskID]
    total_bytes: int

    def update(self, members: Sequence[MemberImageStatus]) -> None:
        for member in members:
            task = self.tasks.get(member.member)
            if task is None:
                continue

            if member.state == "complete":
                self.progress.update(task, completed=self.total_bytes, rate="")
            else:
                rate = "unreachable" if member.state == "unreachable" else f"{format_size(member.bytes_per_second)}/s"
                settled_bytes = member.present_bytes + member.in_flight_bytes + member.skipped_bytes
                self.progress.update(task, completed=settled_bytes, rate=rate)


class _LineDisplay:
    """A progress display that prints a line whenever a member's status changes."""

    def __init__(self) -> None:
        self._previous: dict[str, str] = {}

    def update(self, members: Sequence[MemberImageStatus]) -> None:
        for member in members:
            blobs = member.present_blobs - member.extra_blobs
            noun = "blob" if blobs == 1 else "blobs"
            state = member.state + platforms_suffix(member.platforms)
            line = f"{member_label(member)}: {state}, {blobs} {noun} present"
            if self._previous.get(member.member) != line:
                self._previous[member.member] = line
                click.echo(line, err=True)


def _transfers(report: ReplicatorReport | None) -> Sequence[TransferReport]:
    return report.transfers if report else ()


def _fraction_received(transfer: TransferReport) -> float:
    return transfer.received_bytes / transfer.size_bytes if transfer.size_bytes else 1.0
