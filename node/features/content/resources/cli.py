"""The commands `get`, `edit`, `delete` and `export`, which manage resources of any kind."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import msgspec

from consensus.model.projects import NO_PROJECT, PROJECT_KIND
from consensus.model.rules import QUOTA_KIND
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.options import yes_option
from node.client.output import format_age, json_option, show_json, show_table
from node.client.previews import confirm_impact, dry_run_option
from node.errors import NotFound
from node.features.content.resources import api
from node.features.content.resources.apply import load_documents, send_documents
from node.features.content.resources.documents import (
    InvalidDocuments,
    describe_values,
)
from node.features.content.resources.options import project_option, resolve_name
from node.features.content.resources.output import format_reference, show_result, to_yaml, without_metadata
from node.features.content.resources.states import describe_state, read_with_states
from node.resources.kinds import SINGLETON_NAME
from node.resources.singletons import with_resets
from node.resources.validation import find_kind
from node.schemas.api import ApiRequest
from node.schemas.resources import ApplyRequest, ResourceDocument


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
        click.echo(to_yaml(document for document in documents if name or not document.read_only), nl=False)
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
    original = to_yaml([msgspec.structs.replace(current, updated="", updated_by="")]).encode()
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
        raise click.ClickException(f"only an administrator can change {format_reference(document)}")
    return document


def _apply_edit(client: ApiClient, kind: api.KindSummary, current: ResourceDocument, path: Path, *, yes: bool) -> None:
    """Apply the edited file, provided that the resource still has the version of `current`."""
    documents = load_documents(client, [path])
    resources = [without_metadata(document.resource) for document in documents]
    if resources in ([], [without_metadata(current)]):
        click.echo(f"{format_reference(current)} unchanged")
        return
    if list(map(format_reference, resources)) != [format_reference(current)]:
        raise click.ClickException("an edit cannot add a document, or change the kind, the project or the name")

    edited = msgspec.structs.replace(resources[0], version=current.version)
    if kind.singleton:  # The editor showed every field, so the user has deleted those that are missing.
        edited = msgspec.structs.replace(edited, spec=with_resets(current.spec, edited.spec))
    result = send_documents(client, ApplyRequest(resources=(edited,)), documents, yes=yes)
    show_result(result, as_json=False)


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
    show_result(client.call(api.delete_resource, deletion), as_json=as_json)


@click.command("export")
@click.argument("kinds", metavar="[KIND]...", nargs=-1)
@click.option("--output", "-o", type=click.Choice(["yaml", "json"]), default="yaml", help="Output format.")
@project_option("Print only this project and its resources.")
@pass_client
def export(client: ApiClient, kinds: Sequence[str], output: str, project: str) -> None:
    """Print all resources as input for `meridian apply`.

    KIND limits the output to some kinds. The output is sorted, and has no versions, times or secret fields, so equal
    resources give equal output. It leaves out the blocks of images. Exits with code 3 if the node cannot confirm that
    it is up to date. To export images, use `meridian image export`.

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
    exported = [found[key] for key in sorted(found) if not (found[key].read_only or found[key].holds_blocks)]
    documents = list(map(without_metadata, exported))
    if output == "json":
        show_json(documents)
    else:
        click.echo(to_yaml(documents), nl=False)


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


def _show_kinds(kinds: Sequence[api.KindSummary], output: str) -> None:
    if output == "json":
        show_json(kinds)
    elif output == "yaml":
        click.echo(to_yaml(kinds), nl=False)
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


def _first_sentence(schema: dict[str, Any]) -> str:
    description = " ".join(schema.get("description", "").split())
    return description.partition(". ")[0].rstrip(".")
