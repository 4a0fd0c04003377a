"""The commands `tag history` and `tag rollback`."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Sequence
from datetime import datetime

import click
import msgspec

from consensus.model.globs import has_wildcard
from consensus.model.names import RepositoryName
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.options import can_ask, parse_principal, parse_time, yes_option
from node.client.output import format_age, json_option, row_of, short_digest, show_json, show_table, warn
from node.client.references import ReferenceParts, split_reference, with_whole_digest
from node.features.content.history.events import TagHistoryQuery, list_tag_history
from node.features.content.history.rollback import RollbackRequest, RollbackResult, roll_back_tags


def _parse_tag(client: ApiClient, text: str) -> ReferenceParts:
    parts = split_reference(client, text)
    if not parts.tag or ":" in parts.tag or "/" in parts.tag:
        raise click.BadParameter(f"{text!r} does not have the form REPOSITORY:TAG")
    return parts


def _require_digest(client: ApiClient, parts: ReferenceParts) -> None:
    """Raise ClickException unless the last change to the tag has the digest that was given with it."""
    changes = client.call(list_tag_history, TagHistoryQuery(parts.repository, parts.tag, limit=1)).items
    if not changes or changes[0].digest != parts.digest:
        raise click.ClickException(
            f"the last change to {parts.repository}:{parts.tag} is not {parts.digest}; to move the tag there, use --to"
        )


@click.command("history")
@click.argument("image", metavar="REPOSITORY:TAG")
@pass_client
@json_option
def history(client: ApiClient, image: str, as_json: bool) -> None:
    """Show the changes to a tag, newest first.

    The tag may have been deleted. The history reaches back as far as the cluster retains events.

    \b
    Example:
      meridian tag history team/app:latest
    """
    repository, tag, _ = _parse_tag(client, image)
    query = TagHistoryQuery(repository=str(RepositoryName.parse(repository)), tag=tag)
    items = list(client.items(list_tag_history, query))
    if as_json:
        show_json({"name": query.repository, "tag": query.tag, "items": items})
    else:
        rows = [row_of(event, time=format_age(event.time)) for event in items]
        show_table(["time", "type", "digest", "actor", "region", "detail"], rows)


@click.command("rollback")
@click.argument("image", metavar="REPOSITORY:TAG")
@click.option("--to", metavar="DIGEST", help="Point the tag at this manifest. The tag can be new.")
@click.option(
    "--at",
    metavar="TIME",
    callback=parse_time,
    help="Restore the tags as they were at this time: an RFC 3339 time, or a duration ago such as 15m, 2h or 3d.",
)
@click.option("--by", metavar="PRINCIPAL", help="Undo only the changes of this principal, such as robot:ci.")
@click.option("--keep-new", is_flag=True, help="With --at or --by, keep the tags that were created later.")
@click.option("--dry-run", is_flag=True, help="Show the changes without making them.")
@yes_option
@pass_client
@json_option
def rollback(  # noqa: PLR0913
    client: ApiClient,
    *,
    image: str,
    to: str | None,
    at: datetime | None,
    by: str | None,
    keep_new: bool,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Move tags back to earlier manifests.

    Without options, this undoes the last change to the tag. A deleted manifest is restored if it is within the
    rollback window, which is 14 days by default.

    With --at, the repository and the tag can be globs, and tags that were created later are deleted. All tags change
    atomically. On a terminal, a rollback asks for confirmation if it has a glob, deletes a tag, or has a warning about
    an admission policy. If any change is impossible, or the tags change after the preview, nothing is rolled back and
    the exit code is 1.

    --by takes globs too. It undoes that principal's changes since --at, or else in the whole history. A tag that
    someone else has changed since is listed and left alone.

    \b
    Examples:
      meridian tag rollback team/app:latest
      meridian tag rollback team/app:latest --to sha256:...
      meridian tag rollback 'team/**:*' --at 2h --dry-run
      meridian tag rollback 'team/**:v*' --at 2026-01-31T12:00:00Z --keep-new --yes
      meridian tag rollback 'team/**:*' --by robot:ci --at 2d
    """
    parts = _parse_tag(client, image)
    repositories, tags, digest = parts
    if at and to is not None:
        raise click.UsageError("--to and --at cannot be combined")
    if by is not None and to is not None:
        raise click.UsageError("--to and --by cannot be combined")
    is_glob = has_wildcard(repositories + tags)
    if not (at or by) and (is_glob or keep_new):
        raise click.UsageError(f"{'a glob' if is_glob else '--keep-new'} needs --at or --by")
    if digest:
        _require_digest(client, parts)
    if to:
        to = with_whole_digest(client, f"{repositories}@{to}").partition("@")[2]

    principal = None if by is None else parse_principal(by)
    request = RollbackRequest(repositories, tags, to=to, at=at, by=principal, keep_new=keep_new, dry_run=dry_run)
    _roll_back(client, request, is_glob=is_glob, may_ask=not yes and can_ask(), as_json=as_json)


def _roll_back(client: ApiClient, request: RollbackRequest, *, is_glob: bool, may_ask: bool, as_json: bool) -> None:
    """Preview the rollback, ask for confirmation if it is risky, and then make exactly the previewed changes."""
    client.timeout = SLOW_TIMEOUT_SECONDS
    result = client.call(roll_back_tags, msgspec.structs.replace(request, dry_run=True))
    problems = [f"{change.repository}:{change.tag}: {change.problem}" for change in result.changes if change.problem]
    deleted = sum(change.target is None for change in result.changes)
    count = _count(result.changes)
    if deleted:
        count += f", deleting {deleted}"

    warnings = dict.fromkeys(change.warning for change in result.changes if change.warning)
    will_commit = bool(result.changes) and not problems and not request.dry_run
    must_ask = will_commit and may_ask and (is_glob or deleted or warnings)
    with contextlib.redirect_stdout(sys.stderr if as_json else sys.stdout):
        if result.changes and (must_ask or not as_json):
            _show_changes(result)
        if must_ask or not as_json:
            _show_skipped(result)
        for warning in warnings:
            warn(warning)
        if must_ask and not click.confirm(f"Roll back {count}?", err=True):
            raise click.ClickException("nothing was rolled back")
    if will_commit:
        result = client.call(roll_back_tags, msgspec.structs.replace(request, plan=result.plan))

    if as_json:
        show_json(result)
    elif not result.changes:
        click.echo("nothing to roll back")
    elif not problems:
        click.echo(f"rolled back {count}" if will_commit else f"would roll back {count} (dry run)")
    if problems:
        raise click.ClickException(f"cannot roll back {_count(problems)}, so nothing was changed; {problems[0]}")


def _show_changes(result: RollbackResult) -> None:
    columns = ["repository", "tag", "current", "target"]
    if any(change.restored_manifests for change in result.changes):
        columns.append("restored manifests")
    if any(change.problem for change in result.changes):
        columns.append("problem")

    rows = []
    for change in result.changes:
        target = short_digest(change.target) if change.target else "(deleted)"
        rows.append(row_of(change, current=short_digest(change.current or ""), target=target))
    show_table(columns, rows)


def _show_skipped(result: RollbackResult) -> None:
    for tag in result.skipped:
        change = f"set it to {short_digest(tag.current)}" if tag.current else "deleted it"
        click.echo(f"{tag.repository}:{tag.tag} is left alone, because {tag.actor} has {change} since")


def _count(tags: Sequence[object]) -> str:
    return "1 tag" if len(tags) == 1 else f"{len(tags)} tags"
