"""The command `meridian image show`."""

from __future__ import annotations

from collections.abc import Iterator

import click

from consensus.errors import InvalidName
from consensus.model.names import Digest
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.output import format_age, json_option, row_of, show_fields, show_json, show_table, warn
from node.client.references import parse_image
from node.features.placement.replication.api import BlobQuery, get_blob
from node.features.placement.replication.cli.progress import (
    platforms_suffix,
    uncached_platforms_line,
    unmatched_platforms_line,
)
from node.features.placement.replication.schemas import RegionPlacement
from node.features.reports.cli.lists import format_findings
from node.features.reports.image import ImageReport, get_image_report
from node.features.reports.verdicts import SignatureState, VerdictState
from node.schemas.images import ImageQuery
from node.units import format_duration, format_size
from replication.reports import PullStatsReport

_SIGNATURES: dict[SignatureState, str] = {
    "verified": "yes, by a trusted signer",
    "attested": "no, but a trusted signer has made an attestation",
    "pending": "a signature is being verified",
    "unverified": "a signature is attached, but no AdmissionPolicy has accepted it",
    "none": "no",
    "unknown": "unknown, because the image has too many attachments",
}
_VERDICTS: dict[VerdictState, str] = {
    "no_policy": "yes, because no AdmissionPolicy selects the repository",
    "admitted": "yes",
    "warned": "yes, with warnings",
    "pending": "not until a scan or a verification has finished",
    "blocked": "no, pulls are blocked",
}


@click.command("show")
@click.argument("image")
@pass_client
@json_option
def show(client: ApiClient, image: str, as_json: bool) -> None:
    """Show what an image is, where it is stored, and whether it is admitted.

    IMAGE is REPOSITORY:TAG or REPOSITORY@DIGEST. The command also shows who pushed the image, and whether it is signed
    or vulnerable. It does not count as a pull. To fail a pipeline for a blocked image, use `meridian image check`.

    A digest without a repository names a blob. The command then shows which members store that blob, and why the
    others do not. That needs the permission inspect.

    \b
    Examples:
      meridian image show team/app:1.0
      meridian image show team/app:1.0 --json
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    if image.startswith(("sha256:", "sha512:")):
        _show_blob(client, image, as_json=as_json)
        return

    repository, reference = parse_image(client, image)
    report = client.call(get_image_report, ImageQuery(str(repository), str(reference)))
    if as_json:
        show_json(report)
    else:
        show_fields(_fields(report))
        click.echo()
        show_table(["region", "stored", "why"], [_region_row(report, region) for region in report.regions])
        show_fields(("note", note) for note in _notes(report))
    if not report.confirmed:
        warn("cannot confirm that this node's copy of the policy is the latest version")


def _fields(report: ImageReport) -> Iterator[tuple[str, str]]:
    image = report.image
    yield "repository", report.repository
    yield "digest", report.digest
    yield "tags", ", ".join(image.tags) or "none"
    yield "kind", image.kind
    for index in report.indexes:
        yield "in index", index
    yield "platforms", ", ".join(image.platforms)
    yield "size", format_size(image.size_bytes)
    in_region = f" in {report.pushed_in}" if report.pushed_in else ""
    yield "pushed", f"{format_age(image.updated)} by {image.updated_by}{in_region}"

    security = report.security
    yield "signed", _SIGNATURES[security.signature]
    yield "vulnerabilities", format_findings(security.findings, security.scan, security.suppressed)
    yield "admitted", _VERDICTS[security.verdict]
    yield "reason", security.reason
    for age in security.stale_advisories:
        yield "warning", age
    yield "grace period ends", format_age(security.admitted_until)


def _region_row(report: ImageReport, region: RegionPlacement) -> dict[str, object]:
    present_blobs = report.blobs - region.missing_blobs
    stored = {
        "complete": "yes" + platforms_suffix(region.platforms),
        "incomplete": f"{format_size(region.missing_bytes)} missing" if present_blobs else "no",
        "denied": "denied",
        "unreachable": "unreachable",
        "absent": "no member",
    }
    return {"region": region.region, "stored": stored[region.state], "why": "; ".join(report.reasons[region.region])}


def _notes(report: ImageReport) -> Iterator[str]:
    yield from report.notes
    for region in report.regions:
        if region.unmatched_platforms:
            yield unmatched_platforms_line(region.region, region.unmatched_platforms)
        for stats in region.pull_stats:
            yield f"{region.region}: {_prefetch_line(stats)}"
    if report.uncached_platforms:
        yield uncached_platforms_line(report.uncached_platforms)
    for rule in report.unsatisfiable_rules:
        yield f"ReplicationRule {rule} needs more regions than may store the image"


def _prefetch_line(stats: PullStatsReport) -> str:
    """Describe whether the next image with a similar tag will be prefetched, and why."""
    similar = f"like {stats.tags}"
    if stats.platform:
        similar += f" for {stats.platform}"
    if not stats.pushes:
        return f"not prefetched: no image {similar} has been replaced since tracking began"

    pulled = f"{stats.pulled} of the last {stats.pushes} pushes {similar} were pulled in this region"
    usual = f", half of them within {format_duration(stats.median_delay_seconds)}" if stats.pulled else ""
    if stats.wait_seconds is None:
        return f"not prefetched: {pulled}{usual}"
    wait = f" after {format_duration(stats.wait_seconds)} unless a newer image is pushed" if stats.wait_seconds else ""
    return f"prefetched{wait}: {pulled}{usual}"


def _show_blob(client: ApiClient, text: str, *, as_json: bool) -> None:
    try:
        digest = Digest.parse(text)
    except InvalidName as error:
        raise click.BadParameter(f"{error}. For an image, give REPOSITORY@DIGEST", param_hint="'IMAGE'") from error

    blob = client.call(get_blob, BlobQuery(str(digest)))
    if as_json:
        show_json(blob)
        return

    show_fields(
        [
            ("blob", blob.digest),
            ("size", format_size(blob.size_bytes)),
            ("pushed", format_age(blob.pushed_ms)),
            ("repositories", ", ".join(blob.repositories) or "none"),
            *(("used by", f"{manifest.repository}@{manifest.digest}") for manifest in blob.manifests),
            ("lost stores", ", ".join(blob.lost_stores)),
        ]
    )
    click.echo()
    show_table(["member", "region", "state", "recorded", "reason"], [row_of(member) for member in blob.members])
