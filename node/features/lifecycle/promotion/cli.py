"""The `meridian image promote` command."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

import click
from msgspec.structs import replace

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient, ApiError
from node.client.connection import pass_client
from node.client.output import json_option, row_of, short_digest, show_json, show_table, warn
from node.client.references import with_whole_digest, without_host
from node.features.lifecycle.promotion.api import ImagePair, PromotionRequest, PromotionResult, promote_images
from node.units import format_count


@click.command("promote")
@click.argument("sources", metavar="SOURCE...", nargs=-1, required=True)
@click.option("--to", metavar="TARGET", required=True, help="REPOSITORY, REPOSITORY:TAG, or PREFIX/.")
@click.option("--tag", "tags", metavar="TAG", multiple=True, help="Set this tag instead of the source's. Repeatable.")
@click.option("--dry-run", is_flag=True, help="Check and show the changes without making them.")
@pass_client
@json_option
def promote(
    client: ApiClient, *, sources: tuple[str, ...], to: str, tags: tuple[str, ...], dry_run: bool, as_json: bool
) -> None:
    """Copy or retag images as one atomic change.

    Signatures, SBOMs and the children of an index are copied too, and no layer is uploaded. Each SOURCE is
    REPOSITORY:TAG, REPOSITORY@DIGEST, or REPOSITORY:TAG@DIGEST to fail if the tag points elsewhere. An image keeps its
    tag unless you give another. A TARGET that ends in a slash gets the last path segment of each source.

    \b
    Examples:
      meridian image promote staging/app:v1.2.0 --to prod/app
      meridian image promote staging/api:v2 staging/web:v2 --to prod/
      meridian image promote team/app:ci-481 --to team/app --tag v1.2.0 --tag stable
    """
    sources = tuple(with_whole_digest(client, without_host(client, source)) for source in sources)
    to = without_host(client, to)
    client.timeout = SLOW_TIMEOUT_SECONDS
    result = _call(client, PromotionRequest(tuple(_pairs(sources, to, tags)), dry_run))
    for image in result.images:
        for warning in image.warnings:
            warn(warning)
    if as_json:
        show_json(result)
        return

    rows = []
    for image in result.images:
        row = row_of(image, digest=short_digest(image.digest))
        rows += [row | {"tag": tag.name, "previous": short_digest(tag.previous or "")} for tag in image.tags]
        if not image.tags:
            rows.append(row)

    show_table(["source", "target", "tag", "digest", "previous"], rows)

    count = format_count(len(result.images), "image")
    click.echo(f"would promote {count} (dry run)" if dry_run else f"promoted {count}")


def _call(client: ApiClient, request: PromotionRequest) -> PromotionResult:
    """Promote the images. An error names the argument that caused it, and not its place in the request."""
    try:
        return client.call(promote_images, request)
    except ApiError as error:
        if not any(problem.field.startswith("images[") for problem in error.problems):
            raise
        arguments = {"source": "SOURCE", "target": "TARGET"}
        named = [
            replace(problem, field=arguments.get(problem.field.partition(".")[2], "")) for problem in error.problems
        ]
        raise ApiError(*named) from error


def _pairs(sources: Sequence[str], to: str, tags: Sequence[str]) -> Iterator[ImagePair]:
    """Yield each source with each of its targets."""
    target, has_tag, target_tag = to.partition(":")
    if has_tag:
        tags = (target_tag, *tags)

    for source in sources:
        repository = target
        if target.endswith("/"):
            source_repository = re.split("[:@]", source)[0]
            repository += source_repository.rpartition("/")[2]

        for tag in dict.fromkeys(tags):
            yield ImagePair(source, f"{repository}:{tag}")
        if not tags:
            yield ImagePair(source, repository)
