"""The `meridian advisories` commands, which import, list and delete feeds of advisories."""

import sys
import tempfile
import time
from pathlib import Path

import click

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, row_of, show_json, show_table, warn
from node.features.security.advisories import api, feeds
from node.features.security.inspection.model import ConvertRequest
from node.features.security.inspection.sandbox import InspectionFailed
from node.schemas.api import ApiRequest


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
    from node.features.security.inspection.advisories.feed import convert_feed

    client.timeout = SLOW_TIMEOUT_SECONDS
    summaries = []
    contents = []
    with tempfile.TemporaryDirectory() as work:
        with click.progressbar(files, label="Converting", file=sys.stderr) as bar:
            for path in bar:
                try:
                    summary = convert_feed(ConvertRequest(str(path), directory := tempfile.mkdtemp(dir=work)))
                    summaries.append((click.format_filename(path)[-200:], feeds.part_files(directory), summary))
                except InspectionFailed as error:
                    raise click.ClickException(f"{path}: {error}. Nothing was imported.") from error
        with click.progressbar(summaries, label="Uploading", file=sys.stderr) as uploads:
            for origin, parts, summary in uploads:
                digests = tuple(client.call(api.upload_feed_part, api.FeedPart(p.read_bytes())).digest for p in parts)
                contents.append(feeds.FeedContent(origin, digests, summary.records, summary.skipped))
    names = client.call(api.publish_feeds, api.PublishFeedsRequest(tuple(contents))).items
    while (current := client.call(api.get_advisory_status, ApiRequest())).matching == "running" and not no_wait:
        time.sleep(0.25)
    for path in (path for path, name in zip(files, names, strict=True) if name not in {f.name for f in current.feeds}):
        warn(f"{path} was not kept, because other feeds have the same or newer versions of all its records")
    _show(current, as_json)
    if current.error and not no_wait:
        raise click.ClickException(f"the files were imported, but packages cannot be matched: {current.error}")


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
    show_json(feed) if as_json else click.echo(f"deleted the feed {name}, which was imported from {feed.origin!r}")


def _show(current: api.AdvisoryStatus, as_json: bool) -> None:
    if as_json:
        return show_json(current)
    rows = [row_of(each, records=sum(each.records.values())) for each in current.feeds]
    show_table(["name", "origin", "records", "skipped", "updated", "checked", "problem"], rows)
    return click.echo(f"matching: {current.matching}{': ' * bool(current.error)}{current.error}")
