"""The `meridian upstream` command."""

from __future__ import annotations

import click

from node.client.api import ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, row_of, show_json, show_table
from node.features.registries.upstreams.api import list_upstreams
from node.schemas.api import ApiRequest

CHECK_TIMEOUT_SECONDS = 40.0


@click.group("upstream")
def upstream() -> None:
    """Inspect the registries that the pull-through cache fetches from.

    An upstream is a resource of the kind Upstream, which you create with `meridian apply`.
    """


@upstream.command("list")
@pass_client
@json_option
def list_command(client: ApiClient, as_json: bool) -> None:
    """Log in to each upstream, and show the result and the member that fetches from it.

    \b
    Examples:
      meridian upstream list
    """
    client.timeout = CHECK_TIMEOUT_SECONDS
    items = client.call(list_upstreams, ApiRequest()).items
    if as_json:
        show_json(items)
    else:
        show_table(["name", "url", "prefix", "state", "member", "error"], [*map(row_of, items)])
