"""The `meridian project` commands."""

from __future__ import annotations

from collections.abc import Sequence

import click
import msgspec

from consensus.model.projects import PROJECT_KIND
from node.access import ANONYMOUS
from node.auth.kinds import AUTHENTICATED, ROLE_BINDING
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.options import yes_option
from node.client.output import json_option, printable, row_of, show_json, show_table, warn
from node.client.previews import confirm_impact, dry_run_option, is_interactive, show_impact
from node.features.content.resources import api as resources
from node.features.content.resources.documents import describe_values
from node.features.content.resources.options import complete_projects
from node.features.identity.access.cli.accounts import (
    complete_roles,
    keep_keys_option,
    revoke_keys_option,
    show_created_keys,
)
from node.features.identity.projects import api
from node.features.identity.projects.members import ProjectMember, describe_opening, parse_subject
from node.schemas.resources import ApplyResult, ResourceDocument

_name_argument = click.argument("name", shell_complete=complete_projects)


@click.group("project")
def project() -> None:
    """Manage projects and their members.

    A project is a team's repositories, which are those whose names start with NAME/, together with its members, robots,
    rules and webhooks. An administrator creates it, and its maintainers do the rest.

    \b
    Example:
      meridian project create payments --maintainer carol
      meridian project add-member payments group:corp/payments --role writer
      meridian robot create ci --project payments --role writer
      meridian apply -f rules.yaml --project payments
    """


@project.command("create")
@click.argument("name")
@click.option("--public", is_flag=True, help="Let anyone list and pull its images without logging in.")
@click.option(
    "--maintainer",
    "maintainers",
    metavar="SUBJECT",
    multiple=True,
    help="A user or group that manages the project, as in `meridian project add-member`. Can be repeated.",
)
@click.option("--description", metavar="TEXT", default="", help="A note for people.")
@dry_run_option
@pass_client
@json_option
def create_project(
    client: ApiClient,
    name: str,
    *,
    public: bool,
    maintainers: Sequence[str],
    description: str,
    dry_run: bool,
    as_json: bool,
) -> None:
    """Create a project with its first maintainers.

    NAME must be new, and consists of lowercase letters and digits, which dots, underscores or hyphens can separate.
    Repositories whose names already start with NAME/ become part of the project.

    \b
    Examples:
      meridian project create payments --maintainer carol
      meridian project create base --public --maintainer group:corp/platform
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    subjects = tuple(map(parse_subject, maintainers))
    result = client.call(api.create_project, api.ProjectCreation(name, description, public, subjects, dry_run))
    maintained = f", maintained by {', '.join(subjects)}" if subjects else ""
    _show_result(result, f"project {name} created{maintained}", as_json=as_json)


@project.command("list")
@pass_client
@json_option
def list_projects(client: ApiClient, as_json: bool) -> None:
    """List your projects and the public ones."""
    projects = list(client.items(api.list_projects, api.ProjectsQuery()))
    if as_json:
        show_json(projects)
    else:
        rows = [row_of(found) | {"your role": found.role} for found in projects]
        show_table(("name", "visibility", "your role", "description"), rows)


@project.command("show")
@_name_argument
@pass_client
@json_option
def show_project(client: ApiClient, name: str, as_json: bool) -> None:
    """Show a project with its members, its resources and the cluster-wide rules that apply to it.

    The members include those of cluster-wide role bindings. Only maintainers see the members, the resources and the
    rules. The visibility is public if anyone has access without logging in, and internal if every account has.
    """
    details = client.call(api.get_project, api.ProjectQuery(name))
    documents: list[ResourceDocument] = []
    if details.members is not None:
        query = resources.AllResourcesQuery(project=name, cluster_rules=True)
        documents += client.items(resources.list_all_resources, query)
    own = [found for found in documents if not found.read_only and found.kind not in (PROJECT_KIND, ROLE_BINDING.name)]
    cluster_rules = [found for found in documents if found.read_only]
    if as_json:
        show_json(msgspec.to_builtins(details) | {"resources": own, "cluster_rules": cluster_rules})
        return

    visibility = f"{details.visibility}. {details.open_access}" if details.open_access else details.visibility
    click.echo(f"project:     {name}\nvisibility:  {visibility}\nyour role:   {details.role or '-'}")
    if details.description:
        click.echo(f"description: {printable(details.description)}")
    if details.members:
        _show_members(details.members)
    _show_resources("Resources", own)
    _show_resources("Cluster-wide rules that apply (read-only)", cluster_rules)
    for key in details.keys:
        warn(key.warning)


@project.command("update")
@_name_argument
@click.option("--public", is_flag=True, help="Let anyone list and pull its images without logging in.")
@click.option("--private", is_flag=True, help="Let only its members list and pull its images.")
@click.option("--description", metavar="TEXT", help="A note for people.")
@dry_run_option
@yes_option
@pass_client
@json_option
def update_project(
    client: ApiClient,
    name: str,
    *,
    public: bool,
    private: bool,
    description: str | None,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Change the visibility or the description of a project.

    \b
    Example:
      meridian project update payments --private --description 'The payments team'
    """
    if public and private:
        raise click.UsageError("give either --public or --private")
    if not public and not private and description is None:
        raise click.UsageError("give --public, --private or --description")

    client.timeout = SLOW_TIMEOUT_SECONDS
    update = api.ProjectUpdate(name, description, public if public or private else None, dry_run)
    confirm_impact(client, api.update_project, update, skip=yes or dry_run)
    result = client.call(api.update_project, update)
    is_changed = any(change.action != "unchanged" for change in result.changes)
    _show_result(result, f"project {name} {'updated' if is_changed else 'unchanged'}", as_json=as_json)


@project.command("delete")
@_name_argument
@click.option("--force", is_flag=True, help="Delete the project even if it has images. The images are kept.")
@click.option("--dry-run", is_flag=True, help="List the resources that would be deleted, and change nothing.")
@yes_option
@pass_client
@json_option
def delete_project(client: ApiClient, name: str, *, force: bool, dry_run: bool, yes: bool, as_json: bool) -> None:
    """Delete a project with its members, robots, rules and webhooks.

    Images are never deleted. The command fails if the project has any, unless you give --force. Cluster-wide
    resources that name its repositories, such as quotas, are kept.
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    deletion = api.ProjectDeletion(name, force, dry_run)
    confirm_impact(client, api.delete_project, deletion, skip=yes or dry_run)
    result = client.call(api.delete_project, deletion)
    deleted = [change.before for change in result.changes if change.before]
    lines = [f"{document.kind}/{document.qualified_name} deleted" for document in deleted]
    _show_result(result, "\n".join(lines), as_json=as_json)


@project.command("add-member")
@_name_argument
@click.argument("subject")
@click.option(
    "--role", required=True, shell_complete=complete_roles, help="One of reader, writer, maintainer or a custom role."
)
@dry_run_option
@yes_option
@pass_client
@json_option
def add_member(
    client: ApiClient, name: str, subject: str, *, role: str, dry_run: bool, yes: bool, as_json: bool
) -> None:
    """Add a member to a project, or change its role.

    \b
    SUBJECT is one of:
      NAME or user:NAME        a local user
      user:PROVIDER/NAME       a user of an OIDC or LDAP provider
      group:PROVIDER/NAME      a group of an OIDC or LDAP provider
      group:NAME               a local group
      robot:PROJECT/NAME       a robot of this or another project
      workload:PROJECT/NAME    a CI identity

    \b
    Examples:
      meridian project add-member payments bob --role writer
      meridian project add-member payments robot:deploy/argo --role reader
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    request = api.ProjectMemberRole(name, parse_subject(subject), role, dry_run)
    if request.subject in (ANONYMOUS, AUTHENTICATED) and not (yes or dry_run) and is_interactive():
        question, effect = describe_opening(name, request.subject, role)
        if not click.confirm(f"{effect} {question}", err=True):
            raise click.ClickException("nothing was changed")
    confirm_impact(client, api.set_project_member, request, skip=yes or dry_run)
    result = client.call(api.set_project_member, request)
    _show_result(result, f"{request.subject} has the role {role} in the project {name}", as_json=as_json)


@project.command("remove-member")
@_name_argument
@click.argument("subject")
@keep_keys_option
@revoke_keys_option
@dry_run_option
@yes_option
@pass_client
@json_option
def remove_member(
    client: ApiClient,
    name: str,
    subject: str,
    *,
    keep_keys: bool,
    revoke_keys: bool,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Remove a member from a project.

    Once the command returns, every region enforces the change. Only an administrator can remove the last maintainer.

    The project's robot keys that the member made end too. On a terminal, the command lists them first, because a pull
    Secret may have one. Keys that you keep, and the member's CI identities, can only list, pull and push until they are
    rotated or applied again. --revoke-keys ends those too, also after the member has been removed.

    \b
    Example:
      meridian project remove-member payments bob
    """
    if keep_keys and revoke_keys:
        raise click.UsageError("--keep-keys cannot be combined with --revoke-keys")
    client.timeout = SLOW_TIMEOUT_SECONDS
    removal = api.ProjectMemberRemoval(name, parse_subject(subject), dry_run, revoke_keys, keep_keys)
    confirm_impact(client, api.remove_project_member, removal, skip=yes or dry_run)
    result = client.call(api.remove_project_member, removal)
    _show_result(result, f"{removal.subject} removed from the project {name}", as_json=as_json)


def _show_result(result: ApplyResult, message: str, *, as_json: bool) -> None:
    if as_json:
        show_json(result)
    else:
        for line in message.splitlines():
            click.echo(f"{line} (dry run)" if result.dry_run else line)
        show_impact(result.impact)
        if isinstance(result, api.MemberRemoved):
            show_created_keys(result.keys)
    for warning in result.warnings:
        warn(warning)


def _show_members(members: Sequence[ProjectMember]) -> None:
    rows = []
    for member in members:
        role = f"denied: {member.role}" if member.effect == "deny" else member.role
        source = f"cluster-wide RoleBinding {member.binding}" if member.cluster_wide else "the project"
        rows.append(row_of(member, role=role, repositories=", ".join(member.repositories), source=source))

    columns = ["subject", "role", "repositories", "source"]
    if any(member.warning for member in members):
        columns.append("warning")
    click.echo("\nMembers")
    show_table(columns, rows)


def _show_resources(heading: str, documents: Sequence[ResourceDocument]) -> None:
    if not documents:
        return

    rows = [row_of(document, spec="; ".join(describe_values(document.spec))) for document in documents]
    click.echo(f"\n{heading}")
    show_table(("kind", "name", "spec"), rows)
