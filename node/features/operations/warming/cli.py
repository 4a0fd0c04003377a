"""The `meridian region warm` command."""

from __future__ import annotations

import time

import click

from consensus.system import clock
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient, ApiUnavailable, RequestFailed
from node.client.connection import pass_client
from node.client.options import Duration
from node.client.output import json_option, printable, show_json, warn
from node.features.operations.regions.api import RegionRequest
from node.features.operations.warming import api
from node.features.operations.warming.schemas import Warming, WarmingPreview, WarmingRequest

POLL_SECONDS = 0.5
REPORT_SECONDS = 2.0  # The shortest time between two lines of progress.
PREVIEW_TIMEOUT_SECONDS = 600.0  # The members read their audit files.
UNAVAILABLE_SECONDS = 600.0  # The command stops following a job if the server does not respond for this long.


@click.command("warm")
@click.argument("region")
@click.option("--like", metavar="REGION", help="Use the pulls of this region. By default, those of all regions count.")
@click.option("--since", type=Duration("1s", "3650d"), default="7d", show_default=True, help="The age of the pulls.")
@click.option("--dry-run", is_flag=True, help="Only show how much would be copied.")
@click.option("--undrain", is_flag=True, help="Undrain the region if the job succeeds.")
@click.option("--no-wait", is_flag=True, help="Start the job, and do not wait for its end.")
@click.option("--cancel", is_flag=True, help="Cancel the region's job. The region keeps what it has received.")
@pass_client
@json_option
def warm(  # noqa: PLR0913
    client: ApiClient,
    region: str,
    *,
    like: str | None,
    since: float,
    dry_run: bool,
    undrain: bool,
    no_wait: bool,
    cancel: bool,
    as_json: bool,
) -> None:
    """Copy the images that were pulled lately to a region, most used first.

    Only the platforms that were pulled are copied. Residency rules, bandwidth limits and the size of the region's cache
    apply. The job continues if you interrupt the command, and the same command follows it again.

    Exits with code 1 if a blob could not be copied, or if a member's pull statistics are unavailable. The region then
    stays drained.

    \b
    Example:
      meridian region warm sa --like us --undrain
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    if cancel:
        if like or dry_run or undrain:
            raise click.UsageError("--cancel cannot be combined with --like, --dry-run or --undrain")
        _show_job(client.call(api.cancel_warming, RegionRequest(region)), as_json)
        return

    request = WarmingRequest(region, like, since, undrain)
    if dry_run:
        client.timeout = PREVIEW_TIMEOUT_SECONDS
        preview = client.call(api.preview_warming, request)
        _show_preview(preview, as_json)
        click.get_current_context().exit(1 if preview.problems else 0)

    job = client.call(api.start_warming, request)
    if not no_wait:
        job = _follow(client, job)
    _show_job(job, as_json)
    click.get_current_context().exit(0 if job.state in ("running", "succeeded") else 1)


def _follow(client: ApiClient, job: Warming) -> Warming:
    """Poll until the job has ended, and print its progress on standard error."""
    click.echo(f"warming region {job.region}; the job continues if you interrupt this command", err=True)
    started_ms = job.started_ms
    shown = ""
    next_report_at = 0.0
    responded_at = clock.monotonic()
    while job.state == "running":
        time.sleep(POLL_SECONDS)
        try:
            job = client.call(api.get_warming, RegionRequest(job.region))
            responded_at = clock.monotonic()
            line = job.progress.describe() if job.progress and job.state == "running" else shown
        except (ApiUnavailable, RequestFailed) as error:
            if clock.monotonic() - responded_at > UNAVAILABLE_SECONDS:
                raise
            line = f"waiting for a response from {client.server}: {error.message}"

        if job.started_ms != started_ms:
            raise click.ClickException(f"the job has ended, and {job.started_by} has started another one")
        if line != shown and clock.monotonic() >= next_report_at:
            click.echo(line, err=True)
            shown = line
            next_report_at = clock.monotonic() + REPORT_SECONDS
    return job


def _show_preview(preview: WarmingPreview, as_json: bool) -> None:
    if as_json:
        show_json(preview)
    else:
        click.echo(preview.describe())
    _show_remarks(preview)


def _show_job(job: Warming, as_json: bool) -> None:
    _show_remarks(job)
    if as_json:
        show_json(job)
        return

    outcome = {"running": "has started", "cancelled": "was cancelled"}.get(job.state, f"has {job.state}")
    amounts = f": it has {job.progress.describe()}" if job.progress else ""
    click.echo(f"the warming of region {job.region} {outcome}{amounts}")
    if job.undrained:
        click.echo(f"region {job.region} is not drained, and takes clients whenever it is healthy")
    elif job.drain_version is not None and job.state in ("failed", "cancelled"):
        click.echo(f"the job has not undrained it; to do that anyway, run `meridian region undrain {job.region}`")


def _show_remarks(result: Warming | WarmingPreview) -> None:
    for warning in result.warnings:
        warn(printable(warning))
    for problem in result.problems:
        click.echo(f"error: {printable(problem)}", err=True)
