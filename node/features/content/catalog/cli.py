"""The commands that list the registry's repositories, tags and manifests."""

from __future__ import annotations

import click

from node.client.api import ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, row_of, show_json, show_table
from node.client.references import repository_of
from node.features.content.catalog import api
from node.units import format_size


@click.group("repo")
def repo() -> None:
    """List, rename and delete repositories, and show their READMEs and rules."""


@repo.command("list")
@pass_client
@json_option
def list_repositories(client: ApiClient, as_json: bool) -> None:
    """List repositories, sorted by name.

    SIZE counts each blob of a repository once, including blobs that await garbage collection.

    \b
    Examples:
      meridian repo list
      meridian repo list --server http://127.0.0.1:5101 --json
    """
    repositories = list(client.items(api.list_repositories, api.RepositoryQuery()))
    if as_json:
        show_json({"repositories": [repository.name for repository in repositories], "items": repositories})
    else:
        rows = [
            row_of(repository, repository=repository.name, size=format_size(repository.size_bytes))
            for repository in repositories
        ]
        show_table(["repository", "tags", "manifests", "size", "updated"], rows)


@click.group("image")
def image() -> None:
    """Inspect, compare, import and export images."""


@image.command("list")
@click.argument("repository")
@click.option("--untagged", is_flag=True, help="List only the manifests that no tag points to.")
@pass_client
@json_option
def list_manifests(client: ApiClient, repository: str, untagged: bool, as_json: bool) -> None:
    """List the manifests of a repository, including untagged ones.

    The children of an image index and referrers such as signatures are usually untagged.

    \b
    Examples:
      meridian image list team/app
      meridian image list team/app --untagged --json
    """
    repository = str(repository_of(client, repository))
    query = api.ManifestQuery(repository=repository)
    manifests = list(client.items(api.list_manifests, query))
    if untagged:
        manifests = [manifest for manifest in manifests if not manifest.tags]

    if as_json:
        show_json({"name": repository, "items": manifests})
    else:
        rows = [
            row_of(manifest, tags=",".join(manifest.tags), size=format_size(manifest.size_bytes))
            for manifest in manifests
        ]
        show_table(["digest", "tags", "size", "pushed", "pushed by"], rows)


@click.group("tag")
def tag() -> None:
    """List, delete and roll back tags."""
