"""The `meridian repo mirrors` command, which shows the state of mirrors."""

from __future__ import annotations

import click

from node.client.api import ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, row_of, show_json, show_table
from node.features.external.mirrors import status
from node.schemas.api import ApiRequest


@click.command("mirrors")
@pass_client
@json_option
def list_mirrors(client: ApiClient, as_json: bool) -> None:
    """Show each mirror's state, backlog, last error and failed images.

    A mirror copies images to another registry. It is a resource of the kind Mirror: create it with `meridian apply`.

    \b
    Examples:
      meridian repo mirrors
    """
    mirrors = client.call(status.list_mirrors, ApiRequest()).items
    if as_json:
        show_json(mirrors)
        return

    show_table(
        ["name", "target", "state", "member", "backlog", "failed", "skipped", "error"], list(map(row_of, mirrors))
    )

    rows = []
    for mirror in mirrors:
        rows += [row_of(image, mirror=mirror.name, result="failed") for image in mirror.failed_images]

    for mirror in mirrors:
        rows += [row_of(image, mirror=mirror.name, result="skipped") for image in mirror.skipped_images]
    if rows:
        click.echo()
        show_table(["mirror", "image", "result", "reason"], rows)
