"""The `meridian admission` commands, which explain and preview the verdicts of admission policies."""

from pathlib import Path

import click

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.options import parse_image
from node.client.output import json_option, printable, row_of, show_json, show_table, warn
from node.features.content.resources.documents import InvalidDocuments, read_documents
from node.features.security.admission import api
from node.features.security.admission.kinds import ADMISSION_POLICY
from node.features.security.scanning.api import ImageSelector
from node.units import format_count


@click.group("admission")
def admission() -> None:
    """Check images against the admission policies, which are resources of the kind AdmissionPolicy."""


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
    status = client.call(api.get_admission, ImageSelector(*map(str, parse_image(image))))
    verdict = "blocked" if not status.admitted else "admitted with warnings" if status.violations else "admitted"
    lines = [("image", f"{status.repository}@{status.digest}"), ("verdict", verdict)]
    lines += [("policies", ", ".join(status.policies) or "none selects this repository")]
    lines += [("violation", f"{each.policy} ({each.mode}): {each.reason}") for each in status.violations]
    for each in status.verified:
        lines += [("verified", f"{each.type} by {each.identity} ({each.format})")]
        lines += [(f"  {name}", getattr(each, name)) for name in ("source", "revision", "builder")]
    lines += [("rejected", each) for each in status.rejected]
    text = "\n".join(printable(f"{name + ':':<12}{value}") for name, value in lines if value)
    show_json(status) if as_json else click.echo(text)
    click.get_current_context().exit(0 if status.admitted else 1)


@admission.command("preview")
@click.argument("policy", default="")
@click.option(
    "--filename",
    "-f",
    "file",
    type=click.Path(exists=True, allow_dash=True, path_type=Path),
    help="Check the policies in this file instead of the stored ones. This needs the permission manage.",
)
@pass_client
@json_option
def preview(client: ApiClient, policy: str, file: Path | None, as_json: bool) -> None:
    """List the tags that one policy, or all, would block if enforced.

    \b
    Examples:
      meridian admission preview
      meridian admission preview -f policy.yaml
    """
    client.timeout, pages = SLOW_TIMEOUT_SECONDS, list[api.AdmissionPreview]()
    for draft in _drafts(file, policy) if file else ():
        pages += client.pages(api.preview_admission_draft, draft)
    if not file:
        pages += client.pages(api.preview_admission, api.AdmissionPreviewQuery(policy))
    items = tuple(each for page in pages for each in page.items)
    checked = sum(page.checked for page in pages)
    for warning in (warnings := tuple(dict.fromkeys(each for page in pages for each in page.warnings))):
        warn(warning)
    if as_json:
        return show_json(api.AdmissionPreview(checked, items, warnings, None))
    rows = [row_of(broken, image=f"{each.repository}:{each.tag}") for each in items for broken in each.violations]
    if not checked:
        return click.echo("No tag was checked, because no policy selects a repository that has tags.")
    show_table(("image", "policy", "mode", "reason"), rows)
    blocked = format_count(len({each["image"] for each in rows}), "tag")
    return click.echo(f"{blocked} would be blocked, after {format_count(checked, 'check')}")


def _drafts(path: Path, name: str) -> list[api.AdmissionDraft]:
    try:
        policies = [each.resource for each in read_documents([path]) if each.resource.kind == ADMISSION_POLICY.name]
    except InvalidDocuments as error:
        raise click.ClickException("\n".join(error.args)) from error
    if drafts := [api.AdmissionDraft(each.name, spec=each.spec) for each in policies if name in ("", each.name)]:
        return drafts
    raise click.ClickException(f"{path} has no AdmissionPolicy{name and ' named '}{name}")
