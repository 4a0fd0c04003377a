"""The commands `meridian drill history` and `meridian drill evidence`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from datetime import datetime
from itertools import takewhile
from pathlib import Path

import click

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import connect, connection_options, pass_client
from node.client.options import parse_time
from node.client.output import json_option, printable, show_json, show_table, warn
from node.errors import ChainBroken
from node.features.operations.drills.api import DrillRunQuery, list_drill_runs
from node.features.operations.drills.evidence.api import EvidenceQuery, get_drill_evidence
from node.features.operations.drills.evidence.files import PAGE_FILE, REPORTS_DIRECTORY, Verified, verify_files
from node.features.operations.drills.history import HistoryRow, history_row
from node.units import format_count, format_duration

_FILE_NAME = re.compile(rf"({REPORTS_DIRECTORY}/)?[0-9A-Za-z][0-9A-Za-z.-]*")
MAX_FILE_BYTES = 256 * 1024 * 1024
_FILE_MANAGER_FILES = (".DS_Store", "Thumbs.db", "desktop.ini")  # Opening a directory can create them.
_PUBLIC_KEY = re.compile(r"[0-9a-f]{64}")
_SINCE_HELP = "The start of the period: a duration ago such as 90d, or an RFC 3339 time."


@click.command()
@click.option("--since", metavar="DURATION", callback=parse_time, help=_SINCE_HELP)
@json_option
@pass_client
def history(client: ApiClient, since: datetime | None, as_json: bool) -> None:
    """List the runs of drills, newest first, including the skipped ones.

    The cluster keeps a run as long as its events. A recovery time that was not measured is shown as -, or as null.
    """
    runs = client.items(list_drill_runs, DrillRunQuery())
    if since:
        runs = takewhile(lambda run: datetime.fromisoformat(run.updated) >= since, runs)
    rows = [history_row(run) for run in runs]

    if as_json:
        show_json(rows)
    elif rows:
        columns = ["id", "started", "drill", "region", "result", "pull rto", "push rto", "by", "reason"]
        show_table(columns, [_cells(row) for row in rows])
    else:
        click.echo("no drill has run in this period" if since else "no drill has run")


def _cells(row: HistoryRow) -> dict[str, object]:
    return {
        "id": row.id,
        "started": f"{row.started[:16]}Z",
        "drill": row.drill,
        "region": row.region,
        "result": row.state,
        "pull rto": format_duration(row.pull_rto_seconds),
        "push rto": format_duration(row.push_rto_seconds),
        "by": row.started_by,
        "reason": row.reason,
    }


@click.command()
@click.option("--since", metavar="DURATION", callback=parse_time, help=f"{_SINCE_HELP} The default is 90d.")
@click.option(
    "--output", metavar="DIR", type=click.Path(path_type=Path, file_okay=False), help="A new or empty directory."
)
@click.option(
    "--verify",
    metavar="DIR",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    help="Verify the evidence in this directory. This needs no cluster.",
)
@click.option(
    "--public-key",
    "keys",
    metavar="KEY",
    multiple=True,
    help="Trust only this key, instead of the one that the evidence names. Can be repeated.",
)
@connection_options
def evidence(since: datetime | None, output: Path | None, verify: Path | None, keys: Sequence[str]) -> None:
    """Write the signed evidence of a period for an auditor, or verify it.

    index.html shows the drills, their recovery times, the verified backups and the replication objectives. Writing it
    needs the permissions audit and inspect. The verification exits with 1 if any file was altered, removed or added.

    \b
    Examples:
      meridian drill evidence --since 90d --output evidence
      meridian drill evidence --verify evidence --public-key KEY
    """
    trusted = [_parse_key(key) for key in keys]
    try:
        if output and not verify:
            _export(since, output, trusted)
        elif verify and not (output or since):
            _verify(verify, trusted)
        else:
            raise click.UsageError("give either --since and --output, or --verify")
    except OSError as error:
        raise click.ClickException(f"cannot use {error.filename}: {error.strerror}") from error


def _parse_key(text: str) -> str:
    key = text.removeprefix("\N{BYTE ORDER MARK}").strip().lower()
    if not _PUBLIC_KEY.fullmatch(key):
        raise click.UsageError(f"--public-key takes the key itself, which has 64 hexadecimal digits, and not {text!a}")
    return key


def _export(since: datetime | None, directory: Path, keys: Sequence[str]) -> None:
    if directory.exists() and any(directory.iterdir()):
        raise click.UsageError(f"{directory} is not empty. Evidence needs a directory of its own, so choose a new one.")

    with closing(connect(click.get_current_context())) as client:
        client.timeout = SLOW_TIMEOUT_SECONDS
        reply = client.call(get_drill_evidence, EvidenceQuery(since.isoformat() if since else ""))
    files = {name: text.encode() for name, text in reply.files.items() if _FILE_NAME.fullmatch(name)}
    verified = _checked(files, keys, "the cluster's evidence")

    for name, content in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)

    click.echo(f"wrote {directory / PAGE_FILE}: {_describe(verified)}")
    click.echo(f"It is signed with the key {verified.checkpoint.key}. Give that to the auditor separately.")
    if verified.evidence.trimmed_until:
        warn(
            f"the audit trail begins at {verified.evidence.trimmed_until}, so earlier runs are missing. To keep them "
            "longer, raise history.event_retention in ClusterSettings."
        )


class _LazyFiles(Mapping[str, bytes]):
    """Files that are read only when they are needed. One that the evidence does not list may have any size."""

    def __init__(self, paths: Mapping[str, Path]) -> None:
        self._paths = paths

    def __getitem__(self, name: str) -> bytes:
        with self._paths[name].open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
        if len(content) > MAX_FILE_BYTES:
            raise ChainBroken(f"{name} was altered: it is larger than any file of evidence")
        return content

    def __contains__(self, name: object) -> bool:
        return name in self._paths

    def __iter__(self) -> Iterator[str]:
        return iter(self._paths)

    def __len__(self) -> int:
        return len(self._paths)


def _verify(directory: Path, keys: Sequence[str]) -> None:
    paths = {}
    for path in directory.rglob("*"):
        name = path.relative_to(directory).as_posix()
        if path.name in _FILE_MANAGER_FILES and path.is_file():
            warn(printable(f"{name} is not part of the evidence, and was ignored. File managers create such files."))
        elif path.is_file():
            paths[name] = path
    verified = _checked(_LazyFiles(paths), keys, str(directory))

    click.echo(f"{directory} is intact: {_describe(verified)}")
    key = verified.checkpoint.key
    if keys:
        click.echo(f"It is signed with the key {key}, which you gave with --public-key.")
    else:
        click.echo(f"It is signed with the key {key}, which was taken from the evidence itself.")
        warn("anyone can sign with a new key. Get the cluster's key separately, and give it with --public-key.")


def _checked(files: Mapping[str, bytes], keys: Sequence[str], name: str) -> Verified:
    try:
        return verify_files(files, keys)
    except ChainBroken as error:
        raise click.ClickException(printable(f"{name} failed its verification: {error}")) from error


def _describe(verified: Verified) -> str:
    evidence, checkpoint = verified
    runs = format_count(len(evidence.runs), "run")
    period = f"from {evidence.trimmed_until or evidence.since} to {evidence.until}"
    return printable(f"{runs} of the cluster {checkpoint.cluster_id} {period}, with checkpoint {checkpoint.cursor}")
