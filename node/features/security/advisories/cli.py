"""The `meridian advisories` commands, which import, list and delete feeds of advisories."""

import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import click

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, row_of, show_json, show_table, warn
from node.features.security.advisories import api, feeds
from node.features.security.inspection.model import ConvertRequest
from node.features.security.inspection.sandbox import InspectionFailed
from node.schemas.api import ApiRequest

POLL_SECONDS = 0.25
MAX_ORIGIN_CHARACTERS = 200


@click.group("advisories")
def advisories() -> None:
    """Manage the advisories against which packages are matched.

    To sync them from a URL, create a resource of the kind AdvisorySource with `meridian apply`.
    """


@advisories.command("import")
@click.argument("files", nargs=-1, required=True, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--no-wait", is_flag=True, help="Do not wait until all packages have been matched again.")
@pass_client
@json_option
def import_files(client: ApiClient, files: tuple[Path, ...], no_wait: bool, as_json: bool) -> None:
    """Add OSV records, EPSS scores or the KEV catalog from files.

    \b
    Examples:
      meridian advisories import PyPI/all.zip Debian/all.zip epss_scores-current.csv.gz
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    with tempfile.TemporaryDirectory() as work:
        contents = _upload(client, files, work)

    names = client.call(api.publish_feeds, api.PublishFeedsRequest(tuple(contents))).items

    current = client.call(api.get_advisory_status, ApiRequest())
    while current.matching == "running" and not no_wait:
        time.sleep(POLL_SECONDS)
        current = client.call(api.get_advisory_status, ApiRequest())

    kept = {feed.name for feed in current.feeds}
    for path, name in zip(files, names, strict=True):
        if name not in kept:
            warn(f"{path} was not kept, because other feeds have the same or newer versions of all its records")

    _show(current, as_json)
    if current.error and not no_wait:
        raise click.ClickException(f"the files were imported, but packages cannot be matched: {current.error}")


def _upload(client: ApiClient, files: Sequence[Path], work: str) -> list[feeds.FeedContent]:
    """Convert all files in the directory `work`, and upload their parts only if every file is valid."""
    from node.features.security.inspection.advisories.feed import convert_feed

    converted = []
    with click.progressbar(files, label="Converting", file=sys.stderr) as paths:
        for path in paths:
            directory = tempfile.mkdtemp(dir=work)
            try:
                summary = convert_feed(ConvertRequest(str(path), directory))
                converted.append((path, feeds.part_files(directory), summary))
            except InspectionFailed as error:
                raise click.ClickException(f"{path}: {error}. Nothing was imported.") from error

    contents = []
    with click.progressbar(converted, label="Uploading", file=sys.stderr) as uploads:
        for path, parts, summary in uploads:
            digests = [client.call(api.upload_feed_part, api.FeedPart(part.read_bytes())).digest for part in parts]
            origin = click.format_filename(path)[-MAX_ORIGIN_CHARACTERS:]
            contents.append(feeds.FeedContent(origin, tuple(digests), summary.records, summary.skipped))
    return contents


@advisories.command("status")
@pass_client
@json_option
def status(client: ApiClient, as_json: bool) -> None:
    """Show the feeds, and whether all packages are matched.

    \b
    Examples:
      meridian advisories status
    """
    _show(client.call(api.get_advisory_status, ApiRequest()), as_json)


@advisories.command("delete")
@click.argument("name")
@pass_client
@json_option
def delete(client: ApiClient, name: str, as_json: bool) -> None:
    """Delete an imported feed.

    \b
    Examples:
      meridian advisories delete import-89d03e972b545b9f
    """
    feed = client.call(api.remove_feed, api.FeedRequest(name))
    if as_json:
        show_json(feed)
    else:
        click.echo(f"deleted the feed {name}, which was imported from {feed.origin!r}")


def _show(current: api.AdvisoryStatus, as_json: bool) -> None:
    if as_json:
        show_json(current)
        return

    rows = [row_of(feed, records=sum(feed.records.values())) for feed in current.feeds]
    show_table(["name", "origin", "records", "skipped", "updated", "checked", "problem"], rows)
    reason = f": {current.error}" if current.error else ""
    click.echo(f"matching: {current.matching}{reason}")
