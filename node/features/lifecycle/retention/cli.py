"""The `meridian retention`, `meridian image pin` and `meridian image purge` commands."""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Sequence
from typing import Literal

import click

from consensus.model.projects import is_within, repositories_of
from node.access import ALL_REPOSITORIES
from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient, ApiError
from node.client.connection import pass_client
from node.client.options import Duration, can_ask, yes_option
from node.client.output import format_age, json_option, row_of, short_digest, show_json, show_table, spinner, warn
from node.client.previews import confirm_impact, dry_run_option, is_interactive, show_impact
from node.client.references import find_images, parse_image, parse_repositories, split_reference, with_whole_digest
from node.features.content.resources.options import project_option
from node.features.lifecycle.retention import api, pins
from node.features.lifecycle.retention.planner import RepositoryRemovals
from node.features.lifecycle.retention.purge import PurgeRequest, PurgeResult, purge_digest
from node.schemas.resources import ProjectRequest
from node.units import format_count, format_size

RUN_TIMEOUT_SECONDS = 3600.0
MAX_IMAGES_PER_REQUEST = 200
MAX_SHOWN_ROWS = 10  # Before a run asks for confirmation.

_repository_option = click.option(
    "--repository", "repositories", metavar="GLOB", default=ALL_REPOSITORIES, help="Include only these repositories."
)
_project_option = project_option("Include only the repositories of this project.")


def _limit_to(client: ApiClient, project: str, repositories: str) -> str:
    """Return the glob that the options --project and --repository select together."""
    repositories = parse_repositories(client, repositories)
    if not project:
        return repositories
    if repositories == ALL_REPOSITORIES:
        return repositories_of(project)
    if not is_within(repositories, project):
        raise click.UsageError(f"--repository {repositories} is not in the project {project}")
    return repositories


@click.group("retention")
def retention() -> None:
    """Preview, run and undo the removal of old images.

    RetentionPolicy resources decide what is removed. They also run by themselves, once a day by default.
    """


@retention.command("run")
@_repository_option
@_project_option
@click.option("--dry-run", is_flag=True, help="Show what a run would remove and keep, and why.")
@click.option("--removed-only", is_flag=True, help="With --dry-run, leave out the tags and manifests that stay.")
@click.option("--limit", type=click.IntRange(0, api.MAX_ROWS), help="With --dry-run, the maximum number of rows.")
@click.option("--plan", metavar="TOKEN", default="", help="Remove no more than the dry run that printed this token.")
@yes_option
@pass_client
@json_option
def run(  # noqa: PLR0913
    client: ApiClient,
    *,
    repositories: str,
    project: str,
    dry_run: bool,
    removed_only: bool,
    limit: int | None,
    plan: str,
    yes: bool,
    as_json: bool,
) -> None:
    """Run all retention policies now.

    On a terminal, the command shows what it would remove and asks first. A script is not asked. If a repository would
    lose an unusual share of its tags and images, a script removes nothing and gets exit code 1, unless --yes is given.

    In a dry run, a row without a tag is an untagged image, a child of an index, or a signature.

    `meridian apply -f FILE --dry-run` previews a policy before you apply it.

    \b
    Examples:
      meridian retention run --dry-run --project payments
      meridian retention run --repository team/app --yes
    """
    repositories = _limit_to(client, project, repositories)
    if dry_run:
        max_rows = api.MAX_ROWS if limit is None else limit
        _show_preview(client, repositories, removed_only=removed_only, limit=max_rows, as_json=as_json)
        return
    if removed_only or limit is not None:
        raise click.UsageError("--removed-only and --limit need --dry-run")

    if not yes and can_ask():
        shown = _preview(client, repositories, "remove", MAX_SHOWN_ROWS)
        if any(removals.unusual or is_interactive() for removals in shown.repositories):
            with contextlib.redirect_stdout(sys.stderr):
                _show_rows(shown)
            _confirm(f"Remove {_describe(shown.repositories)}?")
            plan = plan or shown.plan
            yes = True

    client.timeout = RUN_TIMEOUT_SECONDS
    with spinner("Removing images"):
        result = client.call(api.run_retention, api.RetentionRequest(repositories, plan, confirm=yes))

    _warn_of(result.unknown_regions)
    if as_json:
        show_json(result)
    elif result.id is None:
        click.echo("nothing to remove")
    else:
        click.echo(f"removed {_counts(result.tags, result.manifests)}")
        if result.skipped:
            click.echo(f"kept {result.skipped} more, because something changed during the run")
        click.echo(f"to undo this: meridian retention undo {result.id}")


@retention.command("history")
@project_option("Show only what the runs did in this project.")
@pass_client
@json_option
def history(client: ApiClient, project: str, as_json: bool) -> None:
    """List the last runs that removed something or needed confirmation, newest first.

    HELD lists the repositories that a scheduled run left alone because of an unusual share. Confirm their removals
    with `meridian retention run`.

    \b
    Example:
      meridian retention history
    """
    runs = client.call(api.list_retention_runs, ProjectRequest(project=project)).items
    if as_json:
        show_json({"items": runs})
        return

    rows = []
    for past_run in runs:
        held = ", ".join(removals.repository for removals in past_run.held)
        rows.append(row_of(past_run, started=format_age(past_run.started), held=held))
    show_table(["id", "started", "actor", "tags", "manifests", "finished", "undone", "held"], rows)


@retention.command("undo")
@click.argument("run_id", metavar="ID", type=click.IntRange(1))
@_repository_option
@_project_option
@pass_client
@json_option
def undo(client: ApiClient, run_id: int, repositories: str, project: str, as_json: bool) -> None:
    """Restore the tags, images and signatures that a run removed.

    This works within the rollback window, which is 14 days by default. Restored tags keep their
    age, so correct the policy or pin the images before the next run.

    \b
    Example:
      meridian retention undo 4711
    """
    client.timeout = RUN_TIMEOUT_SECONDS
    with spinner("Restoring images"):
        result = client.call(
            api.undo_retention_run,
            api.UndoRequest(run_id, _limit_to(client, project, repositories)),
        )
    if as_json:
        show_json(result)
    else:
        click.echo(f"restored {_counts(result.tags, result.manifests)}")
    if result.skipped:
        warn(f"skipped {format_count(result.skipped, 'item')} that already exist or are beyond the rollback window")


@click.group("pin")
def pin() -> None:
    """Protect images that are in use from retention policies.

    The word `create` is optional before an image. `meridian get pins` lists the pins.
    """


@pin.command("create")
@click.argument("images", metavar="REF...", nargs=-1, required=True)
@click.option(
    "--ttl",
    "seconds",
    default="30d",
    show_default=True,
    type=Duration(),
    help="How long the protection lasts.",
)
@click.option("--reason", default="", help="A note, such as where the image runs.")
@pass_client
@json_option
def create_pins(client: ApiClient, images: tuple[str, ...], seconds: float, reason: str, as_json: bool) -> None:
    """Pin images, or renew your pins on them.

    REF is REPOSITORY:TAG or REPOSITORY@DIGEST. A pin protects the image that the tag points to now, with its tags,
    children and signatures. If some images cannot be pinned, the others still are, and the exit code is 1.

    \b
    Example:
      meridian image pin create team/app:ci-118 --ttl 7d --reason "runs in production"
    """
    references = [parse_image(client, image) for image in images]
    parsed = [pins.PinnedImage(str(repository), str(reference)) for repository, reference in references]

    client.timeout = SLOW_TIMEOUT_SECONDS
    created: list[pins.PinRecord] = []
    problems: list[str] = []
    for start in range(0, len(parsed), MAX_IMAGES_PER_REQUEST):
        batch = tuple(parsed[start : start + MAX_IMAGES_PER_REQUEST])
        try:
            result = client.call(pins.pin_images, pins.PinRequest(batch, round(seconds), reason))
            created += result.items
            problems += result.problems
        except ApiError as error:
            if len(parsed) <= MAX_IMAGES_PER_REQUEST:
                raise
            problems.append(error.message)

    _show_pins(created, as_json=as_json)
    for problem in problems:
        warn(problem)
    if problems:
        raise click.ClickException("some images were not pinned")


@pin.command("delete")
@click.argument("name")
@dry_run_option
@yes_option
@pass_client
@json_option
def delete_pin(client: ApiClient, name: str, *, dry_run: bool, yes: bool, as_json: bool) -> None:
    """Delete a pin by the name that `meridian get pins` shows.

    \b
    Example:
      meridian image pin delete auto-3f1c9a7e5b2d48c6a0e1f7b9
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    request = pins.UnpinRequest(name, dry_run)
    confirm_impact(client, pins.remove_pin, request, skip=yes or dry_run)
    removed = client.call(pins.remove_pin, request)
    if as_json:
        show_json(removed)
    else:
        click.echo(f"deleted the pin on {removed.repository}@{removed.digest}{' (dry run)' if dry_run else ''}")
        show_impact(removed.impact)


@click.command("purge")
@click.argument("digest", metavar="[REPOSITORY@]DIGEST")
@click.option("--force", is_flag=True, help="Delete immutable tags too.")
@click.option("--dry-run", is_flag=True, help="Show what would be deleted.")
@yes_option
@pass_client
@json_option
def purge(client: ApiClient, *, digest: str, force: bool, dry_run: bool, yes: bool, as_json: bool) -> None:
    """Permanently delete an image or a layer from all regions.

    Use this after a secret has leaked. Every image that contains the digest is deleted too, in all repositories unless
    one is given. A purge cannot be undone, so it asks for confirmation, and needs --yes without a terminal.

    Exits with code 3 if a member has not confirmed that it deleted the bytes. Repeat the command to check again.

    \b
    Examples:
      meridian image purge sha256:... --dry-run
      meridian image purge team/app@sha256:... --force --yes
    """
    repositories = ALL_REPOSITORIES
    if re.search(r"sha(256|512):[0-9a-f]{0,11}$", digest):  # The start of a layer's digest could match another image.
        raise click.UsageError("a purge cannot be undone, so give at least 12 characters of the digest")
    if "@" in digest or "/" in digest:
        repositories, _, digest = split_reference(client, digest)
        if not digest:
            raise click.UsageError(f"a purge needs a digest, which `meridian tag list {repositories}` shows")
        _, _, digest = with_whole_digest(client, f"{repositories}@{digest}").partition("@")
    elif found := find_images(client, digest):
        digest = found.digest

    client.timeout = RUN_TIMEOUT_SECONDS
    if not (dry_run or yes):
        if not can_ask():
            raise click.UsageError("a purge cannot be undone; check it with --dry-run, and then add --yes")
        with contextlib.redirect_stdout(sys.stderr):
            _show_purge(client.call(purge_digest, PurgeRequest(digest, repositories, force, dry_run=True)))
        _confirm("Delete this permanently?")

    result = client.call(purge_digest, PurgeRequest(digest, repositories, force, dry_run=dry_run))
    if as_json:
        show_json(result)
    else:
        _show_purge(result)
    click.get_current_context().exit(NOT_READY if result.pending else 0)


def _show_preview(client: ApiClient, repositories: str, *, removed_only: bool, limit: int, as_json: bool) -> None:
    result = _preview(client, repositories, "remove" if removed_only else "all", limit)
    if as_json:
        show_json(result)
        return
    _show_rows(result)
    if not result.repositories:
        may_be_covered = result.total_items or removed_only
        click.echo("nothing to remove" if may_be_covered else "nothing to remove: no policy covers any image")
        return

    option = "" if repositories == ALL_REPOSITORIES else f" --repository '{repositories}'"
    click.echo(f"would remove {_describe(result.repositories)}")
    click.echo(f"to remove no more than this: meridian retention run{option} --plan {result.plan}")


def _preview(client: ApiClient, glob: str, show: Literal["all", "remove"], limit: int) -> api.RetentionPreview:
    client.timeout = RUN_TIMEOUT_SECONDS
    with spinner("Evaluating the policies"):
        result = client.call(api.preview_retention, api.RetentionQuery(glob, show, limit))

    _warn_of(result.unknown_regions)
    if result.undated_tags:
        warn(
            f"keeping {format_count(result.undated_tags, 'imported tag')} without a usable time. To let a policy "
            "remove such tags, set `undated_tags: oldest` in it"
        )

    if result.undo_warning:
        warn(result.undo_warning)
    for removals in result.repositories:
        if removals.unusual:
            warn(f"a run needs confirmation: in {removals.repository}, {removals.unusual}")
    return result


def _show_rows(result: api.RetentionPreview) -> None:
    if result.items:
        rows = [row_of(decision, digest=short_digest(decision.digest)) for decision in result.items]
        show_table(["repository", "tag", "digest", "action", "reason"], rows)
    if result.total_items > len(result.items):
        click.echo(f"{format_count(result.total_items - len(result.items), 'more row')} not shown")


def _warn_of(unknown_regions: Sequence[str]) -> None:
    for region in unknown_regions:
        warn(f"region {region} has not reported its pulls, so last-pull rules remove nothing until it does")


def _show_pins(items: Sequence[pins.PinRecord], *, as_json: bool) -> None:
    if as_json:
        show_json({"items": items})
    else:
        rows = [
            row_of(record, expires=format_age(record.expires), digest=short_digest(record.digest)) for record in items
        ]
        show_table(["name", "repository", "digest", "expires", "actor", "reason"], rows)


def _show_purge(result: PurgeResult) -> None:
    rows = []
    for content in result.repositories:
        tags = [f"{tag} (immutable)" if tag in content.immutable_tags else tag for tag in content.tags]
        rows.append(row_of(content, tags=", ".join(tags), manifests=len(content.manifests), blobs=len(content.blobs)))

    show_table(["repository", "tags", "manifests", "blobs"], rows)
    if result.dry_run:
        click.echo("this would be deleted permanently (dry run)")
    elif result.pending:
        click.echo("this can no longer be pulled, but the deletion of its bytes is pending; repeat the purge to check")
    else:
        click.echo("this was deleted permanently from these repositories and the current members' stores; however:")

    for pending in result.pending:
        warn(f"{pending.member} may still have the bytes: {pending.reason}")
    for description in result.other_copies:
        click.echo(f"- {description}")
    for blob in result.shared_blobs:
        warn(f"blob {blob.digest} stays, because {blob.repository} still has it. If it is affected, purge it too")


def _describe(repositories: Sequence[RepositoryRemovals]) -> str:
    tags = sum(removals.tags for removals in repositories)
    manifests = sum(removals.manifests for removals in repositories)
    size_bytes = sum(removals.size_bytes for removals in repositories)
    return f"{_counts(tags, manifests)}, with up to {format_size(size_bytes)} of blobs"


def _counts(tags: int, manifests: int) -> str:
    return f"{format_count(tags, 'tag')} and {format_count(manifests, 'manifest')}"


def _confirm(question: str) -> None:
    if not click.confirm(question, err=True):
        raise click.ClickException("nothing was removed")
