"""The commands `apply`, `get`, `delete` and `export`, which manage resources of any kind."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import click
import msgspec
import yaml

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient, ApiError
from node.client.connection import pass_client
from node.client.output import json_option, row_of, show_json, show_table, warn
from node.features.content.resources import api
from node.features.content.resources.documents import InvalidDocuments, SourceDocument, read_documents
from node.schemas.api import ApiRequest
from node.schemas.resources import ApplyRequest, ApplyResult, ResourceChange, ResourceDocument

_DIFF_COLORS = {"+": "green", "-": "red", "@": "cyan"}

_dry_run_option = click.option("--dry-run", is_flag=True, help="Show a diff and any warnings, and change nothing.")


@click.command("apply")
@click.option(
    "--filename",
    "-f",
    "paths",
    multiple=True,
    required=True,
    type=click.Path(exists=True, allow_dash=True, path_type=Path),
    help="A YAML or JSON file, a directory, or - for standard input. Can be repeated.",
)
@_dry_run_option
@click.option("--prune", is_flag=True, help="Delete the resources of this owner that are not in the input.")
@click.option("--owner", metavar="NAME", default="", help="The owner of the documents that do not name one.")
@pass_client
@json_option
def apply(client: ApiClient, *, paths: Sequence[Path], dry_run: bool, prune: bool, owner: str, as_json: bool) -> None:
    """Create or replace resources from files.

    All documents take effect together, or none does. A directory stands for the *.yaml, *.yml and *.json files in it
    and below it, except hidden ones. `meridian get` lists the kinds.

    A document that has a `version` is applied only if the resource still has that version. A secret field that a
    document omits keeps its value. Without --owner, --prune deletes only resources that have no owner.

    \b
    Example document:
      kind: ReplicationRule
      name: releases
      spec: {repositories: ["team/**"], tags: ["v*"], regions: [eu, us]}

    \b
    Examples:
      meridian apply -f rules.yaml --dry-run
      meridian apply -f resources/ --owner platform --prune
      meridian export --server 127.0.0.1:5101 | meridian apply -f -
    """
    try:
        documents = read_documents(paths)
        if prune and not documents:  # The program that produces the input may have failed.
            raise click.ClickException("the input has no documents, so --prune is refused; use `meridian delete`")
        resources = tuple(document.resource for document in documents)
        result = _apply(client, ApplyRequest(resources=resources, owner=owner, prune=prune, dry_run=dry_run), documents)
    except InvalidDocuments as error:
        click.echo("\n".join(error.args), err=True)
        raise click.ClickException("nothing was applied") from error
    _show_result(result, as_json=as_json)


def _apply(client: ApiClient, request: ApplyRequest, documents: Sequence[SourceDocument]) -> ApplyResult:
    """Send the request. Raises InvalidDocuments if the server reports errors in specific documents."""
    if not documents:
        return ApplyResult(dry_run=request.dry_run, changes=(), warnings=(), notes=())
    client.timeout = SLOW_TIMEOUT_SECONDS
    try:
        return client.call(api.apply_resources, request)
    except ApiError as error:
        lines = []
        for problem in error.problems:
            match = re.fullmatch(r"resources\[([0-9]+)\]\.?(.*)", problem.field, re.DOTALL)
            if not match:
                raise
            position, field = match.groups()
            lines.append(documents[int(position)].error(field, problem.message))
        raise InvalidDocuments(*lines) from error


@click.command("get")
@click.argument("kind", required=False)
@click.argument("name", required=False)
@click.option("--output", "-o", type=click.Choice(["table", "yaml", "json"]), default="table", help="Output format.")
@pass_client
@json_option
def get(client: ApiClient, kind: str | None, name: str | None, output: str, as_json: bool) -> None:
    """Show resources, or list the kinds.

    KIND is not case-sensitive, and may be plural. NAME selects one resource, which can also be written as KIND/NAME.
    Secret fields are never shown.

    You can edit the YAML or JSON output and apply it. It includes each resource's version, so the edit fails if the
    resource has changed in the meantime.

    \b
    Examples:
      meridian get
      meridian get replicationrules
      meridian get ReplicationRule releases -o yaml > releases.yaml
    """
    items: Sequence[msgspec.Struct]
    kind, name = _split_reference(kind, name) if kind else (None, None)
    if kind is None:
        kinds = client.call(api.list_kinds, ApiRequest()).items
        items = kinds
        columns = ["kind", "description"]
        rows = [row_of(known, kind=known.name, description=_first_sentence(known.schema)) for known in kinds]
    else:
        if name is None:
            resources = client.items(api.list_resources, api.ResourcesQuery(kind=kind))
            items = list(resources)
        else:
            items = [client.call(api.get_resource, api.ResourceQuery(kind=kind, name=name))]
        columns = ["kind", "name", "owner", "version", "updated", "updated by"]
        rows = list(map(row_of, items))

    if as_json or output == "json":
        show_json(items if name is None else items[0])
    elif output == "yaml":
        click.echo(_to_yaml(items), nl=False)
    else:
        show_table(columns, rows)


@click.command("delete")
@click.argument("kind")
@click.argument("name", required=False, metavar="NAME")
@click.option("--version", metavar="N", type=click.IntRange(1), help="Fail unless the resource has this version.")
@_dry_run_option
@pass_client
@json_option
def delete(
    client: ApiClient, *, kind: str, name: str | None, version: int | None, dry_run: bool, as_json: bool
) -> None:
    """Delete a resource.

    KIND and NAME identify the resource, as in `meridian get`.

    \b
    Examples:
      meridian delete ReplicationRule releases
      meridian delete ResidencyRule hr --version 4711 --dry-run
    """
    kind, name = _split_reference(kind, name)
    if name is None:
        raise click.UsageError("Missing argument 'NAME'.")
    client.timeout = SLOW_TIMEOUT_SECONDS
    deletion = api.ResourceDeletion(kind=kind, name=name, version=version, dry_run=dry_run)
    _show_result(client.call(api.delete_resource, deletion), as_json=as_json)


@click.command("export")
@click.argument("kinds", metavar="[KIND]...", nargs=-1)
@click.option("--output", "-o", type=click.Choice(["yaml", "json"]), default="yaml", help="Output format.")
@pass_client
def export(client: ApiClient, kinds: Sequence[str], output: str) -> None:
    """Print all resources as input for `meridian apply`.

    KIND limits the output to some kinds. The output is sorted, and has no versions, times or secret fields, so equal
    resources give equal output. Exits with code 3 if the node cannot confirm that it is up to date. To export
    images, use `meridian image export`.

    \b
    Examples:
      meridian export > resources.yaml
      meridian export ReplicationRule ResidencyRule -o json
    """
    client.linearizable = True
    resources: list[ResourceDocument] = []
    for kind in kinds:
        resources += client.items(api.list_resources, api.ResourcesQuery(kind=kind))
    if not kinds:
        resources += client.items(api.list_all_resources, api.AllResourcesQuery())

    found = {(resource.kind, resource.name): _without_metadata(resource) for resource in resources}
    documents = [found[key] for key in sorted(found)]
    if output == "json":
        show_json(documents)
    else:
        click.echo(_to_yaml(documents), nl=False)


def _split_reference(kind: str, name: str | None) -> tuple[str, str | None]:
    """Accept KIND/NAME, which is how `apply` and `events` print a resource."""
    reference = kind if name is None else f"{kind}/{name}"
    match = re.fullmatch(r"(?P<kind>[^/]+)(/(?P<name>[^/]+))?", reference)
    if not match:
        raise click.UsageError("expected KIND NAME or KIND/NAME")
    return match["kind"], match["name"]


def _show_result(result: ApplyResult, *, as_json: bool) -> None:
    if as_json:
        show_json(result)
    else:
        for change in result.changes:
            click.echo(f"{change.kind}/{change.name} {change.action}{' (dry run)' if result.dry_run else ''}")
            if result.dry_run:
                _show_diff(change)
        for note in result.notes:
            click.echo(f"note: {note}")
    for warning in result.warnings:
        warn(warning)


def _show_diff(change: ResourceChange) -> None:
    old = _to_yaml([_without_metadata(change.before)]) if change.before else ""
    new = _to_yaml([_without_metadata(change.after)]) if change.after else ""
    name = f"{change.kind}/{change.name}"
    for line in difflib.unified_diff(old.splitlines(), new.splitlines(), f"current/{name}", f"new/{name}", lineterm=""):
        click.secho(line, fg=_DIFF_COLORS.get(line[0]))  # click removes the colors unless it writes to a terminal.
    for secret in change.changed_secrets:
        click.echo(f"secret spec.{secret} changes (its value is not shown)")


def _without_metadata(document: ResourceDocument) -> ResourceDocument:
    return msgspec.structs.replace(document, version=None, updated="", updated_by="")


def _to_yaml(documents: Iterable[msgspec.Struct]) -> str:
    return yaml.safe_dump_all(map(msgspec.to_builtins, documents), sort_keys=False, width=120)


def _first_sentence(schema: dict[str, Any]) -> str:
    description = " ".join(schema.get("description", "").split())
    return description.partition(". ")[0].rstrip(".")
