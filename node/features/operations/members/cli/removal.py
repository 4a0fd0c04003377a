"""The `meridian node remove` command."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from contextlib import suppress

import click

from consensus.system import clock
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient, ApiUnavailable
from node.client.connection import pass_client
from node.client.output import json_option, row_of, show_json, show_table, warn
from node.features.operations.members import removal
from node.features.placement.copies.api import AffectedImage
from node.units import format_count, format_size

POLL_SECONDS = 0.25
PATIENCE_SECONDS = 20.0  # How long a removal may be blocked, or its progress unknown, before the command gives up.


@click.command("remove")
@click.argument("member")
@click.option("--force", is_flag=True, help="Declare the member lost, and do not copy its blobs first.")
@click.option("--cancel", is_flag=True, help="Cancel a removal that is not complete.")
@pass_client
@json_option
def remove(client: ApiClient, *, member: str, force: bool, cancel: bool, as_json: bool) -> None:
    """Remove a member from the cluster, and revoke its certificate.

    MEMBER stops taking uploads, and the blobs that only it has are copied to other members. Those members then read
    and verify their copies of all its blobs, and repair bad ones from it. The removal continues if you interrupt the
    command. It is refused if it would lose the quorum or the last copy of a blob.

    Use --force for a member that will not come back. The command then lists the images that must be pushed again.

    The cluster replaces the keys that the member had, in the background. `meridian doctor` reports what remains.

    \b
    Examples:
      meridian node remove sa-1
      meridian node remove eu-1 --force
    """

    if force and cancel:
        raise click.UsageError("--force and --cancel cannot be combined")
    client.timeout = SLOW_TIMEOUT_SECONDS
    if cancel:
        result = client.call(removal.cancel_removal, removal.MemberRequest(member=member))
    else:
        request = removal.RemovalRequest(member=member, force=force)
        started = client.call(removal.remove_member, request)
        result = _wait(client, started)
    if as_json:
        show_json(result)
        return

    click.echo(f"{member} has been removed" if result.removed else f"{member} stays in the cluster")
    if force:
        _show_images(result.images, truncated=result.truncated)
    for warning in result.warnings:
        warn(warning)


def _wait(client: ApiClient, state: removal.Removal) -> removal.Removal:
    """Poll until the member has been removed, with a progress bar on a terminal."""
    from rich.console import Console
    from rich.progress import Progress

    name = state.member
    total_bytes = state.remaining_bytes
    total_blobs = state.unverified_blobs
    healthy_at = clock.monotonic()
    is_hidden = not ((total_bytes or total_blobs) and sys.stderr.isatty())
    with Progress(console=Console(stderr=True), disable=is_hidden) as progress:
        copying = progress.add_task(f"copying {format_size(total_bytes)}", total=total_bytes, visible=total_bytes > 0)
        verifying = progress.add_task(f"verifying {format_count(total_blobs, 'blob')}", total=total_blobs)
        while not state.removed:
            started_at = clock.monotonic()
            with suppress(ApiUnavailable):  # The leader changes if it is the member.
                state = client.call(removal.get_removal, removal.MemberRequest(member=name))
                if not state.blocked:
                    healthy_at = clock.monotonic()
            if not (state.leaving or state.removed):
                raise click.ClickException(f"the removal of {name} has been cancelled")
            if clock.monotonic() - healthy_at > PATIENCE_SECONDS:
                raise click.ClickException(_describe_delay(state, client.server))

            progress.update(copying, completed=max(0, total_bytes - state.remaining_bytes))
            progress.update(verifying, completed=max(0, total_blobs - state.unverified_blobs))
            if not state.removed:
                request_seconds = clock.monotonic() - started_at  # A busy node is asked less often.
                time.sleep(POLL_SECONDS + min(5.0, request_seconds))
    return state


def _describe_delay(state: removal.Removal, server: str) -> str:
    if state.blocked:
        return (
            f"{state.member} has not been removed yet: {state.blocked}. "
            "The removal continues when it can, unless you cancel it with --cancel"
        )
    return (
        f"the node at {server} is unavailable, so the removal of {state.member} cannot be confirmed. "
        "Run `meridian status` on another member"
    )


def _show_images(images: Sequence[AffectedImage], *, truncated: bool) -> None:
    """Print the images that cannot be pulled. With `truncated`, warn that there are more."""
    if not (images or truncated):
        click.echo("no image has a lost or unreachable blob")
        return
    click.echo("\nThese images cannot be pulled. Push them again to repair them.")
    click.echo("If a running member has lost their blobs, push to that member: see docs/how-to/repair-blobs.md.")
    rows = [
        row_of(image, image=",".join(image.tags) or image.digest, members=",".join(image.members)) for image in images
    ]
    show_table(["repository", "image", "state", "members"], rows)
    if truncated:
        warn("the list is incomplete: run `meridian status` after repairing these images")
