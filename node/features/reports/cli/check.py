"""The command `meridian image check`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress

import click
import msgspec

from consensus.system import clock
from node.auth.kinds import AUTHENTICATED
from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient, ApiUnavailable, RequestFailed
from node.client.connection import pass_client
from node.client.options import Duration, parse_principal
from node.client.output import json_option, printable, row_of, show_fields, show_json, show_table, spinner
from node.client.references import parse_image, region_of
from node.features.reports.check.api import PullCheckQuery, check_pull
from node.features.reports.check.results import PullCheck
from node.features.reports.cli.scan import POLL_SECONDS, request_scan
from node.features.security.admission.api import AdmissionStatus, get_admission
from node.features.security.scanning.api import ImageSelector, get_scan
from node.units import format_size

_EXIT_CODES = {"allowed": 0, "refused": 1, "unknown": NOT_READY}


@click.command("check")
@click.argument("image", metavar="REF")
@click.option("--as", "subject", default="", metavar="SUBJECT", help="An account, a group or anonymous. Default: you.")
@click.option(
    "--region",
    default="",
    metavar="REGION",
    help="The region to pull from. Default: that of REF's host, or else the one that answers.",
)
@click.option("--platform", default="", metavar="OS/ARCH", help="Check only this platform of an index.")
@click.option("--address", default="", metavar="IP", help="The client's address, for a robot with allowed_networks.")
@click.option("--wait", is_flag=True, help="Request the scan that a policy needs, and wait for the final verdict.")
@click.option("--timeout", type=Duration(), default="15m", help="The limit on --wait (15m).")
@pass_client
@json_option
def check(  # noqa: PLR0913
    client: ApiClient,
    *,
    image: str,
    subject: str,
    region: str,
    platform: str,
    address: str,
    wait: bool,
    timeout: float,
    as_json: bool,
) -> None:
    """Explain whether an account can pull an image in a region, and what would slow the pull.

    REF is REPOSITORY:TAG or REPOSITORY@DIGEST. The check fetches nothing. --as needs the permission grant on the
    repository, or inspect, unless you manage that robot.

    With --wait, it is a gate for CI. It exits with code 1 if the pull would be refused, and with code 3 if that cannot
    be known, for example because a scan is pending. Without --as, a blocked image fails even if you may pull unverified
    images.

    \b
    Examples:
      meridian image check team/app:1.0 --wait
      meridian image check team/app:1.0 --as robot:team/ci --region ap
    """
    repository, reference = parse_image(client, image)
    subject = subject if subject == AUTHENTICATED else parse_principal(subject)
    if not region:  # A pipeline relies on the exit code, and does not see the warning about stale data.
        client.linearizable = True
    region = region or region_of(client, image)
    query = PullCheckQuery(str(repository), str(reference), subject, region, platform, address)
    client.timeout = SLOW_TIMEOUT_SECONDS
    result = client.call(check_pull, query)
    if wait and result.admission:
        with spinner("Waiting for the verdict"):
            result = _wait_for_verdict(client, query, result, clock.monotonic() + timeout)

    if as_json:
        fields = msgspec.to_builtins(result)
        admission_fields = fields.pop("admission") or {}
        show_json(admission_fields | fields)
    else:
        _show(result)

    if wait and result.admission and not result.admission.is_final:
        click.echo(f"meridian: {image} has no final verdict after {timeout:g} s. Raise --timeout, or retry.", err=True)
        click.get_current_context().exit(NOT_READY)

    is_blocked = result.admission is not None and not result.admission.admitted
    if result.allowed and is_blocked and not subject:
        raise click.ClickException("the image is blocked for everyone who lacks the permission pull-unverified")
    click.get_current_context().exit(_EXIT_CODES[result.result])


def _wait_for_verdict(client: ApiClient, query: PullCheckQuery, first: PullCheck, deadline: float) -> PullCheck:
    """Return a check that began after the verdict became final, or the one at the monotonic time `deadline`."""
    assert first.admission
    image = ImageSelector(first.admission.repository, first.digest)  # The tag may move in the meantime.
    status = first.admission
    is_requested = False
    while not status.is_final and clock.monotonic() < deadline:
        with suppress(ApiUnavailable, RequestFailed):
            if not is_requested and any(gap.reason == "not_scanned" for gap in status.gaps):
                request_scan(client, client.call(get_scan, image), rescan=False)
                is_requested = True
            status = client.call(get_admission, image)
        if not status.is_final:
            time.sleep(POLL_SECONDS)

    return client.call(check_pull, msgspec.structs.replace(query, reference=first.digest))


def _show(result: PullCheck) -> None:
    click.echo(printable(result.summary) + "\n")
    rows = [row_of(step, check=step.name.replace("_", " ")) for step in result.steps]
    show_table(["check", "result", "detail"], rows)

    if result.admission:
        click.echo()
        show_fields(_admission_fields(result.admission))

    if result.sources:
        click.echo()
        rows = [
            row_of(source, source=source.member, size=format_size(source.size_bytes), link=source.link)
            for source in result.sources
        ]
        show_table(["source", "region", "blobs", "size", "link"], rows)

    if result.not_checked:
        click.echo("\nNot checked:")
    for item in result.not_checked:
        click.echo(f"  {item}")


def _admission_fields(status: AdmissionStatus) -> Iterator[tuple[str, str]]:
    if status.admitted:
        yield "admission", "admitted with warnings" if status.violations else "admitted"
    else:
        yield "admission", "blocked" if status.is_final else "blocked until a scan or a verification has finished"

    for violation in status.violations:
        yield "violation", f"{violation.policy} ({violation.mode}): {violation.reason}"
    for gap in status.gaps:
        yield "uncovered", gap.detail
    for signature in status.verified:
        yield "verified", f"{signature.type} by {signature.identity} ({signature.format})"
        yield "  source", signature.source
        yield "  revision", signature.revision
        yield "  builder", signature.builder
    for reason in status.rejected:
        yield "rejected", reason
