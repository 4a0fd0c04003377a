"""The `meridian admission` commands, which explain and preview the verdicts of admission policies."""

from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path

import click

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, printable, row_of, show_json, show_table, warn
from node.client.references import parse_image
from node.features.content.resources.documents import InvalidDocuments, read_documents
from node.features.content.resources.options import project_option, resolve_name
from node.features.security.admission import api
from node.features.security.admission.kinds import ADMISSION_POLICY
from node.features.security.scanning.api import ImageSelector
from node.units import format_count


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


@admission.command("preview")
@click.argument("policy", default="")
@click.option(
    "--filename",
    "-f",
    "file",
    type=click.Path(exists=True, allow_dash=True, path_type=Path),
    help="Check the policies in this file instead of the stored ones. This needs the permission to apply them.",
)
@project_option("Check only this project's repositories. POLICY is then one of the project.")
@pass_client
@json_option
def preview(client: ApiClient, policy: str, file: Path | None, project: str, as_json: bool) -> None:
    """List the tags that one policy, or all, would block if enforced.

    \b
    Examples:
      meridian admission preview
      meridian admission preview --project payments
      meridian admission preview -f policy.yaml
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    project, policy = resolve_name(policy, project)
    pages: list[api.AdmissionPreview] = []
    if file:
        for draft in _drafts(file, policy, project):
            pages += client.pages(api.preview_admission_draft, draft)
    else:
        pages += client.pages(api.preview_admission, api.AdmissionPreviewQuery(policy, project=project))

    result = _merge(pages)
    for warning in result.warnings:
        warn(warning)

    if as_json:
        show_json(result)
    elif result.checked:
        _show_preview(result)
    else:
        click.echo("No tag was checked, because no policy selects a repository that has tags.")


def _merge(pages: Sequence[api.AdmissionPreview]) -> api.AdmissionPreview:
    checked = sum(page.checked for page in pages)
    tags = chain.from_iterable(page.items for page in pages)
    warnings = chain.from_iterable(page.warnings for page in pages)
    return api.AdmissionPreview(checked, tuple(tags), tuple(dict.fromkeys(warnings)), None)


def _show_preview(result: api.AdmissionPreview) -> None:
    rows = []
    for image in result.items:
        rows += [row_of(violation, image=f"{image.repository}:{image.tag}") for violation in image.violations]
    show_table(("image", "policy", "mode", "reason"), rows)

    blocked = {row["image"] for row in rows}
    click.echo(f"{format_count(len(blocked), 'tag')} would be blocked, after {format_count(result.checked, 'check')}")


def _drafts(path: Path, name: str, project: str) -> list[api.AdmissionDraft]:
    try:
        resources = [document.resource for document in read_documents([path])]
    except InvalidDocuments as error:
        raise click.ClickException("\n".join(error.args)) from error

    policies = [resource for resource in resources if resource.kind == ADMISSION_POLICY.name]
    if name:
        policies = [policy for policy in policies if policy.name == name]
    if not policies:
        wanted = f"AdmissionPolicy named {name}" if name else "AdmissionPolicy"
        raise click.ClickException(f"{path} has no {wanted}")
    return [api.AdmissionDraft(policy.name, spec=policy.spec, project=policy.project or project) for policy in policies]
