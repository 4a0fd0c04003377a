"""The `meridian repo upstreams` command."""

from __future__ import annotations

import click

from node.client.api import ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, row_of, show_json, show_table
from node.features.external.upstreams.api import list_upstreams
from node.schemas.api import ApiRequest

CHECK_TIMEOUT_SECONDS = 40.0


@click.command("upstreams")
@pass_client
@json_option
def upstreams(client: ApiClient, as_json: bool) -> None:
    """Check the login to each registry that the pull-through cache fetches from.

    MEMBER fetches from the upstream. An upstream is a resource of the kind Upstream: create it with `meridian apply`.

    \b
    Examples:
      meridian repo upstreams
    """
    client.timeout = CHECK_TIMEOUT_SECONDS
    items = client.call(list_upstreams, ApiRequest()).items
    if as_json:
        show_json(items)
    else:
        show_table(["name", "url", "prefix", "state", "member", "error"], list(map(row_of, items)))
