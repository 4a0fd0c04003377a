"""The `meridian repo quotas` and `meridian tag rules` commands."""

from __future__ import annotations

from collections.abc import Callable

import click

from consensus.model.names import RepositoryName, Tag
from node.client.api import ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, row_of, show_json, show_table
from node.client.references import split_reference
from node.features.lifecycle.rules import api
from node.units import format_size


@click.command("quotas")
@click.option("--project", default="", help="Show the limits of this project, including the built-in ones.")
@pass_client
@json_option
def list_quotas(client: ApiClient, project: str, as_json: bool) -> None:
    """List the quotas with their usage and limits.

    SIZE counts shared layers once, and SAVED is how much more they would need if each image had its own copy. USED
    counts the repositories that are not empty. METADATA is the space in every member's database, including deleted
    images that can still be restored. DELETED is the size of the deleted layers that are still stored. A row named
    PROJECT/** has a project's default quota and built-in limits. Create quotas with `meridian apply`.

    \b
    Examples:
      meridian repo quotas
      meridian repo quotas --project payments
    """
    items = list(client.items(api.list_quotas, api.QuotaQuery(project=project)))
    if as_json:
        show_json({"items": items})
        return

    rows = [
        {
            "quota": quota.name,
            "repositories": ",".join(quota.repositories),
            "size": _usage(quota.size_bytes, quota.max_bytes, format_size),
            "tags": _usage(quota.tags, quota.max_tags, str),
            "used": _usage(quota.used_repositories, quota.max_repositories, str),
            "metadata": _usage(quota.metadata_bytes, quota.max_metadata_bytes, format_size),
            "deleted": _usage(quota.deleted_bytes, quota.max_deleted_bytes, format_size),
            "saved": format_size(quota.saved_bytes),
        }
        for quota in items
    ]
    show_table(["quota", "repositories", "size", "tags", "used", "metadata", "deleted", "saved"], rows)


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


def _usage(used: int, limit: int | None, show: Callable[[int], str]) -> str:
    percent = f" ({100 * used // limit}%)" if limit else ""
    return show(used) if limit is None else f"{show(used)} of {show(limit)}{percent}"
