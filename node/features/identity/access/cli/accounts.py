"""The command groups `user`, `robot` and `token`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, redirect_stdout
from typing import Any, get_args

import click
import msgspec

from consensus.model.projects import qualified_name
from consensus.system import clock
from node.access import ALL_REPOSITORIES
from node.auth.kinds import BUILT_IN_ROLES, ActionName
from node.client.api import SLOW_TIMEOUT_SECONDS, ApiClient, ApiError, Password
from node.client.connection import pass_client
from node.client.local_cluster import ADMIN, find_local_cluster
from node.client.logins import edit_logins, require_encryption
from node.client.options import Duration, yes_option
from node.client.output import format_age, json_option, row_of, show_json, show_table, warn
from node.client.previews import dry_run_option, is_interactive
from node.client.references import parse_repositories
from node.config.loader import environment
from node.config.schema import MIN_PASSWORD_CHARACTERS
from node.errors import Conflict
from node.features.content.resources import api
from node.features.content.resources.options import project_option, resolve_name
from node.features.identity.access import accounts, keys, offboarding, sessions
from node.features.identity.access.cli.key_format import check_format, format_option, show_pull_secret
from node.features.identity.access.cli.login import password_stdin_option, read_password
from node.features.identity.access.key_status import KeyStatus
from node.schemas.api import ApiRequest
from node.schemas.resources import MANUAL_OWNER, ApplyRequest, ResourceDocument
from node.telemetry.logs import timestamp

_ROBOT_DEFAULTS = {"repositories": [ALL_REPOSITORIES], "expires": None, "disabled": False, "description": ""}
_MAX_TOKEN_TTL = f"{keys.MAX_TOKEN_SECONDS // 86_400}d"


def complete_roles(_: click.Context, __: click.Parameter, incomplete: str) -> list[str]:
    """Complete the names of the built-in roles."""
    return [role for role in BUILT_IN_ROLES if role.startswith(incomplete)]


_role_option = click.option(
    "--role",
    shell_complete=complete_roles,
    help="Grant reader, writer, maintainer, auditor, admin or a custom role, in a new role binding.",
)
_project_option = project_option("The project to which the robot belongs. NAME can also be written as PROJECT/NAME.")
_user_option = click.option("--user", "username", metavar="NAME", default="", help="Act on another user's tokens.")
keep_keys_option = click.option(
    "--keep-keys", is_flag=True, help="Keep the robot keys and reusable join tokens that the person created."
)
revoke_keys_option = click.option(
    "--revoke-keys",
    is_flag=True,
    help="Revoke the robot keys, CI identities and reusable join tokens that the person created.",
)


def _repository_option(text: str) -> Callable[[Any], Any]:
    return click.option("--repository", "repositories", metavar="GLOB", multiple=True, help=f"{text} Can be repeated.")


@contextmanager
def _new_account(
    client: ApiClient, account: ResourceDocument, role: str | None, globs: Sequence[str]
) -> Iterator[None]:
    """Create a user or robot and its role binding atomically, and delete them again if the block fails."""
    kind = account.kind.lower()
    documents = [account]
    if role:
        documents.append(accounts.binding_of(account, role, globs))

    client.timeout = SLOW_TIMEOUT_SECONDS
    only_if_new = tuple(msgspec.structs.replace(document, version=0) for document in documents)
    request = ApplyRequest(resources=only_if_new, owner=MANUAL_OWNER)
    try:
        result = client.call(api.apply_resources, request)
    except ApiError as error:
        problem = error.problems[0]
        if problem.code == Conflict.code and problem.field.endswith("].version"):
            taken = documents[1] if problem.field.startswith("resources[1]") else account
            raise click.ClickException(accounts.name_taken_message(taken)) from error
        raise

    try:
        yield
    except BaseException:
        try:
            for document in reversed(documents):
                deletion = api.ResourceDeletion(kind=document.kind, name=document.name, project=document.project)
                client.call(api.delete_resource, deletion)
        except click.ClickException:
            warn(f"the {kind} is incomplete; remove it with `meridian {kind} delete {account.qualified_name}`")
        raise
    for warning in result.warnings:
        warn(warning)


def _show_list(columns: Sequence[str], items: Sequence[Any], as_json: bool) -> None:
    if as_json:
        show_json(items)
        return

    rows = []
    for record in items:
        fields: dict[str, Any] = record if isinstance(record, dict) else row_of(record)
        joined = {name: ", ".join(value) for name, value in fields.items() if isinstance(value, tuple | list)}
        ages = {name: format_age(fields.get(name)) for name in ("created", "expires", "last used")}
        rows.append(fields | joined | ages)
    show_table(columns, rows)


def show_created_keys(created: Sequence[KeyStatus]) -> None:
    """Print the robot keys and CI identities that a person created, if there are any."""
    if created:
        click.echo("\nRobot keys and CI identities")
        _show_list(["principal", "id", "creators", "state"], created, as_json=False)


def _show_change(change: offboarding.UserChanged, message: str, as_json: bool) -> None:
    if as_json:
        show_json(change)
    else:
        click.echo(message)
        show_created_keys(change.keys)
        if change.join_tokens:
            click.echo(f"\nReusable join tokens: {', '.join(change.join_tokens)}")
    for warning in change.warnings:
        warn(warning)


def _warn_of_keys(items: Sequence[keys.KeySummary]) -> None:
    for key in items:
        if key.warning:
            warn(key.warning)
    if items and items[0].unknown_regions:
        warn(f"recent uses may be missing, because {', '.join(items[0].unknown_regions)} did not respond")


def _show_key(key: keys.NewKey, as_json: bool) -> None:
    if as_json:
        show_json(key)
    else:
        click.echo(f"username: {key.username}\nsecret:   {key.secret}\nexpires:  {key.expires or 'never'}")
        click.echo("Store the secret now, because it cannot be shown again.")


def _new_password(client: ApiClient, *, from_stdin: bool) -> str:
    if not client.login:  # A saved login to an http URL was made with --allow-plaintext.
        require_encryption(client.server)
    password = read_password("New password", from_stdin=from_stdin, confirm=True)
    if len(password) < MIN_PASSWORD_CHARACTERS:
        raise click.UsageError(f"a password must have at least {MIN_PASSWORD_CHARACTERS} characters")
    return password


@click.group("user")
def user() -> None:
    """Manage the accounts of people."""


@user.command("create")
@click.argument("name")
@_role_option
@_repository_option("The repositories on which to grant --role, by default all.")
@password_stdin_option
@pass_client
def create_user(
    client: ApiClient, name: str, role: str | None, repositories: Sequence[str], password_stdin: bool
) -> None:
    """Create a local user with a password.

    NAME must be new. The role binding is named user-NAME. To create a cluster's first administrator, run this on a node
    as the user that runs the node. The command then uses the node's socket, which needs no login.

    \b
    Examples:
      meridian user create alice --role admin --config /etc/meridian/meridian.toml
      meridian user create bob --role maintainer --repository 'team/**' --password-stdin < file
    """
    repositories = tuple(parse_repositories(client, text) for text in repositories)
    if repositories and not role:
        raise click.UsageError("--repository needs --role")
    password = _new_password(client, from_stdin=password_stdin)
    with _new_account(client, ResourceDocument(kind="User", name=name, spec={}), role, repositories):
        client.call(offboarding.set_password, offboarding.PasswordChange(name=name, password=password))
    click.echo(f"user:{name} created" + (f" with the role {role}" if role else ""))


@user.command("list")
@pass_client
@json_option
def list_users(client: ApiClient, as_json: bool) -> None:
    """List the local users, and the users of identity providers who have logged in."""
    users = list(client.items(accounts.list_users, accounts.UsersQuery()))
    _show_list(["name", "provider", "groups", "disabled", "password set by", "tokens"], users, as_json)


@user.command("update")
@click.argument("name", required=False)
@click.option("--disable/--enable", "disabled", default=None, help="Refuse the user's logins, or allow them again.")
@keep_keys_option
@revoke_keys_option
@password_stdin_option
@dry_run_option
@yes_option
@pass_client
@json_option
def update_user(  # noqa: PLR0913
    client: ApiClient,
    name: str | None,
    *,
    disabled: bool | None,
    keep_keys: bool,
    revoke_keys: bool,
    password_stdin: bool,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Set a local user's password, or disable or enable a user.

    NAME is a local user or PROVIDER/USER, and defaults to you. Disabling a user, or resetting another user's password,
    ends that user's sessions and tokens. Disabling also ends the robot keys that the user created, and asks first on a
    terminal. A reset lists those keys.

    Changing your own password ends your sessions, and you keep your tokens. Unless you are an administrator, you are
    asked for the current password. With --password-stdin, the new one is on the first line, and the current one on the
    second.

    \b
    Examples:
      meridian user update
      meridian user update bob --password-stdin < file
      meridian user update corp/bob --disable
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    caller = client.call(sessions.get_identity, ApiRequest())
    name = name or caller.username
    if not name:
        raise click.UsageError("Missing argument 'NAME'.")
    is_self = caller.principal == f"user:{name}"

    if disabled is None:
        if dry_run:
            raise click.UsageError("--dry-run needs --disable or --enable")
        change = _set_password(client, name, is_self=is_self, revoke_keys=revoke_keys, from_stdin=password_stdin)
        ended = "sessions" if is_self else "sessions and tokens"
        _show_change(change, f"the password of user:{name} is set, and its {ended} have ended", as_json)
        return

    if password_stdin:
        raise click.UsageError("set the password in a separate command")
    if revoke_keys and not disabled:
        raise click.UsageError("--revoke-keys cannot be combined with --enable")
    if disabled and is_self:
        raise click.ClickException("you cannot disable yourself; use another administrator, or --config on a node")
    update = offboarding.UserUpdate(name, disabled, revoke_keys, dry_run, keep_keys)
    if disabled and not (dry_run or yes) and is_interactive():
        preview = client.call(offboarding.update_user, msgspec.structs.replace(update, dry_run=True))
        _confirm(preview, f"Disabling user:{name} also affects the following.")
    outcome = "disabled" if disabled else "enabled"
    message = f"user:{name} would be {outcome} (dry run)" if dry_run else f"user:{name} {outcome}"
    _show_change(client.call(offboarding.update_user, update), message, as_json)


def _set_password(
    client: ApiClient, name: str, *, is_self: bool, revoke_keys: bool, from_stdin: bool
) -> offboarding.UserChanged:
    password = _new_password(client, from_stdin=from_stdin)
    login = client.login if is_self and not client.password else None  # The change ends this session.
    if login:
        is_admin = client.call(sessions.check_permission, sessions.PermissionQuery(action="manage")).allowed
        if not is_admin:
            client.password = Password(name, read_password("Current password", from_stdin=from_stdin))

    change = client.call(offboarding.set_password, offboarding.PasswordChange(name, password, revoke_keys))
    if client.socket and name == ADMIN:
        find_local_cluster(environment()).save_admin_password(password)

    if login:
        client.request_tokens("password", username=name, password=password)
        with edit_logins() as logins:
            logins.add(login)
    return change


@user.command("delete")
@click.argument("name")
@keep_keys_option
@click.option("--revoke-keys", is_flag=True, help="Also delete the CI identities that the user created.")
@dry_run_option
@yes_option
@pass_client
@json_option
def delete_user(
    client: ApiClient, name: str, *, keep_keys: bool, revoke_keys: bool, dry_run: bool, yes: bool, as_json: bool
) -> None:
    """Delete a user, with its tokens, its grants and the robot keys that it created.

    NAME is a local user, or PROVIDER/USER. The user is taken out of all projects, role bindings and groups, except for
    deny rules. The user of an identity provider can log in again if the provider allows it, so disable it instead.

    The user's reusable join tokens end too. On a terminal, the command lists what would end, and asks. Keys that you
    keep, and the user's CI identities, can only list, pull and push until they are rotated or applied again. To revoke
    them later, repeat the command.

    \b
    Examples:
      meridian user delete bob --dry-run
      meridian user delete bob
    """
    if keep_keys and revoke_keys:
        raise click.UsageError("--keep-keys cannot be combined with --revoke-keys")
    client.timeout = SLOW_TIMEOUT_SECONDS
    if client.call(sessions.get_identity, ApiRequest()).principal == f"user:{name}":
        raise click.ClickException("you cannot delete yourself; use another administrator, or --config on a node")

    deletion = offboarding.UserDeletion(name, revoke_keys, keep_keys, dry_run)
    if not (dry_run or yes) and is_interactive():
        preview = client.call(offboarding.delete_user, msgspec.structs.replace(deletion, dry_run=True))
        _confirm(preview, f"Deleting user:{name} also affects the following.")
    change = client.call(offboarding.delete_user, deletion)
    _show_change(change, f"user:{name} {'would be deleted (dry run)' if dry_run else 'deleted'}", as_json)


def _confirm(preview: offboarding.UserChanged, heading: str) -> None:
    if not (preview.keys or preview.join_tokens or preview.warnings):
        return
    with redirect_stdout(sys.stderr):
        _show_change(preview, heading, as_json=False)
    if not click.confirm("Make this change?", err=True):
        raise click.ClickException("nothing was changed")


@click.group("robot")
def robot() -> None:
    """Manage the accounts of programs, such as CI jobs."""


@robot.command("create")
@click.argument("name")
@_role_option
@_project_option
@_repository_option(
    "The repositories on which to grant --role, by default all of the project or cluster. A robot without a project is "
    "also confined to them."
)
@click.option("--ttl", type=Duration(whole=True), help="How long the robot is valid. By default it does not expire.")
@click.option(
    "--allow-network",
    "networks",
    metavar="CIDR",
    multiple=True,
    help="Accept the robot only from this address range, such as 10.1.0.0/16. Can be repeated.",
)
@format_option
@pass_client
@json_option
def create_robot(  # noqa: PLR0913
    client: ApiClient,
    name: str,
    role: str | None,
    repositories: Sequence[str],
    *,
    project: str,
    ttl: int | None,
    networks: Sequence[str],
    key_format: str,
    as_json: bool,
) -> None:
    """Create a robot, and print its user name and secret.

    NAME must be new. The role binding is named robot-NAME. Without --role, the robot gets its permissions from the role
    bindings that name it.

    A project's robot is the subject robot:PROJECT/NAME, so every project can use the same names. It can also pull from
    public projects, and from projects that add it as a member.

    \b
    Examples:
      meridian robot create ci --project payments --role writer
      meridian robot create ci --role writer --repository 'team/**' --ttl 90d
      meridian robot create deploy --project payments --role reader --format kubernetes
    """
    check_format(client, key_format, as_json)
    repositories = tuple(parse_repositories(client, text) for text in repositories)
    project, name = resolve_name(name, project)
    if project and repositories and not role:
        raise click.UsageError("with a project, --repository needs --role")

    spec: dict[str, Any] = {"repositories": [*repositories]} if repositories and not project else {}
    if ttl is not None:
        spec["expires"] = timestamp(clock.wall_ms() + 1000 * ttl)
    if networks:
        spec["allowed_networks"] = [*networks]

    account = ResourceDocument(kind="Robot", project=project, name=name, spec=spec)
    with _new_account(client, account, role, repositories):
        key = client.call(keys.create_robot_key, keys.RobotKeyRequest(name=name, project=project))

    if key_format == "kubernetes":
        show_pull_secret(client, account.qualified_name, key)
    else:
        _show_key(key, as_json)


@robot.command("list")
@project_option("List only the robots of this project.")
@pass_client
@json_option
def list_robots(client: ApiClient, project: str, as_json: bool) -> None:
    """List the robots that you may see.

    REPOSITORIES is the limit on what role bindings can grant to a robot, and does not itself give any access.
    """
    robots = client.items(api.list_resources, api.ResourcesQuery(kind="Robot", project=project))
    rows = [_robot_fields(document) for document in robots]
    identity = ["project", "name"] if any(row["project"] for row in rows) else ["name"]
    _show_list([*identity, *_ROBOT_DEFAULTS], rows, as_json)


@robot.command("rotate")
@click.argument("name")
@_project_option
@click.option(
    "--overlap",
    type=Duration(whole=True),
    default="24h",
    show_default=True,
    help="How long the other keys stay valid. With 0, they are refused at once.",
)
@format_option
@pass_client
@json_option
def rotate_robot(client: ApiClient, name: str, project: str, overlap: int, *, key_format: str, as_json: bool) -> None:
    """Create a new key for the robot NAME, and let its other keys expire.

    The keys that those have made for other robots expire with them, and the command names them.

    \b
    Example:
      meridian robot rotate ci --overlap 7d
    """
    check_format(client, key_format, as_json)
    client.timeout = SLOW_TIMEOUT_SECONDS
    project, name = resolve_name(name, project)
    key = client.call(keys.create_robot_key, keys.RobotKeyRequest(name=name, project=project, overlap_seconds=overlap))

    if key_format == "kubernetes":
        show_pull_secret(client, qualified_name(project, name), key)
    else:
        _show_key(key, as_json)
    for warning in key.warnings:
        warn(warning)


@robot.command("show")
@click.argument("name")
@_project_option
@pass_client
@json_option
def show_robot(client: ApiClient, name: str, project: str, as_json: bool) -> None:
    """Show the robot NAME and its keys, without their secrets."""
    project, name = resolve_name(name, project)
    items = client.call(keys.list_robot_keys, keys.RobotQuery(name=name, project=project)).items
    document = client.call(api.get_resource, api.ResourceQuery(kind="Robot", name=name, project=project))
    fields = _robot_fields(document)
    if as_json:
        show_json(fields | {"keys": items})
    else:
        _show_list(list(fields), [fields], as_json=False)
        click.echo("\nKeys")
        _show_list(["id", "created", "expires", "last used", "created by"], items, as_json=False)
    _warn_of_keys(items)


def _robot_fields(document: ResourceDocument) -> dict[str, Any]:
    return {"name": document.name, "project": document.project, **_ROBOT_DEFAULTS, **document.spec}


@robot.command("revoke")
@click.argument("name")
@click.argument("key_id")
@_project_option
@pass_client
def revoke_key(client: ApiClient, name: str, key_id: str, project: str) -> None:
    """Revoke one key of the robot NAME, and the tokens and keys made with it.

    `meridian robot show NAME` shows each KEY_ID.
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    project, name = resolve_name(name, project)
    result = client.call(keys.delete_robot_key, keys.RobotKeyDeletion(name=name, project=project, id=key_id))
    click.echo(f"key {key_id} of robot:{qualified_name(project, name)} revoked")
    for warning in result.warnings:
        warn(warning)


@robot.command("delete")
@click.argument("name")
@_project_option
@pass_client
def delete_robot(client: ApiClient, name: str, project: str) -> None:
    """Delete a robot, with its keys and its grants.

    Once the command returns, every region refuses the robot's keys and tokens, and the keys that it made for other
    robots. The robot is taken out of all role bindings and groups, and a binding without other subjects is deleted.
    Deny rules are kept.

    \b
    Example:
      meridian robot delete ci
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    project, name = resolve_name(name, project)
    result = client.call(api.delete_resource, api.ResourceDeletion(kind="Robot", name=name, project=project))
    click.echo(f"robot:{qualified_name(project, name)} deleted")
    for warning in result.warnings:
        warn(warning)


@click.group("token")
def token() -> None:
    """Manage personal access tokens, which stand in for your password."""


@token.command("create")
@click.argument("name")
@click.option(
    "--ttl",
    type=Duration("1s", _MAX_TOKEN_TTL, whole=True),
    default="90d",
    show_default=True,
    help=f"How long the token is valid. The maximum is {_MAX_TOKEN_TTL}.",
)
@click.option(
    "--action",
    "actions",
    multiple=True,
    type=click.Choice(get_args(ActionName)),
    help="Limit the token to this action. Can be repeated.",
)
@_repository_option("Limit the token to these repositories.")
@pass_client
@json_option
def create_token(client: ApiClient, /, name: str, ttl: int, as_json: bool, **limits: Any) -> None:
    """Create a token named NAME, and print its user name and secret.

    The token can never do more than you can. You must have logged in with a password or single sign-on in the last
    five minutes. The cluster can limit the lifetime further.

    \b
    Example:
      meridian token create laptop --action pull --repository 'team/**' --ttl 30d
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    limits["repositories"] = tuple(parse_repositories(client, text) for text in limits["repositories"])
    request = keys.PersonalTokenRequest(name=name, ttl_seconds=ttl, **limits)
    _show_key(client.call(keys.create_personal_token, request), as_json)
    if "push" in request.actions and "pull" not in request.actions:
        warn("clients need pull in order to push, and this token lacks it; create one with --action pull as well")


@token.command("list")
@_user_option
@pass_client
@json_option
def list_tokens(client: ApiClient, username: str, as_json: bool) -> None:
    """List your tokens, without their secrets."""
    items = client.call(keys.list_personal_tokens, keys.PersonalTokensQuery(user=username)).items
    _show_list(["name", "created", "expires", "last used", "actions", "repositories"], items, as_json)
    _warn_of_keys(items)


@token.command("revoke")
@click.argument("name")
@_user_option
@pass_client
def revoke_token(client: ApiClient, name: str, username: str) -> None:
    """Revoke the token NAME in every region, and the robot keys made with it.

    \b
    Example:
      meridian token revoke laptop
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    result = client.call(keys.delete_personal_token, keys.PersonalTokenDeletion(name=name, user=username))
    click.echo(f"token {name} revoked")
    for warning in result.warnings:
        warn(warning)
