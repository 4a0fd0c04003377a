"""The commands that list the registry's repositories, tags and images."""

from __future__ import annotations

import click

from node.client.api import ApiClient
from node.client.connection import pass_client
from node.client.output import format_age, json_option, row_of, short_digest, show_json, show_table
from node.client.references import repository_of
from node.features.content.catalog import api
from node.units import format_size


@click.group("repo")
def repo() -> None:
    """List, rename and delete repositories, and show their READMEs and rules."""


@repo.command("list")
@click.option("--project", default="", help="List only the repositories of this project.")
@click.option("--deleted", is_flag=True, help="List those that `meridian repo restore` can bring back instead.")
@pass_client
@json_option
def list_repositories(client: ApiClient, project: str, deleted: bool, as_json: bool) -> None:
    """List repositories, sorted by name.

    SIZE counts each blob of a repository once, including blobs that await garbage collection.

    \b
    Examples:
      meridian repo list
      meridian repo list --project payments --json
      meridian repo list --deleted
    """
    if deleted:
        _list_deleted(client, project, as_json=as_json)
        return

    repositories = list(client.items(api.list_repositories, api.RepositoryQuery(project=project)))
    if as_json:
        show_json({"repositories": [repository.name for repository in repositories], "items": repositories})
    else:
        rows = [
            row_of(
                repository,
                repository=repository.name,
                size=format_size(repository.size_bytes),
                updated=format_age(repository.updated),
            )
            for repository in repositories
        ]
        show_table(["repository", "tags", "size", "updated"], rows)


def _list_deleted(client: ApiClient, project: str, *, as_json: bool) -> None:
    repositories = list(client.items(api.list_deleted_repositories, api.RepositoryQuery(project=project)))
    if as_json:
        show_json({"repositories": [repository.name for repository in repositories], "items": repositories})
    else:
        rows = [
            row_of(repository, repository=repository.name, deleted=format_age(repository.deleted))
            for repository in repositories
        ]
        show_table(["repository", "tags", "manifests", "deleted"], rows)


@click.group("image")
def image() -> None:
    """Show, scan, promote, import and delete images."""


@image.command("list")
@click.argument("repository")
@click.option("--untagged", is_flag=True, help="List only the images without a tag, with their full digests.")
@click.option("--all", "with_parts", is_flag=True, help="Also list each platform, signature and SBOM.")
@pass_client
@json_option
def list_images(client: ApiClient, repository: str, untagged: bool, with_parts: bool, as_json: bool) -> None:
    """List the images of a repository, including untagged ones.

    An index with its platforms and signatures is one image. SIZE includes all platforms.

    \b
    Examples:
      meridian image list team/app
      meridian image list team/app --untagged --json
    """
    repository = str(repository_of(client, repository))
    query = api.ManifestQuery(repository=repository, only_images=not with_parts)
    manifests = list(client.items(api.list_manifests, query))
    if untagged:
        manifests = [manifest for manifest in manifests if not manifest.tags]

    if as_json:
        show_json({"name": repository, "items": manifests})
    elif untagged:
        show_table(["digest", "size", "pushed"], [_image_row(manifest, manifest.digest) for manifest in manifests])
    else:
        rows = [_image_row(manifest, short_digest(manifest.digest)) for manifest in manifests]
        show_table(["digest", "tags", "size", "pushed", "pushed by"], rows)


def _image_row(manifest: api.ManifestSummary, digest: str) -> dict[str, object]:
    size = format_size(manifest.size_bytes)
    return row_of(manifest, digest=digest, tags=", ".join(manifest.tags), size=size, pushed=format_age(manifest.pushed))


@click.group("tag")
def tag() -> None:
    """List, delete and roll back tags."""
