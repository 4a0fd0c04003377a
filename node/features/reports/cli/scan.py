"""The `meridian image scan` command."""

import contextlib
import json
import time
from collections.abc import Iterable
from typing import TextIO

import click
import msgspec

from consensus.system import clock
from node.client.api import NOT_READY, ApiClient, ApiError, ApiUnavailable, RequestFailed
from node.client.connection import pass_client
from node.client.options import Duration
from node.client.output import json_option, printable, row_of, show_json, show_table, spinner, warn
from node.client.references import parse_image
from node.features.reports.verdicts import ImageVerdict, list_verdicts
from node.features.security.inspection.model import SEVERITIES, Severity
from node.features.security.scanning import api
from node.features.security.scanning.findings import ScanFinding
from node.features.security.scanning.report import ScanReport
from node.features.security.scanning.sarif import to_sarif
from node.features.security.scanning.upgrades import group_by_upgrade
from node.schemas.api import DigestsQuery
from node.units import format_count

POLL_SECONDS = 0.25
_LEVELS = click.Choice(SEVERITIES)


@click.command("scan")
@click.argument("image", metavar="REF")
@click.option("--wait", is_flag=True, help="Wait until the scan has finished.")
@click.option("--rescan", is_flag=True, help="Scan the image again, even if it has a result.")
@click.option("--timeout", type=Duration(), default="15m", help="The limit on --wait (15m).")
@click.option("--severity", type=_LEVELS, default="unknown", help="The lowest severity to list in the tables.")
@click.option("--fail-on", type=_LEVELS, help="Exit with code 1 if a finding has this severity or a higher one.")
@click.option(
    "--sarif",
    type=click.File("w", lazy=False),  # It is emptied at once, so an error never leaves an earlier image's report.
    metavar="FILE",
    help="Also write the report in SARIF 2.1.0. With -, print only that.",
)
@click.option("--require-coverage", is_flag=True, help="Fail if anything is not covered, or advisories are stale.")
@pass_client
@json_option
def scan(  # noqa: PLR0913
    client: ApiClient,
    *,
    image: str,
    wait: bool,
    rescan: bool,
    timeout: float,
    severity: Severity,
    fail_on: Severity | None,
    sarif: TextIO | None,
    require_coverage: bool,
    as_json: bool,
) -> None:
    """Show the vulnerabilities and the verdict of an image, and request its scan if necessary.

    REF is REPOSITORY:TAG or REPOSITORY@DIGEST. Requesting a scan needs the permission push. Exits with code 1 if the
    scan failed, --fail-on is reached or --require-coverage is not met, and with code 3 if the scan has not finished
    or --fail-on has no advisories to use. The severity unknown ranks lowest. Either option also fails if an admission
    policy refuses the image.

    \b
    Examples:
      meridian image scan team/app:v1.2.0 --wait --fail-on high
    """
    repository, reference = parse_image(client, image)
    selector = api.ImageSelector(str(repository), str(reference))
    deadline = clock.monotonic() + (timeout if wait else 0)
    with spinner("Waiting for the scan") if wait else contextlib.nullcontext():
        report, is_finished = _poll(client, selector, deadline, rescan=rescan, needs_matching=require_coverage)
        verdict = _read_verdict(client, report, deadline)

    if sarif:
        log = to_sarif(report, has_timed_out=wait and not is_finished)
        click.echo(json.dumps(log, indent=2), file=sarif)

    prints_sarif = sarif is not None and sarif.name == "<stdout>"
    if as_json and not prints_sarif:
        show_json(msgspec.to_builtins(report) | {"verdict": verdict.verdict, "verdict_reason": verdict.reason})
    elif not prints_sarif:
        _show(report, verdict, _levels_from(severity))

    if report.status == "pending" or ((wait or require_coverage) and not is_finished):
        advice = f"within {timeout:g} s. Raise --timeout" if wait else "yet. Add --wait"
        if report.reason and report.status != "failed":
            warn(printable(report.reason))
        click.echo(f"meridian: the scan of {image} has not finished {advice}, or try again later.", err=True)
        click.get_current_context().exit(NOT_READY)
    if report.status == "failed":
        raise click.ClickException(f"the scan of {image} failed: {printable(report.reason)}")
    if require_coverage and report.gaps:
        raise click.ClickException(f"the scan does not cover all of {image}: {printable(report.gaps[0].detail)}")
    if fail_on and report.status != "not_applicable":
        _check_threshold(report, image, fail_on)
    if fail_on or require_coverage:
        _check_verdict(verdict, image)


def _read_verdict(client: ApiClient, report: ScanReport, deadline: float) -> ImageVerdict:
    """Return the first verdict that is not pending, or the one at the monotonic time `deadline`."""
    while True:
        verdicts = client.call(list_verdicts, DigestsQuery(report.repository, report.digest)).items
        if not verdicts:
            raise click.ClickException(f"{report.repository}@{report.digest} has just been deleted")
        if verdicts[0].verdict != "pending" or clock.monotonic() >= deadline:
            return verdicts[0]
        time.sleep(POLL_SECONDS)


def _check_verdict(verdict: ImageVerdict, image: str) -> None:
    if verdict.verdict == "blocked":
        raise click.ClickException(f"{image} is blocked by {printable(verdict.reason)}")
    if verdict.verdict == "pending":
        click.echo(f"meridian: {image} is blocked for now by {printable(verdict.reason)}. Try again later.", err=True)
        click.get_current_context().exit(NOT_READY)


def _levels_from(lowest: Severity) -> tuple[Severity, ...]:
    return SEVERITIES[SEVERITIES.index(lowest) :]


def _check_threshold(report: ScanReport, image: str, fail_on: Severity) -> None:
    """Fail if a finding reaches `fail_on` or none could exist, and otherwise warn about what the check cannot see."""
    if not report.can_have_findings:
        advice = "An administrator can run `meridian advisories setup`"
        click.echo(f"meridian: cannot check --fail-on, because the cluster has no advisories. {advice}.", err=True)
        click.get_current_context().exit(NOT_READY)
    if any(report.counts[level] for level in _levels_from(fail_on)):
        raise click.ClickException(f"{image} has findings of severity {fail_on} or higher")
    if unknown := report.counts["unknown"]:
        warn(f"--fail-on {fail_on} ignores {format_count(unknown, 'finding')} of unknown severity")

    outdated = [gap for gap in report.gaps if gap.reason in ("stale_feed", "not_matched")]
    for gap in outdated:
        warn(f"--fail-on may miss findings, because {printable(gap.detail)}")
    if len(report.gaps) > len(outdated):
        warn("--fail-on ignores the content that is not covered. Add --require-coverage to fail on it.")


def _poll(
    client: ApiClient, image: api.ImageSelector, deadline: float, *, rescan: bool, needs_matching: bool
) -> tuple[ScanReport, bool]:
    """Return the last report, and whether the scan has finished. The tag is resolved only once, because it may move."""
    client.linearizable = True  # A stale report could lack the finding on which a pipeline must fail.
    report = None
    is_requested = False
    while True:
        try:
            report = client.call(api.get_scan, image)
            image = api.ImageSelector(report.repository, report.digest)
            if not is_requested and (rescan or report.needs_request):
                report = request_scan(client, report, rescan=rescan)
                is_requested = True
            awaits_matching = needs_matching and any(gap.reason == "not_matched" for gap in report.gaps)
            if report.status != "pending" and not report.in_progress and not awaits_matching:
                return report, True
        except (ApiUnavailable, RequestFailed) as error:
            has_never_responded = report is None and isinstance(error, RequestFailed)
            if has_never_responded or clock.monotonic() >= deadline:
                raise
        if report and clock.monotonic() >= deadline:
            return report, False
        time.sleep(POLL_SECONDS)


def request_scan(client: ApiClient, report: ScanReport, *, rescan: bool) -> ScanReport:
    """Request a scan, and return the new report. Without the permission push, only a `rescan` is an error."""
    try:
        return client.call(api.request_scan, api.ScanRequest(report.repository, report.digest, rescan))
    except ApiError as error:
        if error.problems[0].code != "DENIED":
            raise
        message = f"cannot request a scan without the permission push on {report.repository}: {error.message}"
        if rescan:
            raise click.ClickException(message) from error
        if not report.in_progress:
            warn(message)  # The scan that follows a push may still come.
        return report


def _show(report: ScanReport, verdict: ImageVerdict, levels: tuple[Severity, ...]) -> None:
    if report.status == "not_applicable":
        click.echo(f"{report.repository}@{report.digest}: not applicable, because no container runtime can start it")
        if verdict.reason:
            click.echo(printable(f"verdict: {verdict.verdict}: {verdict.reason}"))
        return

    counts = ", ".join(f"{count} {level}" for level, count in report.counts.items() if count)
    counts = counts.replace("unknown", "of unknown severity")
    gaps = [gap.detail for gap in report.gaps]
    is_covered = report.status == "completed" and not gaps
    header = {
        "image": f"{report.repository}@{report.digest}",
        "status": f"{report.status}, a scan is in progress" if report.in_progress else report.status,
        "verdict": f"{verdict.verdict}: {verdict.reason}" if verdict.reason else verdict.verdict.replace("_", " "),
        "findings": counts or ("none" if is_covered else "unknown, because the image has not been fully checked"),
    }
    if report.external_scanner:
        header["scanner"] = f"ExternalScanner {report.external_scanner}"
    else:
        header["scanner"] = "; ".join(report.catalogers) or "-"
        header["os"] = report.os or "-"
        header["packages"] = str(report.packages)
        header["advisories"] = report.advisories or "none. An administrator can run `meridian advisories setup`."
    click.echo("\n".join(printable(f"{name + ':':<12}{value}") for name, value in header.items()))

    for upgrade in group_by_upgrade(report.findings):
        title = f"{upgrade.title} ({format_count(len(upgrade.findings), 'finding')})"
        _show_findings(title, upgrade.findings, levels, ("fixed in", "score", "epss", "exploited"))
    _show_findings("Suppressed", report.suppressed, levels, ("package", "version", "suppressed by"))
    _show_findings("In attached SBOMs, which no policy counts", report.sbom_findings, levels, ("package", "version"))
    if gaps:
        click.echo("\nNot covered:")
        for detail in gaps:
            click.echo(f"  {printable(detail)}")
    for warning in report.warnings:
        warn(printable(warning))


def _show_findings(
    title: str, findings: Iterable[ScanFinding], levels: tuple[Severity, ...], columns: tuple[str, ...]
) -> None:
    listed = [finding for finding in findings if finding.severity in levels]
    if listed:
        # Without the catalog, "no" would mislead.
        rows = [row_of(finding) | {"exploited": finding.known_exploited or None} for finding in listed]
        click.echo(f"\n{printable(title)}:")
        show_table(("id", "severity", *columns), rows)
