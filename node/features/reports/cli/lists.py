"""The commands `meridian tag list` and `meridian image packages`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import islice

import click
from msgspec.structs import replace

from node.client.api import NOT_READY, ApiClient
from node.client.connection import pass_client
from node.client.output import format_age, json_option, printable, row_of, short_digest, show_json, show_table, warn
from node.client.references import parse_image, repository_of
from node.features.content.catalog import api as catalog
from node.features.reports import packages, tags
from node.features.reports.verdicts import ScanState
from node.features.security.inspection.model import Severity
from node.schemas.api import MAX_PAGE_SIZE
from node.units import format_size

_TAG_COLUMNS = ("tag", "digest", "size", "updated", "verdict", "findings", "signature", "pulls")


@click.command("list")
@click.argument("repository")
@click.option("--brief", is_flag=True, help="Omit verdicts, findings and pulls, and print whole digests. It is faster.")
@pass_client
@json_option
def list_tags(client: ApiClient, repository: str, brief: bool, as_json: bool) -> None:
    """List the tags of a repository, with their verdicts, findings and pulls.

    A signature is verified if a policy trusts its signer, and unverified if it is merely attached. PULLS counts the
    last 30 days in all regions, and is shared by the tags of one image. FINDINGS counts the highest severity.
    --json has all findings, the whole digests, the last pull, the last pusher, and the reason for each verdict.

    A tag is marked as undated if it was imported without a usable time. UPDATED is then the time of the import.

    \b
    Example:
      meridian tag list team/app
    """
    repository = str(repository_of(client, repository))
    details = [] if brief else list(client.items(tags.list_tag_details, tags.TagDetailsQuery(repository)))
    found: Sequence[catalog.TagSummary] = details or list(client.items(catalog.list_tags, catalog.TagQuery(repository)))
    if as_json:
        show_json({"name": repository, "tags": [tag.name for tag in found], "items": found})
    elif details:
        show_table(_TAG_COLUMNS, [_brief_row(tag) | _detail_cells(tag) for tag in details])
    else:
        show_table(["tag", "digest", "size", "updated", "updated by"], [_brief_row(tag) for tag in found])

    if not as_json:
        for age in sorted({age for tag in details for age in tag.stale_advisories}):
            warn(age)

    missing = sorted({member for tag in details for member in tag.missing_members})
    if missing and not as_json:
        warn(f"recent pulls are missing for members that did not respond: {', '.join(missing)}")


def _brief_row(tag: catalog.TagSummary) -> dict[str, object]:
    updated = format_age(tag.updated) + (" (undated)" if tag.undated else "")
    return row_of(tag, tag=tag.name, size=format_size(tag.size_bytes), updated=updated)


def format_findings(counts: Mapping[Severity, int], scan: ScanState, suppressed: int) -> str:
    """Summarize the findings of an image. The result is "none" only if the scan is complete and has found nothing."""
    findings = _format_counts(counts)
    if not findings and not suppressed:
        return {"complete": "none", "incomplete": "unknown", "failed": "scan failed"}.get(scan, scan.replace("_", " "))

    notes = [f"{suppressed} suppressed"] if suppressed else []
    if scan != "complete":
        notes.append("incomplete")
    return f"{findings or 0} ({', '.join(notes)})" if notes else findings


def _detail_cells(tag: tags.TagDetails) -> dict[str, object]:
    verdict = tag.verdict.replace("_", " ")
    most_severe = dict(islice(tag.findings.items(), 1))
    findings = format_findings(most_severe, tag.scan, tag.suppressed)
    if tag.admitted_until:
        verdict += f", ends {format_age(tag.admitted_until)}"
    return {"digest": short_digest(tag.digest), "verdict": verdict, "findings": findings}


@click.command("packages")
@click.argument("image", metavar="REF")
@click.option("--filter", "text", default="", help="List only the packages whose TYPE/NAME@VERSION contains this text.")
@click.option("--platform", default="", metavar="OS/ARCH", help="List only this platform of an index.")
@pass_client
@json_option
def list_packages(client: ApiClient, image: str, text: str, platform: str, as_json: bool) -> None:
    """List the packages of an image.

    REF is REPOSITORY:TAG or REPOSITORY@DIGEST. Warnings name what the scan does not cover. Exits with code 3 if the
    image has not been scanned, and with code 1 if its scan has failed.

    \b
    Examples:
      meridian image packages team/app:1.0
      meridian image packages team/app:1.0 --filter ssl --platform linux/arm64
    """
    repository, reference = parse_image(client, image)
    query = packages.ImagePackagesQuery(str(repository), str(reference), platform, text, limit=MAX_PAGE_SIZE)
    result = client.call(packages.list_packages, query)
    while result.next:
        page = client.call(packages.list_packages, replace(query, reference=result.digest, after=result.next))
        result = replace(result, items=result.items + page.items, next=page.next)

    if as_json:
        show_json(result)
    else:
        _show_packages(result)
    click.get_current_context().exit({"failed": 1, "not_scanned": NOT_READY}.get(result.scan, 0))


def _show_packages(result: packages.PackagePage) -> None:
    rows = []
    for package in result.items:
        name = f"{package.name} (attached SBOM)" if package.only_in_sbom else package.name
        platforms = ",".join(package.platforms)
        rows.append(row_of(package, name=name, platforms=platforms, findings=_format_counts(package.findings)))

    columns = ["name", "version", "type", "findings"]
    if rows:
        show_table([*columns, "platforms"] if result.platforms else columns, rows)
    elif result.scan == "not_applicable":
        click.echo("Not applicable: charts, models and build caches are not scanned.")
    elif result.scan in ("not_scanned", "failed"):
        click.echo("The packages are unknown, because the image has no successful scan. See `meridian image scan`.")
    else:
        click.echo("The scan found no matching package.")
    for gap in result.gaps:
        warn(f"not covered: {printable(gap.detail)}")


def _format_counts(counts: Mapping[Severity, int]) -> str:
    return ", ".join(f"{count} {severity}" for severity, count in counts.items())
