"""The commands `apply`, `get`, `edit`, `delete` and `export`, which manage resources of any kind."""

from __future__ import annotations

import difflib
import re
import tempfile
import textwrap
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import click
import msgspec
import yaml

from consensus.model.projects import NO_PROJECT, PROJECT_KIND, qualified_name
from consensus.model.rules import QUOTA_KIND
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient, ApiError
from node.client.connection import pass_client
from node.client.options import yes_option
from node.client.output import format_age, json_option, show_json, show_table, warn
from node.client.previews import confirm_impact, dry_run_option, show_impact
from node.errors import NotFound
from node.features.content.resources import api
from node.features.content.resources.blocked_tags import BlockedTags, find_blocked_tags, show_blocked_tags
from node.features.content.resources.documents import (
    InvalidDocuments,
    SourceDocument,
    describe_values,
    read_documents,
    to_mapping,
)
from node.features.content.resources.options import project_option, resolve_name
from node.features.content.resources.states import describe_state, read_with_states
from node.resources.kinds import SINGLETON_NAME
from node.resources.singletons import with_resets
from node.resources.validation import find_kind
from node.schemas.api import ApiRequest
from node.schemas.resources import ApplyRequest, ApplyResult, ResourceChange, ResourceDocument

_DIFF_COLORS = {"+": "green", "-": "red", "@": "cyan"}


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
@dry_run_option
@yes_option
@click.option("--prune", is_flag=True, help="Delete the resources of this owner that are not in the input.")
@click.option("--owner", metavar="NAME", default="", help="The owner of the documents that do not name one.")
@project_option("The project of the documents that do not name one. Nothing outside it is changed or pruned.")
@pass_client
@json_option
def apply(
    client: ApiClient,
    *,
    paths: Sequence[Path],
    dry_run: bool,
    yes: bool,
    prune: bool,
    owner: str,
    project: str,
    as_json: bool,
) -> None:
    """Create or replace resources from files.

    All documents take effect together, or none does. A directory stands for the *.yaml, *.yml and *.json files in it
    and below it, except hidden ones. `meridian explain` describes the kinds, and has an example of each.

    A document that has a `version` is applied only if the resource still has that version. A secret field that a
    document omits keeps its value. Without --owner, --prune deletes only resources that have no owner. Those of a
    project are then pruned only with --project.

    --dry-run shows a diff, each spec with its defaults, and the images that the change would block, remove, copy or
    expose. It also lists every tag that an AdmissionPolicy in the input would block if it were enforced. On a
    terminal, the command asks before a change that blocks or removes images. Scripts are not asked, but they get the
    same list on standard error if the input has an AdmissionPolicy.

    \b
    Example document:
      kind: ReplicationRule
      name: releases
      spec: {repositories: ["team/**"], tags: ["v*"], regions: [eu, us]}

    \b
    Examples:
      meridian apply -f rules.yaml --dry-run
      meridian apply -f resources/ --owner platform --prune
      meridian apply -f registry/ --project payments --prune
      meridian export --server 127.0.0.1:5101 | meridian apply -f -
    """
    try:
        documents = read_documents(paths)
        if prune and not documents:  # The program that produces the input may have failed.
            raise click.ClickException("the input has no documents, so --prune is refused; use `meridian delete`")
        resources = tuple(document.resource for document in documents)
        request = ApplyRequest(resources=resources, owner=owner, prune=prune, dry_run=dry_run, project=project)
        result = _apply(client, request, documents, yes=yes)
    except InvalidDocuments as error:
        click.echo("\n".join(error.args), err=True)
        raise click.ClickException("nothing was applied") from error

    blocked = find_blocked_tags(client, result.changes) if dry_run else None
    _show_result(result, blocked, as_json=as_json)


def _apply(client: ApiClient, request: ApplyRequest, documents: Sequence[SourceDocument], *, yes: bool) -> ApplyResult:
    """Send the request. Raises InvalidDocuments if the server reports errors in specific documents."""
    if not documents:
        return ApplyResult(dry_run=request.dry_run, changes=(), warnings=(), notes=())
    client.timeout = SLOW_TIMEOUT_SECONDS
    has_policy = any(resource.kind == "AdmissionPolicy" for resource in request.resources)
    try:
        if not request.dry_run:
            confirm_impact(client, api.apply_resources, request, skip=yes, always_show=has_policy)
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
@project_option("Show this project's resources, and the cluster-wide rules that apply to it.")
@pass_client
@json_option
def get(client: ApiClient, kind: str | None, name: str | None, *, output: str, project: str, as_json: bool) -> None:
    """Show resources with their specs and states, or list the kinds.

    KIND is not case-sensitive, and may be plural. NAME selects one resource, which can also be written as KIND/NAME.
    A project's resource is NAME with --project, or PROJECT/NAME. Secret fields are never shown. A maintainer also sees
    the cluster-wide rules that apply to their projects, marked as read-only.

    Some kinds have a state, such as the usage of a Quota, or the last error of a Webhook, a Mirror or an Upstream.

    You can apply the YAML output, so a list in YAML leaves out what is read-only. It includes each resource's version,
    and applying it fails if the resource has changed in the meantime.

    \b
    Examples:
      meridian get replication-rules
      meridian get quotas
      meridian get webhooks --project payments
      meridian get ReplicationRule releases -o yaml
    """
    output = "json" if as_json else output
    if kind is None:
        _show_kinds(client.call(api.list_kinds, ApiRequest()).items, output)
        return

    kind, project, name = _split_reference(kind, name, project)
    documents = read_with_states(client, _find_kind(client, kind), project, name)
    if output == "json":
        show_json(documents if name is None else documents[0])
    elif output == "yaml":
        click.echo(_to_yaml(document for document in documents if name or not document.read_only), nl=False)
    else:
        _show_documents(documents)


@click.command("edit")
@click.argument("kind")
@click.argument("name", required=False, metavar="NAME")
@project_option("The project to which the resource belongs.")
@yes_option
@pass_client
def edit(client: ApiClient, *, kind: str, name: str | None, project: str, yes: bool) -> None:
    """Change a resource in your editor.

    KIND and NAME identify the resource, as in `meridian get`. The editor is $VISUAL or $EDITOR. Secret fields are not
    shown, and keep their values unless you add them. The command fails if the resource changes while you edit it.
    After an error, your text remains in a file.

    \b
    Examples:
      meridian edit ReplicationRule releases --project payments
      meridian edit ClusterSettings
    """
    client.linearizable = True
    kind, project, name = _split_reference(kind, name, project)
    summary = _find_kind(client, kind)
    current = _editable_document(client, summary, project, name)
    original = _to_yaml([msgspec.structs.replace(current, updated="", updated_by="")]).encode()
    with tempfile.NamedTemporaryFile(prefix="meridian-edit-", suffix=".yaml", delete=False) as file:
        file.write(original)

    path = Path(file.name)
    try:
        click.edit(filename=file.name)
        _apply_edit(client, summary, current, path, yes=yes)
    except InvalidDocuments as error:
        click.echo("\n".join(error.args), err=True)
        raise click.ClickException("nothing was applied") from error
    else:
        path.unlink()
    finally:
        if path.exists():
            click.echo(f"your text is saved; correct it, and run `meridian apply -f {path}`", err=True)


def _editable_document(client: ApiClient, kind: api.KindSummary, project: str, name: str | None) -> ResourceDocument:
    """Return the resource to edit. The one resource of a singleton kind needs no name, and need not exist yet."""
    if kind.singleton and name in (None, SINGLETON_NAME) and not project:
        existing = client.items(api.list_resources, api.ResourcesQuery(kind=kind.name))
        document = next(existing, ResourceDocument(kind.name, SINGLETON_NAME, {}, version=0))
    elif name is None:
        raise click.UsageError("Missing argument 'NAME'.")
    else:
        document = client.call(api.get_resource, api.ResourceQuery(kind=kind.name, name=name, project=project))

    if document.read_only:
        raise click.ClickException(f"only an administrator can change {_reference(document)}")
    return document


def _apply_edit(client: ApiClient, kind: api.KindSummary, current: ResourceDocument, path: Path, *, yes: bool) -> None:
    """Apply the edited file, provided that the resource still has the version of `current`."""
    documents = read_documents([path])
    resources = [_without_metadata(document.resource) for document in documents]
    if resources in ([], [_without_metadata(current)]):
        click.echo(f"{_reference(current)} unchanged")
        return
    if list(map(_reference, resources)) != [_reference(current)]:
        raise click.ClickException("an edit cannot add a document, or change the kind, the project or the name")

    edited = msgspec.structs.replace(resources[0], version=current.version)
    if kind.singleton:  # The editor showed every field, so the user has deleted those that are missing.
        edited = msgspec.structs.replace(edited, spec=with_resets(current.spec, edited.spec))
    result = _apply(client, ApplyRequest(resources=(edited,)), documents, yes=yes)
    _show_result(result, as_json=False)


@click.command("delete")
@click.argument("kind")
@click.argument("name", required=False, metavar="NAME")
@click.option("--version", metavar="N", type=click.IntRange(1), help="Fail unless the resource has this version.")
@project_option("The project to which the resource belongs.")
@dry_run_option
@yes_option
@pass_client
@json_option
def delete(
    client: ApiClient,
    *,
    kind: str,
    name: str | None,
    version: int | None,
    project: str,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Delete a resource.

    KIND and NAME identify the resource, as in `meridian get`. On a terminal, the command asks before a deletion that
    blocks or removes images.

    \b
    Examples:
      meridian delete ReplicationRule releases
      meridian delete Webhook deploy --project payments
      meridian delete ResidencyRule hr --version 4711 --dry-run
    """
    kind, project, name = _split_reference(kind, name, project)
    if name is None:
        raise click.UsageError("Missing argument 'NAME'.")
    client.timeout = SLOW_TIMEOUT_SECONDS
    deletion = api.ResourceDeletion(kind=kind, name=name, project=project, version=version, dry_run=dry_run)
    confirm_impact(client, api.delete_resource, deletion, skip=yes or dry_run)
    _show_result(client.call(api.delete_resource, deletion), as_json=as_json)


@click.command("export")
@click.argument("kinds", metavar="[KIND]...", nargs=-1)
@click.option("--output", "-o", type=click.Choice(["yaml", "json"]), default="yaml", help="Output format.")
@project_option("Print only this project and its resources.")
@pass_client
def export(client: ApiClient, kinds: Sequence[str], output: str, project: str) -> None:
    """Print all resources as input for `meridian apply`.

    KIND limits the output to some kinds. The output is sorted, and has no versions, times or secret fields, so equal
    resources give equal output. Exits with code 3 if the node cannot confirm that it is up to date. To export
    images, use `meridian image export`.

    \b
    Examples:
      meridian export > resources.yaml
      meridian export --project payments > payments.yaml
      meridian export ReplicationRule ResidencyRule -o json
    """
    client.linearizable = True
    resources: list[ResourceDocument] = []
    for kind in kinds:
        resources += client.items(api.list_resources, api.ResourcesQuery(kind=kind, project=project))
    if not kinds:
        resources += client.items(api.list_all_resources, api.AllResourcesQuery(project=project))
    if project:  # An empty export must not be the result of a mistyped name.
        client.call(api.get_resource, api.ResourceQuery(kind=PROJECT_KIND, name=project))

    found = {(resource.kind, resource.project, resource.name): resource for resource in resources}
    documents = [_without_metadata(found[key]) for key in sorted(found) if not found[key].read_only]
    if output == "json":
        show_json(documents)
    else:
        click.echo(_to_yaml(documents), nl=False)


def _split_reference(kind: str, name: str | None, project: str) -> tuple[str, str, str | None]:
    """Return the kind, the project and the name. Accept KIND/[PROJECT/]NAME, as `apply` and `events` print it."""
    reference = kind if name is None else f"{kind}/{name}"
    match = re.fullmatch(r"(?P<kind>[^/]+)(/(?P<name>([^/]+/)?[^/]+))?", reference)
    if not match:
        raise click.UsageError("expected KIND NAME or KIND/NAME, where NAME can be PROJECT/NAME")
    if match["name"] is None:
        return match["kind"], project, None

    project, name = resolve_name(match["name"], project)
    is_named_after_project = match["kind"].capitalize().removesuffix("s") in (PROJECT_KIND, QUOTA_KIND)
    return match["kind"], NO_PROJECT if is_named_after_project and name == project else project, name


def _find_kind(client: ApiClient, text: str) -> api.KindSummary:
    kinds = {kind.name: kind for kind in client.call(api.list_kinds, ApiRequest()).items}
    try:
        return find_kind(text, kinds)
    except NotFound as error:
        raise click.ClickException(str(error)) from error


def _reference(resource: ResourceChange | ResourceDocument) -> str:
    return f"{resource.kind}/{qualified_name(resource.project, resource.name)}"


def _show_kinds(kinds: Sequence[api.KindSummary], output: str) -> None:
    if output == "json":
        show_json(kinds)
    elif output == "yaml":
        click.echo(_to_yaml(kinds), nl=False)
    else:
        rows = [{"kind": kind.name, "description": _first_sentence(kind.schema)} for kind in kinds]
        show_table(["kind", "description"], rows)


def _show_documents(documents: Sequence[ResourceDocument]) -> None:
    rows = [
        {
            "name": document.qualified_name + (" (read-only)" if document.read_only else ""),
            "updated": format_age(document.updated),
            "spec": "; ".join(describe_values(document.spec)),
            "state": "; ".join(describe_state(document)),
        }
        for document in documents
    ]
    columns = ["name", "updated", "spec"]
    if any(document.state for document in documents):
        columns.append("state")
    show_table(columns, rows)


def _show_result(result: ApplyResult, blocked: BlockedTags | None = None, *, as_json: bool) -> None:
    if as_json:
        admission = {"admission": blocked} if blocked else {}
        show_json(msgspec.structs.asdict(result) | admission)
    else:
        for change in result.changes:
            click.echo(f"{_reference(change)} {change.action}{' (dry run)' if result.dry_run else ''}")
            if result.dry_run:
                _show_diff(change)
        has_changes = any(change.action != "unchanged" for change in result.changes)
        if has_changes:
            show_impact(result.impact)
        if blocked:
            show_blocked_tags(blocked)
        for note in result.notes:
            click.echo(f"note: {note}")
    for warning in result.warnings:
        warn(warning)


def _show_diff(change: ResourceChange) -> None:
    old = _to_yaml([_without_metadata(change.before)]) if change.before else ""
    new = _to_yaml([_without_metadata(change.after)]) if change.after else ""
    name = _reference(change)
    for line in difflib.unified_diff(old.splitlines(), new.splitlines(), f"current/{name}", f"new/{name}", lineterm=""):
        click.secho(line, fg=_DIFF_COLORS.get(line[0]))  # click removes the colors unless it writes to a terminal.
    for secret in change.changed_secrets:
        click.echo(f"secret spec.{secret} changes (its value is not shown)")
    if change.effective_spec and change.action != "unchanged":
        click.echo("effective spec, with defaults:")
        click.echo(textwrap.indent(change.effective_yaml(), "  "), nl=False)


def _without_metadata(document: ResourceDocument) -> ResourceDocument:
    return msgspec.structs.replace(document, version=None, updated="", updated_by="")


def _to_yaml(documents: Iterable[msgspec.Struct]) -> str:
    return yaml.safe_dump_all(map(to_mapping, documents), sort_keys=False, width=120)


def _first_sentence(schema: dict[str, Any]) -> str:
    description = " ".join(schema.get("description", "").split())
    return description.partition(". ")[0].rstrip(".")
