"""Prints resources, and the changes to them, on the command line."""

from __future__ import annotations

import difflib
import textwrap
from collections.abc import Iterable

import click
import msgspec
import yaml

from consensus.model.projects import qualified_name
from node.client.output import show_json, warn
from node.client.previews import show_impact
from node.features.content.resources.blocked_tags import BlockedTags, show_blocked_tags
from node.features.content.resources.documents import (
    to_mapping,
)
from node.schemas.resources import ApplyResult, ResourceChange, ResourceDocument

_DIFF_COLORS = {"+": "green", "-": "red", "@": "cyan"}


def format_reference(resource: ResourceChange | ResourceDocument) -> str:
    """Return KIND/[PROJECT/]NAME."""
    return f"{resource.kind}/{qualified_name(resource.project, resource.name)}"


def show_result(result: ApplyResult, blocked: BlockedTags | None = None, *, as_json: bool) -> None:
    """Print the changes, with their diffs in a dry run, and the warnings."""
    if as_json:
        admission = {"admission": blocked} if blocked else {}
        show_json(msgspec.structs.asdict(result) | admission)
    else:
        for change in result.changes:
            click.echo(f"{format_reference(change)} {change.action}{' (dry run)' if result.dry_run else ''}")
            if result.dry_run:
                show_diff(change)
                _show_effective_spec(change)
        has_changes = any(change.action != "unchanged" for change in result.changes)
        if has_changes:
            show_impact(result.impact)
        if blocked:
            show_blocked_tags(blocked)
        for note in result.notes:
            click.echo(f"note: {note}")
    for warning in result.warnings:
        warn(warning)


def show_diff(change: ResourceChange) -> None:
    """Print a unified diff of a resource, and the names of the secrets that change."""
    old = to_yaml([without_metadata(change.before)]) if change.before else ""
    new = to_yaml([without_metadata(change.after)]) if change.after else ""
    name = format_reference(change)
    for line in difflib.unified_diff(old.splitlines(), new.splitlines(), f"current/{name}", f"new/{name}", lineterm=""):
        click.secho(line, fg=_DIFF_COLORS.get(line[0]))  # click removes the colors unless it writes to a terminal.
    for secret in change.changed_secrets:
        click.echo(f"secret spec.{secret} changes (its value is not shown)")


def _show_effective_spec(change: ResourceChange) -> None:
    if change.effective_spec and change.action != "unchanged":
        click.echo("effective spec, with defaults:")
        click.echo(textwrap.indent(change.effective_yaml(), "  "), nl=False)


def without_metadata(document: ResourceDocument) -> ResourceDocument:
    """Return a document without its version and its last change."""
    return msgspec.structs.replace(document, version=None, updated="", updated_by="")


def to_yaml(documents: Iterable[msgspec.Struct]) -> str:
    """Return a YAML stream."""
    return yaml.safe_dump_all(map(to_mapping, documents), sort_keys=False, width=120)
