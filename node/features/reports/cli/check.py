"""The command `meridian image check`."""

from __future__ import annotations

from collections.abc import Iterator

import click
import msgspec

from node.auth.kinds import AUTHENTICATED
from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.options import parse_principal
from node.client.output import json_option, printable, row_of, show_fields, show_json, show_table
from node.client.references import parse_image, region_of
from node.features.reports.check.api import PullCheckQuery, check_pull
from node.features.reports.check.results import PullCheck
from node.features.security.admission.api import AdmissionStatus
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
@pass_client
@json_option
def check(
    client: ApiClient, *, image: str, subject: str, region: str, platform: str, address: str, as_json: bool
) -> None:
    """Explain whether an account can pull an image in a region, and what would slow the pull.

    REF is REPOSITORY:TAG or REPOSITORY@DIGEST. The check fetches nothing and changes nothing. --as needs the permission
    grant on the repository, or inspect, unless you manage that robot.

    Use it as a gate in CI. It exits with code 1 if the pull would be refused, and with code 3 if that cannot be known,
    for example because a scan is pending. Without --as, a blocked image fails even if you may pull unverified images.

    \b
    Examples:
      meridian image check team/app:1.0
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
    if as_json:
        fields = msgspec.to_builtins(result)
        admission_fields = fields.pop("admission") or {}
        show_json(admission_fields | fields)
    else:
        _show(result)

    is_blocked = result.admission is not None and not result.admission.admitted
    if result.allowed and is_blocked and not subject:
        raise click.ClickException("the image is blocked for everyone who lacks the permission pull-unverified")
    click.get_current_context().exit(_EXIT_CODES[result.result])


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
        yield "admission", "blocked"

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
