"""The option `--project` and the completion of project names, for the commands of all features."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

import click

from consensus.model.projects import PROJECT_KIND, split_name
from node.client.connection import connect
from node.features.content.resources import api

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

COMPLETION_TIMEOUT_SECONDS = 1.0


def complete_projects(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """Complete the projects that the user maintains. Return nothing if the node does not respond quickly."""
    from click.shell_completion import CompletionItem

    names = []
    with suppress(Exception), closing(connect(ctx)) as client:
        client.timeout = COMPLETION_TIMEOUT_SECONDS
        names = [project.name for project in client.items(api.list_resources, api.ResourcesQuery(kind=PROJECT_KIND))]
    return [CompletionItem(name) for name in names if name.startswith(incomplete)]


def _refuse_empty(_: click.Context, __: click.Parameter, value: str | None) -> str:
    """Keep an unset variable in `--project "$PROJECT"` from widening a command to the whole cluster."""
    if value == "":
        raise click.BadParameter("expected the name of a project")
    return value or ""


def project_option(text: str) -> Callable[[Any], Any]:
    """Return the option `--project` with a help text. Its value is "" if the option is not given."""
    return click.option(
        "--project", metavar="NAME", callback=_refuse_empty, shell_complete=complete_projects, help=text
    )


def resolve_name(name: str, project: str) -> tuple[str, str]:
    """Return the project and the short name of a resource that is given as NAME with `--project`, or as PROJECT/NAME.

    Raises:
        UsageError: the name and the option have different projects.
    """
    named_project, short_name = split_name(name)
    if named_project and project and named_project != project:
        raise click.UsageError(f"{name} is not in the project {project}")
    return named_project or project, short_name
