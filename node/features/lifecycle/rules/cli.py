"""The `meridian tag rules` command."""

from __future__ import annotations

import click

from consensus.model.names import RepositoryName, Tag
from node.client.api import ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, row_of, show_json, show_table
from node.client.references import split_reference
from node.features.lifecycle.rules import api


@click.command("rules")
@click.argument("image", metavar="REPOSITORY[:TAG]")
@pass_client
@json_option
def show_rules(client: ApiClient, image: str, as_json: bool) -> None:
    """Show the tag rules and quotas that apply to a repository or a tag.

    Neither the repository nor the tag needs to exist.

    \b
    Examples:
      meridian tag rules team/app
      meridian tag rules team/app:v1.2.0
    """
    repository, tag, _ = split_reference(client, image)
    query = api.RulesQuery(str(RepositoryName.parse(repository)), str(Tag.parse(tag)) if tag else "")
    result = client.call(api.get_repository_rules, query)
    if as_json:
        show_json(result)
        return
    show_table(["kind", "name", "effect"], list(map(row_of, result.rules)))
    if tag:
        click.echo(f"forbidden changes to {image}: {', '.join(result.forbidden) or 'none'}")
