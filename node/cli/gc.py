"""The `meridian gc` commands, which show what garbage collection will delete and when."""

from __future__ import annotations

import click

from node.cli.client import SLOW_TIMEOUT_SECONDS, ApiClient, pass_client
from node.cli.output import json_option, row_of, show_json, show_table
from node.features.gc.preview import get_gc_status
from node.schemas.api import ApiRequest
from node.units import format_duration, format_size


@click.group("gc")
def gc() -> None:
    """Inspect garbage collection."""


@gc.command("status")
@pass_client
@json_option
def status(client: ApiClient, as_json: bool) -> None:
    """Show unreferenced blobs that are due for deletion.

    Garbage collection runs automatically, and this command changes nothing. A blob that no manifest references is
    marked, and is deleted gc.grace_seconds later unless it is pushed, mounted or referenced again before then.
    The blobs of a deleted manifest count as referenced until the rollback window of the HistoryPolicy has passed.

    A blob that several repositories share is counted in each. Its disk space is freed when the last one drops it.

    \b
    Examples:
      meridian gc status
      meridian gc status --json
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    result = client.call(get_gc_status, ApiRequest())
    if as_json:
        show_json(result)
        return
    suffix = "" if result.complete else " or more"
    click.echo(f"unreferenced blobs: {result.blobs}{suffix}, {format_size(result.size_bytes)}{suffix}")
    if not result.grace_seconds:
        click.echo("gc.grace_seconds is 0: no blobs are deleted, provided that the leader has the same setting")
    elif result.blobs:
        click.echo(f"grace period: {format_duration(result.grace_seconds)}; marked for deletion: {result.marked}")
    if result.repositories:
        rows = [row_of(each, bytes=format_size(each.size_bytes)) for each in result.repositories]
        show_table(["repository", "blobs", "bytes"], rows)
