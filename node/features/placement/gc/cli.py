"""The `meridian admin gc` commands, which show what garbage collection will delete, and what it keeps."""

from __future__ import annotations

from functools import partial

import click

from consensus.model.members import MAX_MEMBERS
from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.options import can_ask, yes_option
from node.client.output import json_option, row_of, show_json, show_table, warn
from node.features.placement.gc.erasure import ERASE_SECONDS
from node.features.placement.gc.preview import get_gc_status
from node.features.placement.gc.unknown import (
    UnknownContentQuery,
    UnknownContentReport,
    UnknownCountQuery,
    delete_unknown_blobs,
    get_unknown_blobs,
)
from node.schemas.api import ApiRequest
from node.units import format_duration, format_size


@click.group("gc")
def gc() -> None:
    """Inspect garbage collection and unknown blobs."""


@gc.command("status")
@pass_client
@json_option
def status(client: ApiClient, as_json: bool) -> None:
    """Show unreferenced blobs that are due for deletion.

    Garbage collection runs automatically, and this command changes nothing. A blob that no manifest references is
    marked, and is deleted one grace period later unless it is pushed, mounted or referenced again before then.
    The blobs of a deleted manifest count as referenced until the rollback window has passed.
    To change the grace period, set gc_grace with `meridian edit ClusterSettings`.

    A blob that several repositories share is counted in each. Its disk space is freed when the last one drops it.

    \b
    Examples:
      meridian admin gc status
      meridian admin gc status --json
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    result = client.call(get_gc_status, ApiRequest())
    if as_json:
        show_json(result)
        return

    suffix = "" if result.complete else " or more"
    click.echo(f"unreferenced blobs: {result.blobs}{suffix}, {format_size(result.size_bytes)}{suffix}")
    if not result.grace_seconds:
        click.echo("the grace period is 0, so no blobs are deleted: see gc_grace in ClusterSettings")
    else:
        click.echo(f"grace period: {format_duration(result.grace_seconds)}; marked for deletion: {result.marked}")
    if result.repositories:
        rows = [row_of(repository, bytes=format_size(repository.size_bytes)) for repository in result.repositories]
        show_table(["repository", "blobs", "bytes"], rows)


@gc.command("unknown")
@click.option("--member", default="", help="Scan only this member's store.")
@click.option("--delete", is_flag=True, help="Delete the unknown blobs permanently.")
@yes_option
@pass_client
@json_option
def unknown(client: ApiClient, member: str, delete: bool, yes: bool, as_json: bool) -> None:
    """Show or delete stored blobs that the log does not know.

    Interrupted pushes leave such blobs. So does a log that is older than its store, and they may then be the only
    copies of newer images. Garbage collection therefore keeps them. With --json, up to 100 are named for each member.

    Exits with code 3 if a store was not scanned completely.

    \b
    Examples:
      meridian admin gc unknown
      meridian admin gc unknown --member eu-1 --delete
    """
    client.timeout = MAX_MEMBERS * ERASE_SECONDS
    count = partial(client.call, get_unknown_blobs, UnknownCountQuery(member, ERASE_SECONDS))
    if delete and not yes:
        if as_json or not can_ask():
            raise click.UsageError("the deletion cannot be undone; check it without --delete, and then add --yes")
        _show_unknown(count())
        click.confirm("Delete these blobs permanently?", abort=True)

    report = client.call(delete_unknown_blobs, UnknownContentQuery(member, ERASE_SECONDS)) if delete else count()
    if as_json:
        show_json(report)
    else:
        _show_unknown(report)
    click.get_current_context().exit(NOT_READY if any(content.problem for content in report.members) else 0)


def _show_unknown(report: UnknownContentReport) -> None:
    rows = [row_of(content, bytes=format_size(content.size_bytes)) for content in report.members if content.store_id]
    show_table(["member", "region", "blobs", "objects", "bytes", "deleted"], rows)
    for content in report.members:
        if content.problem:
            warn(f"the store of {content.member} was not scanned completely: {content.problem}")
        if content.recent_blobs:
            warn(
                f"{content.recent_blobs} of the blobs on {content.member} are too new to delete: a push may need them. "
                "Try again in ten minutes"
            )
