"""The `meridian image search` command."""

import shlex
from itertools import chain

import click
from msgspec.structs import replace

from node.client.api import NOT_READY, ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, printable, row_of, short_digest, show_json, show_table, warn
from node.errors import InvalidRequest
from node.features.security.inspection.model import SEVERITIES, Severity
from node.features.security.scanning.search import api
from node.features.security.scanning.search.packages import PackageFilter
from node.units import format_count


@click.command("search")
@click.argument("vulnerability", metavar="[ID]", default="")
@click.option("--package", metavar="NAME[RANGE]", default="", help="Find the images that contain this package.")
@click.option("--severity", type=click.Choice(SEVERITIES), help="Find the images with a finding of this severity.")
@pass_client
@json_option
def search(client: ApiClient, *, vulnerability: str, package: str, severity: Severity | None, as_json: bool) -> None:
    """Find the scanned images that contain a vulnerability or a package.

    NAME can have the wildcards * and ?. RANGE is @VERSION or comparisons, as in 'django<3.2.20' or
    'log4j-core>=2.0,<2.15'. Up to 10 matches are listed for each image, including suppressed findings. Exits with code
    3 if nothing matches but the search does not cover everything.

    \b
    Examples:
      meridian image search CVE-2021-44228
      meridian image search --package log4j-core@2.14.1
      meridian image search --package 'log4j*'
    """
    if not (vulnerability or package or severity):
        raise click.UsageError("give an ID, --package or --severity")
    try:
        PackageFilter.parse(package)
    except InvalidRequest as error:
        raise click.BadParameter(str(error), param_hint="--package") from error

    client.linearizable = True  # Stale data cannot show that no image is affected.
    pages = list(client.pages(api.search_contents, api.ContentQuery(vulnerability, package, severity or "")))
    images = tuple(chain.from_iterable(page.items for page in pages))
    results = replace(pages[0], items=images, next=None)

    if as_json:
        show_json(results)
    else:
        _show_matches(results, has_findings=bool(vulnerability or severity))
        _show_coverage(results)

    is_unknown_id = any(gap.reason == "unknown_id" for gap in results.gaps)
    if is_unknown_id and not (images or package or vulnerability.upper().startswith(("CVE-", "GHSA-"))):
        click.echo(f"To find a package, run: meridian image search --package {shlex.quote(vulnerability)}", err=True)

    if not images and results.gaps:
        click.echo("meridian: it is unknown whether an image is affected, because the search is incomplete.", err=True)
        click.get_current_context().exit(NOT_READY)


def _show_matches(results: api.ContentResults, *, has_findings: bool) -> None:
    rows = []
    for image in results.items:
        cells = {"repository": image.repository, "image": " ".join(image.tags) or short_digest(image.digest)}
        rows += [row_of(match) | cells for match in image.matches]

    if rows:
        findings = ("id", "severity", "fixed in") if has_findings else ()
        show_table(("repository", "image", "package", "version", *findings), rows)
    elif not results.gaps:
        click.echo("No scanned image matches.", err=True)

    if truncated := sum(image.has_more_matches for image in results.items):
        images = format_count(truncated, "image")
        warn(f"only {api.MAX_LISTED} of the matches are listed for {images}. Narrow the search to see the others.")
    if any(len(image.tags) == api.MAX_LISTED for image in results.items):
        warn(f"at most {api.MAX_LISTED} tags are listed for each image. `meridian tag list` shows all of them.")


def _show_coverage(results: api.ContentResults) -> None:
    lines = []
    if results.similar_packages:
        lines.append(f"Packages with similar names: {', '.join(results.similar_packages)}")
    lines.append(results.images.describe())
    if results.gaps:
        lines.append("Not covered:")
        lines += [f"  {gap.detail}" for gap in results.gaps]

    for line in lines:
        click.echo(printable(line), err=True)
