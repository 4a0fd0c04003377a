"""The `meridian advisories` commands, which set up sources, and download, import, list and delete feeds."""

import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import click

from consensus.system import clock
from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient, ApiUnavailable, RequestFailed
from node.client.connection import load_outbound_settings, pass_client
from node.client.options import Duration
from node.client.output import format_age, json_option, printable, row_of, show_json, show_table, spinner, warn
from node.features.security.advisories import api, directory, feeds
from node.features.security.advisories.standard import StandardFile, standard_files
from node.features.security.inspection.model import ConvertRequest
from node.features.security.inspection.sandbox import InspectionFailed
from node.outbound import OutboundError
from node.schemas.api import ApiRequest
from node.units import format_count

POLL_SECONDS = 0.25
MAX_ORIGIN_CHARACTERS = 200

_ecosystem_option = click.option(
    "--ecosystem",
    "ecosystems",
    metavar="NAME",
    multiple=True,
    help="An OSV ecosystem, such as debian or pypi. Repeat it for several. The default is all supported ones.",
)
_mirror_option = click.option(
    "--mirror", metavar="URL", default="", help="The base URL of a directory that `advisories download` has filled."
)


@click.group("advisories")
def advisories() -> None:
    """Manage the advisories against which packages are matched.

    Start with `meridian advisories setup`. For any other URL, create an AdvisorySource with `meridian apply`.
    """


@advisories.command("setup")
@_ecosystem_option
@_mirror_option
@click.option("--replace", is_flag=True, help="Change the URLs of existing sources, which are otherwise kept.")
@click.option("--dry-run", is_flag=True, help="Show the sources, and change nothing.")
@click.option("--no-wait", is_flag=True, help="Do not wait until the sources are synced and the packages matched.")
@click.option("--timeout", type=Duration(), default="2h", help="The limit on waiting (2h).")
@pass_client
@json_option
def setup(
    client: ApiClient,
    *,
    ecosystems: tuple[str, ...],
    mirror: str,
    replace: bool,
    dry_run: bool,
    no_wait: bool,
    timeout: float,
    as_json: bool,
) -> None:
    """Create the standard sources: the OSV exports, Alpine's secdb, EPSS and KEV.

    It is safe to run again. Exits with code 1 if a source cannot sync, and with code 3 after --timeout.

    \b
    Examples:
      meridian advisories setup
      meridian advisories setup --ecosystem debian --ecosystem pypi --mirror https://mirror.example.com/advisories
    """
    _choose_files(ecosystems, mirror)
    client.timeout = SLOW_TIMEOUT_SECONDS
    sources = client.call(api.set_up_advisories, api.SetupRequest(ecosystems, mirror, replace, dry_run)).items
    if not as_json:
        show_table(["name", "action", "url"], [row_of(source) for source in sources])
    if kept := [source.name for source in sources if source.action == "kept"]:
        warn(f"these sources have other URLs, and were kept: {', '.join(kept)}. To change them, add --replace.")
    if dry_run:
        click.echo("This was a dry run, so nothing was changed.", err=True)

    names = {source.name for source in sources}
    current = None if dry_run or no_wait else _wait_for_sources(client, names, clock.monotonic() + timeout)
    if as_json:
        show_json({"sources": sources, "dry_run": dry_run, "status": current})
    if current:
        _report_outcome(current, names)


def _choose_files(ecosystems: Sequence[str], mirror: str) -> list[StandardFile]:
    try:
        return standard_files(ecosystems, mirror)
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _wait_for_sources(client: ApiClient, names: set[str], deadline: float) -> api.AdvisoryStatus:
    """Report each source once it has synced or failed. Return the status when matching ends, or at the deadline."""
    client.linearizable = True
    reported: set[str] = set()
    with spinner("Syncing the sources and matching the packages"):
        while True:
            current = _read_status(client, deadline)
            for feed in current.feeds:
                if feed.name in names - reported and feed.checked:
                    reported.add(feed.name)
                    outcome = "failed" if feed.problem else format_count(sum(feed.records.values()), "record")
                    click.echo(f"[{len(reported)}/{len(names)}] {feed.name}: {outcome}", err=True)

            if _is_finished(current, names) or clock.monotonic() >= deadline:
                return current
            time.sleep(POLL_SECONDS)


def _read_status(client: ApiClient, deadline: float) -> api.AdvisoryStatus:
    """Return the status, and retry during an election or a restart."""
    while True:
        try:
            return client.call(api.get_advisory_status, ApiRequest())
        except ApiUnavailable, RequestFailed:
            if clock.monotonic() >= deadline:
                raise
        time.sleep(POLL_SECONDS)


def _is_finished(current: api.AdvisoryStatus, names: set[str]) -> bool:
    return current.matching != "running" and all(feed.checked for feed in current.feeds if feed.name in names)


def _report_outcome(current: api.AdvisoryStatus, names: set[str]) -> None:
    problems = [f"{feed.name}: {feed.problem}" for feed in current.feeds if feed.name in names and feed.problem]
    if current.error:
        problems.append(f"packages cannot be matched: {current.error}")
    if problems:
        lines = "".join(f"\n  {printable(problem)}" for problem in problems)
        raise click.ClickException(f"the setup is incomplete. Correct the following, and run it again:{lines}")

    if not _is_finished(current, names):
        click.echo("meridian: the setup has not finished. Follow it with `meridian advisories status`.", err=True)
        click.get_current_context().exit(NOT_READY)
    click.echo("The sources are synced, and all known packages are matched.", err=True)


@advisories.command("download")
@click.argument("target", metavar="DIRECTORY", type=click.Path(file_okay=False, path_type=Path))
@_ecosystem_option
@_mirror_option
@json_option
def download(target: Path, ecosystems: tuple[str, ...], mirror: str, as_json: bool) -> None:
    """Download the standard files for a closed network.

    This needs no cluster. Pass the directory to `advisories import`, or serve it for `advisories setup --mirror`.
    Run it again to continue an interrupted download.

    \b
    Examples:
      meridian advisories download ./advisories --ecosystem debian --ecosystem pypi
    """
    files = _choose_files(ecosystems, mirror)
    load_outbound_settings()

    rows = []
    for number, file in enumerate(files, 1):
        click.echo(f"[{number}/{len(files)}] {file.url}", err=True)
        path = target / file.path
        problem = ""
        try:
            directory.download_file(file.url, path)
        except (OutboundError, InspectionFailed, OSError) as error:
            problem = str(error)
        rows.append({"name": file.name, "url": file.url, "path": str(path), "problem": problem})

    if as_json:
        show_json(rows)
    else:
        show_table(["name", "path", "problem"], rows)
    if failed := [row["name"] for row in rows if row["problem"]]:
        raise click.ClickException(f"cannot download {', '.join(failed)}. Earlier copies were left as they are.")


@advisories.command("import")
@click.argument("paths", nargs=-1, required=True, type=click.Path(exists=True, path_type=Path))
@click.option("--no-wait", is_flag=True, help="Do not wait until all packages have been matched again.")
@pass_client
@json_option
def import_files(client: ApiClient, paths: tuple[Path, ...], no_wait: bool, as_json: bool) -> None:
    """Add OSV records, Alpine's secdb, EPSS scores or the KEV catalog from files or directories.

    A newer version of a file replaces its earlier import.

    \b
    Examples:
      meridian advisories import ./advisories
      meridian advisories import PyPI/all.zip Debian/all.zip epss_scores-current.csv.gz
    """
    files = []
    for path in paths:
        files += _files_in(path) if path.is_dir() else [path]
    if len(files) > api.MAX_IMPORTED_FEEDS:
        raise click.UsageError(f"at most {api.MAX_IMPORTED_FEEDS} files can be imported. Put the records in one zip.")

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


def _files_in(path: Path) -> list[Path]:
    files = []
    for file in directory.list_files(path):
        if file.suffix.lower() in directory.SUFFIXES:
            files.append(file)
        else:
            warn(f"{file} is ignored, because its name does not end in {', '.join(directory.SUFFIXES)}")
    if not files:
        raise click.ClickException(f"{path} has no files of advisories. Fill it with `meridian advisories download`.")
    return files


def _upload(client: ApiClient, files: Sequence[Path], work: str) -> list[feeds.FeedContent]:
    """Convert all files in the directory `work`, and upload their parts only if every file is valid."""
    from node.features.security.inspection.advisories.feed import convert_feed

    converted = []
    with click.progressbar(files, label="Converting", file=sys.stderr) as paths:
        for path in paths:
            output = tempfile.mkdtemp(dir=work)
            try:
                summary = convert_feed(ConvertRequest(str(path), output))
                converted.append((path, feeds.part_files(output), summary))
            except InspectionFailed as error:
                raise click.ClickException(f"{path}: {error}. Nothing was imported.") from error

    contents = []
    with click.progressbar(converted, label="Uploading", file=sys.stderr) as uploads:
        for path, parts, summary in uploads:
            digests = [client.call(api.upload_feed_part, api.FeedPart(part.read_bytes())).digest for part in parts]
            origin = click.format_filename(path)[-MAX_ORIGIN_CHARACTERS:]
            contents.append(
                feeds.FeedContent(origin, tuple(digests), summary.records, summary.skipped, summary.newest_ms)
            )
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

    if not current.feeds and current.matching == "done":
        click.echo("The cluster has no advisories. Run `meridian advisories setup`, or import some.")
        return

    rows = [
        row_of(
            feed, records=sum(feed.records.values()), updated=format_age(feed.updated), checked=format_age(feed.checked)
        )
        for feed in current.feeds
    ]
    show_table(["name", "records", "skipped", "updated", "checked", "origin", "problem"], rows)
    reason = f": {current.error}" if current.error else ""
    click.echo(f"matching: {current.matching}{reason}")
    for gap in current.stale:
        click.echo(printable(gap.detail))
