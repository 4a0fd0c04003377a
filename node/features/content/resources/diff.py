"""The command `diff`, which reports how the cluster has drifted from the files that define it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import click
import msgspec

from node.client.api import ApiClient
from node.client.connection import pass_client
from node.client.output import json_option, show_json, warn
from node.features.content.resources import api
from node.features.content.resources.apply import apply_files, owner_option, paths_option
from node.features.content.resources.options import project_option
from node.features.content.resources.output import format_reference, show_diff
from node.schemas.resources import MANUAL_OWNER, ApplyRequest, ResourceChange, ResourceDocument


class Drift(msgspec.Struct, frozen=True):
    """The differences between files and the cluster.

    Attributes:
        changes: The changes that `apply --prune` would make.
        unowned: The other resources that have no owner, and so belong to no pipeline.
        manual: The other resources that commands and the console have made. They do not count as drift.
    """

    changes: list[ResourceChange]
    unowned: list[ResourceDocument]
    manual: list[ResourceDocument]


@click.command("diff")
@paths_option
@owner_option
@project_option("The project of the documents that do not name one. Nothing outside it is compared.")
@pass_client
@json_option
def diff(client: ApiClient, *, paths: Sequence[Path], owner: str, project: str, as_json: bool) -> None:
    """Show how the cluster differs from files.

    Shows what `meridian apply --prune` would change with the same options, and the resources that have no owner and
    are not in the files. Exits with 1 if there is any. It changes nothing. Secrets are compared, but never shown.

    Accounts, projects and role bindings that commands or the console have made have the owner `manual`. They are
    listed too, but do not change the exit code.

    \b
    Examples:
      meridian diff -f resources/ --owner platform
      meridian diff -f registry/ --project payments
    """
    client.linearizable = True
    options = ApplyRequest(resources=(), owner=owner, prune=bool(owner or project), dry_run=True, project=project)
    result = apply_files(client, paths, options, yes=True)

    compared = {format_reference(change) for change in result.changes}
    stored = client.items(api.list_all_resources, api.AllResourcesQuery(project=project))
    others = [resource for resource in stored if not resource.read_only and format_reference(resource) not in compared]
    drift = Drift(
        changes=[change for change in result.changes if change.action != "unchanged"],
        unowned=[resource for resource in others if not resource.owner],
        manual=[resource for resource in others if resource.owner == MANUAL_OWNER],
    )

    if as_json:
        show_json(drift)
    else:
        _show_drift(drift)
    for warning in result.warnings:
        warn(warning)
    if drift.changes or drift.unowned:
        raise click.exceptions.Exit(1)


def _show_drift(drift: Drift) -> None:
    for change in drift.changes:
        click.echo(f"{format_reference(change)} would be {change.action}")
        show_diff(change)
    for resource in drift.unowned:
        click.echo(f"{format_reference(resource)} has no owner, and is not in the files; {_last_change(resource)}")
    for resource in drift.manual:
        click.echo(f"note: {format_reference(resource)} is managed by hand; {_last_change(resource)}")
    if not drift.changes and not drift.unowned:
        click.echo("the cluster matches the files")


def _last_change(resource: ResourceDocument) -> str:
    return f"{resource.updated_by} changed it at {resource.updated}"
