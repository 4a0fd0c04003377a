"""The commands `tag history` and `tag rollback`."""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Sequence
from typing import Any

import click

from consensus.model.names import RepositoryName
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.options import parse_time, yes_option
from node.client.output import json_option, row_of, show_json, show_table
from node.features.content.history.events import TagHistoryQuery, list_tag_history
from node.features.content.history.rollback import RollbackRequest, RollbackResult, roll_back_tags


def _parse_tag(ctx: click.Context, param: click.Parameter, value: str) -> tuple[str, str]:
    if not (match := re.fullmatch(r"([^:@]+):([^:@/]+)", value)):
        raise click.BadParameter(f"{value!r} does not have the form REPOSITORY:TAG")
    return match[1], match[2]


@click.command("history")
@click.argument("image", metavar="REPOSITORY:TAG", callback=_parse_tag)
@pass_client
@json_option
def history(client: ApiClient, image: tuple[str, str], as_json: bool) -> None:
    """Show the changes to a tag, newest first.

    The tag may have been deleted. The history reaches back as far as the HistoryPolicy retains events.

    \b
    Example:
      meridian tag history team/app:latest
    """
    query = TagHistoryQuery(repository=str(RepositoryName.parse(image[0])), tag=image[1])
    items = [*client.items(list_tag_history, query)]
    if as_json:
        show_json({"name": query.repository, "tag": query.tag, "items": items})
    else:
        show_table(["time", "type", "digest", "actor", "region", "detail"], [*map(row_of, items)])


@click.command("rollback")
@click.argument("image", metavar="REPOSITORY:TAG", callback=_parse_tag)
@click.option("--to", metavar="DIGEST", help="Point the tag at this manifest. The tag can be new.")
@click.option(
    "--at",
    metavar="TIME",
    callback=parse_time,
    help="Restore the tags as they were at this time: an RFC 3339 time, or a duration ago such as 15m, 2h or 3d.",
)
@click.option("--keep-new", is_flag=True, help="With --at, keep the tags that were created later.")
@click.option("--dry-run", is_flag=True, help="Show the changes without making them.")
@yes_option
@pass_client
@json_option
def rollback(
    client: ApiClient, /, image: tuple[str, str], dry_run: bool, yes: bool, as_json: bool, **target: Any
) -> None:
    """Move tags back to earlier manifests.

    Without --to and --at, this undoes the last change to the tag. A deleted manifest is restored if it is within the
    rollback window of the HistoryPolicy, which is 14 days by default.

    With --at, the repository and the tag can be globs, and tags that were created later are deleted. All tags change
    atomically. On a terminal, a rollback asks for confirmation if it has a glob or deletes a tag. If any change is
    impossible, or the tags change after the preview, nothing is rolled back and the exit code is 1.

    \b
    Examples:
      meridian tag rollback team/app:latest
      meridian tag rollback team/app:latest --to sha256:...
      meridian tag rollback 'team/**:*' --at 2h --dry-run
      meridian tag rollback 'team/**:v*' --at 2026-01-31T12:00:00Z --keep-new --yes
    """
    is_glob = any(character in "*?" for character in "".join(image))
    if target["at"] and target["to"] is not None:
        raise click.UsageError("--to and --at cannot be combined")
    if not target["at"] and (is_glob or target["keep_new"]):
        raise click.UsageError(f"{'a glob' if is_glob else '--keep-new'} needs --at")
    client.timeout, fields = SLOW_TIMEOUT_SECONDS, {"repositories": image[0], "tags": image[1], **target}
    result = client.call(roll_back_tags, RollbackRequest(**fields, dry_run=True))
    problems = [f"{each.repository}:{each.tag}: {each.problem}" for each in result.changes if each.problem]
    commit = bool(result.changes) and not problems and not dry_run
    deleted = sum(each.target is None for each in result.changes)
    count = _count(result.changes) + (f", deleting {deleted}" if deleted else "")
    ask = commit and (is_glob or deleted) and not yes and sys.stdin.isatty()
    with contextlib.redirect_stdout(sys.stderr if as_json else sys.stdout):
        if result.changes and (ask or not as_json):
            _show_changes(result)
        if ask and not click.confirm(f"Roll back {count}?", err=True):
            raise click.ClickException("nothing was rolled back")
    if commit:
        result = client.call(roll_back_tags, RollbackRequest(**fields, plan=result.plan))
    if as_json:
        show_json(result)
    elif not result.changes:
        click.echo("nothing to roll back")
    elif not problems:
        click.echo(f"rolled back {count}" if commit else f"would roll back {count} (dry run)")
    if problems:
        raise click.ClickException(f"cannot roll back {_count(problems)}, so nothing was changed; {problems[0]}")


def _show_changes(result: RollbackResult) -> None:
    columns = ["repository", "tag", "current", "target"]
    columns += ["restored manifests"] if any(each.restored_manifests for each in result.changes) else []
    columns += ["problem"] if any(each.problem for each in result.changes) else []
    show_table(columns, [row_of(each, target=each.target or "(deleted)") for each in result.changes])


def _count(tags: Sequence[object]) -> str:
    return "1 tag" if len(tags) == 1 else f"{len(tags)} tags"
