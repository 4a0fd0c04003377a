"""The command `meridian image show`."""

from __future__ import annotations

from collections.abc import Iterator

import click
from msgspec.structs import asdict

from consensus.errors import InvalidName
from consensus.model.names import Digest
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient, ApiError
from node.client.connection import pass_client
from node.client.output import format_age, json_option, row_of, show_fields, show_json, show_table, warn
from node.client.references import FoundImages, find_images, parse_image
from node.features.content.catalog.digests import DigestSearch, search_digests
from node.features.identity.pulls.cli import show_consumers
from node.features.identity.pulls.consumers import ImageConsumers, list_consumers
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
from node.schemas.images import ImageLocation, ImageLocations, ImageQuery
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
    """Show what an image is, where it is stored, whether it is admitted, and who pulls it.

    IMAGE is REPOSITORY:TAG, REPOSITORY@DIGEST, the image ID in a pod's status, or a digest or its first 12 digits. The
    command lists every repository and tag that has the image. With the permission audit, it lists the clients that
    have pulled it in the last 30 days: from REPOSITORY if you give one, and otherwise from any. It does not count as a
    pull. To fail a pipeline for a blocked image, use `meridian image check`.

    For the digest of a layer, the command shows which members store that blob, and why the others do not. That needs
    the permission inspect.

    \b
    Examples:
      meridian image show team/app:1.0
      meridian image show sha256:3f1c9a7be204 --json
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    found = _find_by_digest(client, image)
    if found is None:
        repository, reference = parse_image(client, image)
        report = client.call(get_image_report, ImageQuery(str(repository), str(reference)))
        found = FoundImages(report.digest, str(repository), client.call(search_digests, DigestSearch(report.digest)))
    elif found.repository or found.locations.items:
        shown = found.repository or found.locations.items[0].repository
        report = client.call(get_image_report, ImageQuery(shown, found.digest))
    else:
        _show_blob(client, found.digest, as_json=as_json)
        return

    consumers = client.call(list_consumers, DigestSearch(found.digest, within=found.repository))
    _show_image(report, found.locations, consumers, as_json=as_json)
    if not report.confirmed:
        warn("cannot confirm that this node's copy of the policy is the latest version")


def _find_by_digest(client: ApiClient, text: str) -> FoundImages | None:
    """Return the result of `find_images`. A user who may pull nothing can still ask for a layer."""
    if not text.startswith(("sha256:", "sha512:")):
        return find_images(client, text)

    try:
        found = find_images(client, text)
    except ApiError as error:
        if error.problems[0].code != "DENIED":
            raise
        return FoundImages(text, "", ImageLocations((), (), is_truncated=False))
    if found is None:
        raise click.BadParameter("a digest has at least 4 hexadecimal digits in lower case", param_hint="'IMAGE'")
    return found


def _show_image(report: ImageReport, locations: ImageLocations, consumers: ImageConsumers, *, as_json: bool) -> None:
    if as_json:
        all_locations = {"locations": locations.items, "has_more_locations": locations.is_truncated}
        show_json(asdict(report) | all_locations | asdict(consumers))
        return

    show_fields(_fields(report))
    click.echo()
    show_table(["repository", "tags"], [_location_row(location) for location in locations.items])
    if locations.is_truncated:
        click.echo("Further repositories, indexes or tags have the image.")
    click.echo()
    show_table(["region", "stored", "why"], [_region_row(report, region) for region in report.regions])
    show_fields(("note", note) for note in _notes(report))
    click.echo()
    show_consumers(consumers)


def _location_row(location: ImageLocation) -> dict[str, object]:
    index_tags = [f"{tag} (index)" for index in location.indexes for tag in index.tags]
    return {"repository": location.repository, "tags": ", ".join([*location.tags, *index_tags])}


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
    """Show the blob with a digest that no visible image has."""
    no_image = f"no repository that you may pull has the image {text}"
    try:
        digest = Digest.parse(text if ":" in text else f"sha256:{text}")
    except InvalidName:
        raise click.ClickException(f"{no_image}. For a layer, give the whole digest") from None

    try:
        blob = client.call(get_blob, BlobQuery(str(digest)))
    except ApiError as error:
        if error.problems[0].code not in ("UNKNOWN", "DENIED"):
            raise
        raise click.ClickException(f"{no_image}, so it was looked up as a layer: {error.message}") from error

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
