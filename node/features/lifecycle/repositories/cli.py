"""The commands that describe and rename repositories, and that delete and restore repositories, images and tags."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import redirect_stdout, suppress
from typing import BinaryIO

import click
from msgspec.structs import replace

from consensus.errors import InvalidName
from consensus.model import globs
from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.repositories import MAX_README_CHARACTERS
from consensus.system.text import decode
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.options import can_ask, yes_option
from node.client.output import json_option, row_of, show_json, show_table
from node.client.previews import show_impact
from node.client.references import parse_image, parse_repositories, split_reference
from node.features.content.catalog.images import describe_image
from node.features.lifecycle.repositories import deletion, descriptions, rename, tags
from node.features.lifecycle.repositories.images import ImageDeletion, ImageRestoreRequest, delete_image, restore_image
from node.schemas.api import MAX_PAGE_SIZE
from node.schemas.images import ImageQuery
from node.schemas.impact import Impact
from node.units import format_count

_dry_run_option = click.option("--dry-run", is_flag=True, help="Show the consequences without making the change.")


@click.command("update")
@click.argument("repository")
@click.option("--description", metavar="TEXT", help="Set the description: one line of up to 200 characters.")
@click.option(
    "--readme",
    type=click.File("rb"),
    metavar="FILE",
    help="Set the README from a Markdown file of up to 30,000 characters, or from standard input with -.",
)
@_dry_run_option
@pass_client
@json_option
def update(
    client: ApiClient,
    *,
    repository: str,
    description: str | None,
    readme: BinaryIO | None,
    dry_run: bool,
    as_json: bool,
) -> None:
    """Set the description and the README of a repository.

    An empty text removes the old one. The console shows the README without raw HTML and images.

    \b
    Example:
      meridian repo update team/app --description "The shop's API" --readme README.md
    """
    if description is None and readme is None:
        raise click.UsageError("give --description or --readme")

    name = _repository(client, repository)
    request = descriptions.DescriptionUpdate(name, description, _read_readme(readme) if readme else None, dry_run)
    result = client.call(descriptions.set_repository_description, request)
    if as_json:
        show_json(result)
    else:
        click.echo(f"would update {name} (dry run)" if dry_run else f"updated {name}")


@click.command("rename")
@click.argument("old")
@click.argument("new")
@_dry_run_option
@yes_option
@pass_client
@json_option
def rename_repository(client: ApiClient, *, old: str, new: str, dry_run: bool, yes: bool, as_json: bool) -> None:
    """Rename a repository, together with its history.

    Only administrators can do this. The change is atomic, and OLD stops working at once. NEW must have no images, not
    even deleted ones. Tag rules, quotas and residency rules can refuse it. On a terminal, it asks for confirmation.

    \b
    Examples:
      meridian repo rename team/app team/api --dry-run
      meridian repo rename team/app team/api
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    request = rename.RenameRequest(_repository(client, old), _repository(client, new), dry_run)
    subject = f"{request.repository} to {request.target}"
    must_ask = not (yes or dry_run) and can_ask()
    if must_ask:
        preview = client.call(rename.rename_repository, replace(request, dry_run=True))
        _confirm(f"Rename {subject}?", preview.consequences, preview.impact)

    result = client.call(rename.rename_repository, request)
    if as_json:
        show_json(result)
        return
    click.echo(f"would rename {subject} (dry run)" if dry_run else f"renamed {subject}")
    if not must_ask:
        click.echo("\n".join(result.consequences))
    show_impact(result.impact)


@click.command("delete")
@click.argument("repository")
@_dry_run_option
@yes_option
@pass_client
@json_option
def delete_repository(client: ApiClient, repository: str, dry_run: bool, yes: bool, as_json: bool) -> None:
    """Delete a repository with all of its images.

    An immutable tag or a pin prevents this. `meridian repo restore` undoes it within the rollback window. Without a
    terminal, the command needs --yes.

    \b
    Examples:
      meridian repo delete team/app --dry-run
      meridian repo delete team/app --yes
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    name = _repository(client, repository)
    request = deletion.RepositoryDeletionRequest(name, dry_run)
    must_ask = not (yes or dry_run)
    if must_ask:
        preview = client.call(deletion.delete_repository, replace(request, dry_run=True))
        _confirm(f"Delete {name}?", preview.consequences)

    result = client.call(deletion.delete_repository, request)
    while result.has_more:
        click.echo(f"deleted {_content(result.tags, result.manifests)} so far", err=True)
        further = client.call(deletion.delete_repository, replace(request, deletion=result.deletion))
        result = replace(further, consequences=result.consequences)

    if as_json:
        show_json(result)
        return
    click.echo(f"would delete {name} (dry run)" if dry_run else f"deleted {name}")
    if not must_ask:
        click.echo("\n".join(result.consequences))
    if not dry_run:
        click.echo(f"To undo this, run: meridian repo restore {name} --deletion {result.deletion}")


@click.command("restore")
@click.argument("repository")
@click.option(
    "--deletion", "deletion_id", type=click.IntRange(1), metavar="ID", help="Undo this deletion, and not the newest."
)
@_dry_run_option
@pass_client
@json_option
def restore_repository(
    client: ApiClient, repository: str, deletion_id: int | None, dry_run: bool, as_json: bool
) -> None:
    """Undo the deletion of a repository.

    This restores its tags, untagged images, signatures and description within the rollback window. A tag that was
    pushed since then stays. If anything could not be restored, the exit code is 1.

    \b
    Example:
      meridian repo restore team/app
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    request = deletion.RepositoryRestoreRequest(_repository(client, repository), deletion_id, dry_run)
    result = client.call(deletion.restore_repository, request)
    while result.has_more:
        further = client.call(deletion.restore_repository, replace(request, deletion=result.deletion))
        result = replace(
            further,
            skipped_tags=result.skipped_tags + further.skipped_tags,
            skipped_manifests=result.skipped_manifests + further.skipped_manifests,
        )

    content = _content(result.tags - result.skipped_tags, result.manifests - result.skipped_manifests)
    if as_json:
        show_json(result)
    else:
        subject = f"{'a part' if result.is_partly_expired else content} of {result.repository}"
        click.echo(f"would restore {subject} (dry run)" if dry_run else f"restored {subject}")

    if result.is_partly_expired:
        raise click.ClickException(deletion.PARTLY_EXPIRED)
    if result.skipped_tags or result.skipped_manifests:
        skipped = _content(result.skipped_tags, result.skipped_manifests)
        outcome = "would not be restored" if dry_run else "were not restored"
        raise click.ClickException(f"{skipped} {outcome}, because they were pushed again, expired or purged")


@click.command("delete")
@click.argument("image")
@_dry_run_option
@yes_option
@pass_client
@json_option
def delete_whole_image(client: ApiClient, image: str, dry_run: bool, yes: bool, as_json: bool) -> None:
    """Delete an image with its tags, platforms and signatures.

    IMAGE is REPOSITORY:TAG or REPOSITORY@DIGEST. All tags of the image are deleted, and its share of the quota is free
    at once. A platform that another index, a tag or a pin needs stays. The output has the command that undoes the
    deletion within the rollback window. Without a terminal, the command needs --yes.

    \b
    Examples:
      meridian image delete team/app:v1 --dry-run
      meridian image delete team/app@sha256:3f1a9c07be52 --yes
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    repository, digest = _resolve_image(client, image)
    name = f"{repository}@{digest}"
    request = ImageDeletion(repository, digest, dry_run=dry_run)
    must_ask = not (yes or dry_run)
    if must_ask:
        preview = client.call(delete_image, replace(request, dry_run=True))
        _confirm(f"Delete {name}?", preview.consequences)

    result = client.call(delete_image, request)
    if as_json:
        show_json(result)
        return
    click.echo(f"would delete {name} (dry run)" if dry_run else f"deleted {name}")
    if not must_ask:
        click.echo("\n".join(result.consequences))
    for part in result.kept:
        click.echo(f"kept {repository}@{part}")
    if not dry_run:
        click.echo(f"To undo this, run: {result.undo}")


@click.command("restore")
@click.argument("image", metavar="REPOSITORY@DIGEST")
@_dry_run_option
@pass_client
@json_option
def restore_untagged_image(client: ApiClient, image: str, dry_run: bool, as_json: bool) -> None:
    """Undo the deletion of an untagged image.

    This restores it with its platforms and signatures within the rollback window. `meridian tag restore` restores an
    image together with its tag.

    \b
    Example:
      meridian image restore team/app@sha256:3f1a9c07be52
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    parts = split_reference(client, image)
    if not parts.digest:
        raise click.UsageError(f"{image!r} has no digest. `meridian tag restore` restores a tag.")

    digest = _deleted_digest(client, parts.repository, parts.digest)
    result = client.call(restore_image, ImageRestoreRequest(parts.repository, digest, dry_run))
    name = f"{result.repository}@{result.digest}"
    if as_json:
        show_json(result)
    else:
        click.echo(f"would restore {name} (dry run)" if dry_run else f"restored {name}")


@click.command("delete")
@click.argument("images", metavar="REPOSITORY:TAG...", nargs=-1, required=True)
@_dry_run_option
@yes_option
@pass_client
@json_option
def delete_tags(client: ApiClient, images: tuple[str, ...], dry_run: bool, yes: bool, as_json: bool) -> None:
    """Delete tags, either all of them or none.

    The images stay available by their digests. `meridian tag restore` undoes this within the rollback window. Without
    a terminal, the command needs --yes. It takes up to 1,000 tags.

    \b
    Example:
      meridian tag delete team/app:pr-17 team/web:pr-17 --yes
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    selected = tuple(_tag(client, image) for image in images)
    must_ask = not (yes or dry_run)
    if must_ask:
        preview = client.call(tags.delete_tags, tags.TagSelection(selected, dry_run=True))
        selected = preview.tags
        _confirm(f"Delete {format_count(len(selected), 'tag')}?", preview.consequences)

    result = client.call(tags.delete_tags, tags.TagSelection(selected, dry_run))
    if as_json:
        show_json(result)
        return
    show_table(["repository", "tag", "digest"], list(map(row_of, result.tags)))
    count = format_count(len(result.tags), "tag")
    click.echo(f"would delete {count} (dry run)" if dry_run else f"deleted {count}")
    if not must_ask:
        click.echo("\n".join(result.consequences))
    if not dry_run:
        names = " ".join(f"{deleted.repository}:{deleted.tag}" for deleted in result.tags)
        click.echo(f"To undo this, run: meridian tag restore {names}")


@click.command("restore")
@click.argument("images", metavar="REPOSITORY:TAG...", nargs=-1, required=True)
@_dry_run_option
@pass_client
@json_option
def restore_tags(client: ApiClient, images: tuple[str, ...], dry_run: bool, as_json: bool) -> None:
    """Undo the deletion of tags, either all of them or none.

    The tags must have been deleted within the rollback window, and must not exist again.

    \b
    Example:
      meridian tag restore team/app:pr-17 team/web:pr-17
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    selected = tuple(_tag(client, image) for image in images)
    result = client.call(tags.restore_tags, tags.TagSelection(selected, dry_run))
    for change in result.changes:
        if change.problem:
            raise click.ClickException(f"cannot restore {change.repository}:{change.tag}: {change.problem}")

    if as_json:
        show_json(result)
        return
    show_table(["repository", "tag", "target"], list(map(row_of, result.changes)))
    count = format_count(len(result.changes), "tag")
    click.echo(f"would restore {count} (dry run)" if dry_run else f"restored {count}")


def _repository(client: ApiClient, text: str) -> str:
    return RepositoryName.parse(parse_repositories(client, text)).value


def _resolve_image(client: ApiClient, text: str) -> tuple[str, str]:
    """Return the repository and the digest of an image."""
    parts = split_reference(client, text)
    if not (parts.tag or parts.digest):
        raise click.UsageError(f"{text!r} has no tag or digest. `meridian repo delete` deletes a whole repository.")

    repository, reference = parse_image(client, text)
    if isinstance(reference, Digest):
        return repository.value, str(reference)
    details = client.call(describe_image, ImageQuery(repository.value, reference.value))
    return repository.value, details.summary.digest


def _deleted_digest(client: ApiClient, repository: str, prefix: str) -> str:
    """Return the digest of the deleted untagged image that an abbreviation names. A whole digest is not looked up."""
    with suppress(InvalidName):
        return str(Digest.parse(prefix))

    matches = []
    after: str | None = ""
    while after is not None:
        query = deletion.RestorableQuery(repository, limit=MAX_PAGE_SIZE, images_after=after)
        page = client.call(deletion.list_deletions, query).images
        matches += [image.digest for image in page.items if image.digest.startswith(prefix)]
        after = page.next

    if len(matches) != 1:
        count = format_count(len(matches), "deleted untagged image")
        raise click.ClickException(f"{repository} has {count} whose digest starts with {prefix}. Give the whole one.")
    return matches[0]


def _tag(client: ApiClient, text: str) -> tags.SelectedTag:
    parts = split_reference(client, text)
    if not parts.tag:
        raise click.UsageError(f"{text!r} does not have the form REPOSITORY:TAG")
    if globs.has_wildcard(parts.repository + parts.tag):
        raise click.UsageError(
            f"{text!r} has a wildcard, but this command takes exact tags, which `meridian tag list` shows. "
            "A RetentionPolicy removes tags by a pattern, and `meridian tag rollback` restores them by one."
        )
    return tags.SelectedTag(parts.repository, parts.tag, parts.digest or None)


def _read_readme(file: BinaryIO) -> str:
    too_long = click.UsageError(f"the README has more than {MAX_README_CHARACTERS:,} characters")
    max_bytes = 4 * (MAX_README_CHARACTERS + 1)  # A character takes up to 4 bytes, and a byte order mark 3.
    content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise too_long

    text = decode(content, "the README").replace("\r\n", "\n")
    if len(text) > MAX_README_CHARACTERS:
        raise too_long
    return text


def _confirm(question: str, consequences: Sequence[str], impact: Impact | None = None) -> None:
    if not can_ask():
        raise click.UsageError("nothing was changed: add --yes to confirm, or --dry-run to see the consequences")
    click.echo("\n".join(consequences), err=True)
    with redirect_stdout(sys.stderr):
        show_impact(impact)
    if not click.confirm(question, err=True):
        raise click.ClickException("nothing was changed")


def _content(tag_count: int, manifest_count: int) -> str:
    return f"{format_count(tag_count, 'tag')} and {format_count(manifest_count, 'manifest')}"
