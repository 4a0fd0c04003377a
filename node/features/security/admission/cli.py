"""The `meridian admission` commands, which explain the verdicts of admission policies."""

from collections.abc import Iterator

import click

from node.client.api import ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, printable, show_json
from node.client.references import parse_image
from node.features.security.admission import api
from node.features.security.scanning.api import ImageSelector


@click.group("admission")
def admission() -> None:
    """Check images against the admission policies.

    A policy is a resource of the kind AdmissionPolicy, which you create with `meridian apply`.
    """


@admission.command("check")
@click.argument("image", metavar="REF")
@pass_client
@json_option
def check(client: ApiClient, image: str, as_json: bool) -> None:
    """Show whether an image can be pulled, with its signatures and provenance.

    REF is REPOSITORY:TAG or REPOSITORY@DIGEST. Exits with code 1 if the image is blocked.

    \b
    Examples:
      meridian admission check prod/app:v1.2.0
    """
    repository, reference = parse_image(client, image)
    client.linearizable = True  # A pipeline relies on the exit code, and does not see the warning about stale data.
    status = client.call(api.get_admission, ImageSelector(str(repository), str(reference)))
    if as_json:
        show_json(status)
    else:
        for label, value in _describe(status):
            if value:
                click.echo(printable(f"{label + ':':<12}{value}"))
    click.get_current_context().exit(0 if status.admitted else 1)


def _describe(status: api.AdmissionStatus) -> Iterator[tuple[str, str]]:
    """Yield the label and the value of each line."""
    yield "image", f"{status.repository}@{status.digest}"
    if status.admitted_until:
        yield "verdict", f"admitted until {status.admitted_until}, when a grace period ends"
    elif status.admitted:
        yield "verdict", "admitted with warnings" if status.violations else "admitted"
    else:
        yield "verdict", "blocked"

    yield "policies", ", ".join(status.policies) or "none selects this repository"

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
