"""The `meridian promote` command."""

from __future__ import annotations

import re

import click

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, row_of, show_json, show_table, warn
from node.features.lifecycle.promotion.api import ImagePair, PromotionRequest, promote_images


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
      meridian promote staging/app:v1.2.0 --to prod/app
      meridian promote staging/api:v2 staging/web:v2 --to prod/
      meridian promote team/app:ci-481 --to team/app --tag v1.2.0 --tag stable
    """
    target, has_tag, tag = to.partition(":")
    suffixes = [f":{each}" for each in dict.fromkeys((tag, *tags) if has_tag else tags)] or [""]
    pairs = []
    for source in sources:
        segment = re.split("[:@]", source)[0].rpartition("/")[2] if target.endswith("/") else ""
        pairs += [ImagePair(source, f"{target}{segment}{suffix}") for suffix in suffixes]
    client.timeout = SLOW_TIMEOUT_SECONDS
    result = client.call(promote_images, PromotionRequest(tuple(pairs), dry_run))
    for warning in (warning for image in result.images for warning in image.warnings):
        warn(warning)
    if as_json:
        show_json(result)
        return
    rows = [
        row_of(image, tag=each and each.name, digest=image.digest[:19], previous=each and (each.previous or "")[:19])
        for image in result.images
        for each in image.tags or (None,)
    ]
    show_table(["source", "target", "tag", "digest", "previous", "manifests", "attachments"], rows)
    count = "1 image" if len(result.images) == 1 else f"{len(result.images)} images"
    click.echo(f"would promote {count} (dry run)" if dry_run else f"promoted {count}")
