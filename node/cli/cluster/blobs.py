"""The commands that show the blobs at risk and remove a member."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import click

from consensus.system import clock
from node.cli.client import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient, ApiUnavailable, pass_client
from node.cli.output import json_option, row_of, show_json, show_table, warn
from node.schemas.api import ApiRequest
from node.units import format_duration, format_size

if TYPE_CHECKING:
    from node.features.operations.members.removal import Removal
    from node.features.placement.copies.api import AffectedImage

POLL_SECONDS = 0.25
PATIENCE_SECONDS = 20.0  # How long a removal may be blocked, or its progress unknown, before the command gives up.


@click.command("blobs")
@pass_client
@json_option
def blobs(client: ApiClient, as_json: bool) -> None:
    """Show the blobs that have only one copy, and the images that cannot be pulled.

    For each member, the table shows the blobs that would be lost with its store, and the age of the oldest one.

    Exits with code 3 if a blob of an image is lost, or is only on unreachable members.

    \b
    Example:
      meridian cluster blobs
    """
    from node.features.placement.copies.api import get_blob_safety

    client.timeout = SLOW_TIMEOUT_SECONDS
    safety = client.call(get_blob_safety, ApiRequest())
    if as_json:
        show_json(safety)
    else:
        rows = [
            row_of(each, size=format_size(each.single_copy_bytes), oldest=format_duration(each.oldest_seconds))
            for each in safety.members
        ]
        show_table(["member", "region", "reachable", "leaving", "single copy blobs", "size", "oldest"], rows)
        _show_images(safety.images, truncated=safety.truncated)
    click.get_current_context().exit(NOT_READY if safety.lost_blobs or safety.unreachable_blobs else 0)


@click.command("remove")
@click.argument("member")
@click.option("--force", is_flag=True, help="Declare the member lost, and do not copy its blobs first.")
@click.option("--cancel", is_flag=True, help="Cancel a removal that is not complete.")
@pass_client
@json_option
def remove(client: ApiClient, member: str, force: bool, cancel: bool, as_json: bool) -> None:
    """Remove a member from the cluster, and revoke its certificate.

    MEMBER stops taking uploads, and the blobs that only it has are copied to other members before it is removed. The
    removal continues if you interrupt the command. It is refused if it would lose the quorum or the last copy of a
    blob.

    Use --force for a member that will not come back. The command then lists the images that must be pushed again.

    \b
    Examples:
      meridian cluster remove sa-1
      meridian cluster remove eu-1 --force
    """
    from node.features.operations.members import removal

    if force and cancel:
        raise click.UsageError("--force and --cancel cannot be combined")
    client.timeout = SLOW_TIMEOUT_SECONDS
    if cancel:
        result = client.call(removal.cancel_removal, removal.MemberRequest(member=member))
    else:
        result = _wait(client, client.call(removal.remove_member, removal.RemovalRequest(member=member, force=force)))
    if as_json:
        show_json(result)
        return
    click.echo(f"{member} has been removed" if result.removed else f"{member} stays in the cluster")
    if force:
        _show_images(result.images, truncated=result.truncated)
    for warning in result.warnings:
        warn(warning)


def _wait(client: ApiClient, state: Removal) -> Removal:
    """Poll until the member has been removed, with a progress bar on a terminal."""
    from rich.console import Console
    from rich.progress import DownloadColumn, Progress

    from node.features.operations.members.removal import MemberRequest, get_removal

    name = state.member
    total = state.remaining_bytes
    healthy_at = clock.monotonic()
    columns = (*Progress.get_default_columns(), DownloadColumn())
    is_hidden = not (total and sys.stderr.isatty())
    with Progress(*columns, console=Console(stderr=True), disable=is_hidden) as progress:
        task = progress.add_task(f"copying the blobs of {name}", total=total)
        while not state.removed:
            started_at = clock.monotonic()
            with suppress(ApiUnavailable):  # The leader changes if it is the member.
                state = client.call(get_removal, MemberRequest(member=name))
                healthy_at = healthy_at if state.blocked else clock.monotonic()
            if not (state.leaving or state.removed):
                raise click.ClickException(f"the removal of {name} has been cancelled")
            if clock.monotonic() - healthy_at > PATIENCE_SECONDS:
                raise click.ClickException(
                    f"{name} has not been removed yet: {state.blocked}. "
                    "The removal continues when it can, unless you cancel it with --cancel"
                    if state.blocked
                    else f"the node at {client.server} is unavailable, so the removal of {name} cannot be confirmed. "
                    "Run `meridian cluster status` on another member"
                )
            progress.update(task, completed=max(0, total - state.remaining_bytes))
            time.sleep(0 if state.removed else POLL_SECONDS + min(5.0, clock.monotonic() - started_at))
    return state


def _show_images(images: Sequence[AffectedImage], *, truncated: bool) -> None:
    if not (images or truncated):
        click.echo("no image has a lost or unreachable blob")
        return
    click.echo("\nThese images cannot be pulled. Push them again to repair them.")
    rows = [row_of(each, tags=",".join(each.tags), members=",".join(each.members)) for each in images]
    show_table(["repository", "tags", "digest", "state", "members"], rows)
    if truncated:
        warn("the list is incomplete: run `meridian cluster blobs` again after repairing these images")
