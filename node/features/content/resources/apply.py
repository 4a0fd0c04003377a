"""The command `apply`, which sends the documents in files to the cluster."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

import click
import msgspec

from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient, ApiError
from node.client.connection import pass_client
from node.client.options import yes_option
from node.client.output import json_option
from node.client.previews import confirm_impact, dry_run_option
from node.features.content.resources import api
from node.features.content.resources.blocked_tags import find_blocked_tags
from node.features.content.resources.documents import (
    InvalidDocuments,
    SourceDocument,
    read_documents,
)
from node.features.content.resources.options import project_option
from node.features.content.resources.output import show_result
from node.features.content.resources.secret_references import has_references, resolve_references
from node.resources.kinds import secret_fields_of
from node.schemas.api import ApiRequest
from node.schemas.resources import ApplyRequest, ApplyResult

paths_option = click.option(
    "--filename",
    "-f",
    "paths",
    multiple=True,
    required=True,
    type=click.Path(exists=True, allow_dash=True, path_type=Path),
    help="A YAML or JSON file, a directory, or - for standard input. Can be repeated.",
)
owner_option = click.option(
    "--owner", metavar="NAME", default="", help="The owner of the documents that do not name one."
)


@click.command("apply")
@paths_option
@dry_run_option
@yes_option
@click.option("--prune", is_flag=True, help="Delete the resources of this owner that are not in the input.")
@owner_option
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
    document omits keeps its value. It can also be {from_env: NAME}, or {from_file: PATH} with a path relative to the
    document's file. --prune needs --owner or --project. With only --project, it deletes the project's resources that
    have no owner.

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
    if prune and not (owner or project):
        raise click.UsageError("--prune needs --owner or --project, which limit what it deletes")

    options = ApplyRequest(resources=(), owner=owner, prune=prune, dry_run=dry_run, project=project)
    result = apply_files(client, paths, options, yes=yes)
    blocked = find_blocked_tags(client, result.changes) if dry_run else None
    show_result(result, blocked, as_json=as_json)


def apply_files(client: ApiClient, paths: Sequence[Path], options: ApplyRequest, *, yes: bool) -> ApplyResult:
    """Send the documents in the files with the other fields of `options`. Print the errors in documents, and fail."""
    try:
        documents = load_documents(client, paths)
        if options.prune and not documents:  # The program that produces the input may have failed.
            raise click.ClickException("the input has no documents, so --prune is refused; use `meridian delete`")
        resources = tuple(document.resource for document in documents)
        request = msgspec.structs.replace(options, resources=resources)
        return send_documents(client, request, documents, yes=yes)
    except InvalidDocuments as error:
        click.echo("\n".join(error.args), err=True)
        raise click.ClickException("the input is invalid" if options.dry_run else "nothing was applied") from error


def load_documents(client: ApiClient, paths: Sequence[Path]) -> list[SourceDocument]:
    """Read the documents in the files, and the secrets to which they refer. Raises InvalidDocuments."""
    documents = read_documents(paths)
    if not has_references(documents):
        return documents

    kinds = client.call(api.list_kinds, ApiRequest()).items
    return resolve_references(documents, {kind.name: secret_fields_of(kind.schema) for kind in kinds})


def send_documents(
    client: ApiClient, request: ApplyRequest, documents: Sequence[SourceDocument], *, yes: bool
) -> ApplyResult:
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
