"""The `meridian cluster blobs` command, which shows the blobs at risk."""

from __future__ import annotations

from collections.abc import Sequence

import click

from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, row_of, show_json, show_table, warn
from node.features.placement.copies.api import AffectedImage, get_blob_safety
from node.schemas.api import ApiRequest
from node.units import format_duration, format_size


@click.command("blobs")
@pass_client
@json_option
def blobs(client: ApiClient, as_json: bool) -> None:
    """Show the blobs that have only one copy, and the images that cannot be pulled.

    For each member, the table shows the blobs that would be lost with its store, and the age of the oldest one. The
    line below it shows the value of default_copies that is in effect. A copy that a replication rule or a pull has
    made counts too, but only about 50,000 blobs are checked for those, newest first.

    Exits with code 3 if a blob of an image is lost, or is only on unreachable members.

    \b
    Example:
      meridian cluster blobs
    """

    client.timeout = SLOW_TIMEOUT_SECONDS
    safety = client.call(get_blob_safety, ApiRequest())
    if as_json:
        show_json(safety)
    else:
        rows = [
            row_of(member, size=format_size(member.single_copy_bytes), oldest=format_duration(member.oldest_seconds))
            for member in safety.members
        ]
        show_table(["member", "region", "reachable", "leaving", "single copy blobs", "size", "oldest"], rows)
        click.echo(f"default_copies: {safety.default_copies} (change it in ClusterSettings, or with a DurabilityRule)")
        show_images(safety.images, truncated=safety.truncated)
    click.get_current_context().exit(NOT_READY if safety.lost_blobs or safety.unreachable_blobs else 0)


def show_images(images: Sequence[AffectedImage], *, truncated: bool) -> None:
    """Print the images that cannot be pulled. With `truncated`, warn that there are more."""
    if not (images or truncated):
        click.echo("no image has a lost or unreachable blob")
        return
    click.echo("\nThese images cannot be pulled. Push them again to repair them.")
    click.echo("If a running member has lost their blobs, push to that member: see docs/how-to/repair-blobs.md.")
    rows = [row_of(image, tags=",".join(image.tags), members=",".join(image.members)) for image in images]
    show_table(["repository", "tags", "digest", "state", "members"], rows)
    if truncated:
        warn("the list is incomplete: run `meridian cluster blobs` again after repairing these images")
