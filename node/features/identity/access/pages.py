"""The user's own tokens and password, and the robots, users and role bindings."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Sequence
from typing import Any
from urllib.parse import quote

from msgspec.structs import replace
from starlette.responses import Response

from consensus.model.history import DAY_SECONDS
from consensus.model.projects import split_name
from consensus.system import clock
from node.access import ANONYMOUS, LoginTooOld
from node.auth.kinds import BUILT_IN_ROLES
from node.auth.principal import LOGIN_TOO_OLD
from node.config.schema import MAX_PASSWORD_CHARACTERS, MIN_PASSWORD_CHARACTERS
from node.console.client import Refusal, showing_at
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.resources import api as resources
from node.features.content.resources.pages import find_choices
from node.features.identity.access import accounts, key_status, keys, offboarding
from node.features.identity.access.pull_secret import pull_secret, secret_name
from node.features.identity.access.sessions import PermissionQuery, check_permission
from node.schemas.api import ErrorDetail, Page
from node.schemas.resources import MANUAL_OWNER, ApplyRequest, ProjectRequest, ResourceDocument
from node.telemetry.logs import timestamp

MAX_DAYS = 3650

_COMMAND_HINT = re.compile(r"(?: with| from|; see) (?:`meridian [^`]*`|--[a-z-]+(?: 0)?)")
_REVOCATION = "Every region refuses it at once, and any robot key that was made with it."

PAGES = PageGroup(
    __file__,
    Tab("My tokens", "/access", position=10),
    Tab("Robots", "/access/robots", position=20, actions=("inspect", "grant")),
    Tab("Users", "/access/users", position=30, actions=("inspect",)),
    Tab("Role bindings", "/access/bindings", position=40, actions=("inspect", "grant")),
)


@PAGES.get("/access")
async def show_tokens(view: View) -> Response:
    """List the user's personal access tokens."""
    has_account = view.identity and view.identity.principal.startswith("user:")
    tokens = await view.api.call(keys.list_personal_tokens, keys.PersonalTokensQuery()) if has_account else None
    warnings = [without_commands(token.warning) for token in tokens.items if token.warning] if tokens else []
    return view.render("tokens", tokens=tokens, warnings=warnings, min_length=MIN_PASSWORD_CHARACTERS)


@PAGES.post("/access")
async def create_token(view: View) -> Response:
    """Create a personal access token, and show its secret once."""
    actions: Any = ("list", "pull") if view["pull_only"] else ()
    seconds = view.number("days") * DAY_SECONDS
    request = keys.PersonalTokenRequest(view["name"].strip(), seconds, actions, tuple(_globs(view)))
    with showing_at("days", "ttl_seconds"):
        key = await view.api.call(keys.create_personal_token, request)
    return view.render("secret", key=key, title=f"Token {request.name}", back="/access", warnings=())


@PAGES.post("/access/revoke")
async def revoke_token(view: View) -> Response:
    """Revoke a personal access token."""
    name = view["name"]
    if question := view.confirm(f"Revoke the token {name}?", "Revoke", "/access", [_REVOCATION]):
        return question

    result = await view.api.call(keys.delete_personal_token, keys.PersonalTokenDeletion(name=name))
    return view.redirect("/access", with_warnings(f"Revoked the token {name}.", result.warnings))


@PAGES.post("/access/password")
async def change_password(view: View) -> Response:
    """Change the user's own password, for which the API needs the current one."""
    name = view.identity.username if view.identity else ""
    password = _new_password(view)
    credentials = base64.b64encode(f"{name}:{view.form.get('current', '')}".encode()).decode()
    view.api.authorization = f"Basic {credentials}"

    try:
        await view.api.call(offboarding.set_password, offboarding.PasswordChange(name, password))
    except Refusal as refusal:
        if refusal.status == 401:
            raise _refusal("current", "the current password is wrong", 403) from None
        raise

    view.session.end()
    return view.redirect("/login", "Your password was changed. Log in with the new one.")


@PAGES.get("/access/robots")
async def show_robots(view: View) -> Response:
    """List the robots that the user may see."""
    choices = {} if view.can("manage") else await find_choices(view)
    projects = choices.get("projects", ())
    roles = list(choices["roles"]) if projects else await _roles(view)
    robots = await _list(view, "Robot")
    flagged = (await view.api.call(key_status.list_key_warnings, ProjectRequest())).items if view.can("inspect") else ()
    warnings = [without_commands(key.warning) for key in flagged if not key.principal.startswith("user:")]
    return view.render("robots", robots=robots, roles=roles, own_projects=projects, warnings=warnings)


@PAGES.post("/access/robots")
async def create_robot(view: View) -> Response:
    """Create a robot with a role binding and a key, and show the secret once. It can belong to a project."""
    name = view["name"].strip()
    project = view["project"]
    globs = _globs(view)
    spec: dict[str, Any] = {"repositories": globs} if globs and not project else {}
    if view["days"]:
        if not 1 <= view.number("days") <= MAX_DAYS:
            raise _refusal("days", f"a robot can be valid for 1 to {MAX_DAYS} days, or for ever if the field is empty")
        spec["expires"] = timestamp(clock.cluster_ms() + 1000 * DAY_SECONDS * view.number("days"))

    robot = ResourceDocument("Robot", name, spec, project=project)
    warnings = await _create_account(view, robot)
    key = await view.api.call(keys.create_robot_key, keys.RobotKeyRequest(name, project=project))
    return _show_robot_key(view, robot.qualified_name, key, warnings)


def _show_robot_key(view: View, robot: str, key: keys.NewKey, warnings: Sequence[str] = ()) -> Response:
    project, _ = split_name(robot)
    return view.render(
        "secret",
        key=key,
        title=f"Robot {robot}",
        back=_robots_path(project),
        warnings=warnings,
        pull_secret=pull_secret(robot, key.username, key.secret, [view.host]),
        secret_name=secret_name(robot),
    )


@PAGES.post("/access/robots/rotate")
async def rotate_robot(view: View) -> Response:
    """Create a new key for a robot, and show it once."""
    project, name = split_name(view["name"])
    back = _robots_path(project)
    effects = ["The old one expires in 24 hours, and so does any robot key that was made with it."]
    if question := view.confirm(f"Replace the secret of {view['name']}?", "Replace", back, effects):
        return question

    key = await view.api.call(keys.create_robot_key, keys.RobotKeyRequest(name, project=project))
    return _show_robot_key(view, view["name"], key, key.warnings)


@PAGES.post("/access/robots/revoke")
async def revoke_robot_key(view: View) -> Response:
    """Revoke one key of a robot."""
    project, name = split_name(view["name"])
    back = _robots_path(project)
    key = f"the key {view['id']} of {view['name']}"
    if question := view.confirm(f"Revoke {key}?", "Revoke", back, [_REVOCATION]):
        return question

    result = await view.api.call(keys.delete_robot_key, keys.RobotKeyDeletion(name, view["id"], project=project))
    return view.redirect(back, with_warnings(f"Revoked {key}.", result.warnings))


@PAGES.post("/access/robots/delete")
async def delete_robot(view: View) -> Response:
    """Delete a robot and its grants."""
    project, name = split_name(view["name"])
    back = _robots_path(project)
    effects = [
        "Every region refuses its keys at once, and the keys that it made.",
        "It is taken out of all role bindings and groups.",
    ]
    if question := view.confirm(f"Delete the robot {view['name']}?", "Delete", back, effects):
        return question

    result = await view.api.call(resources.delete_resource, resources.ResourceDeletion("Robot", name, project=project))
    return view.redirect(back, with_warnings(f"Deleted the robot {view['name']}.", result.warnings))


@PAGES.get("/access/users")
async def show_users(view: View) -> Response:
    """List the local users, and those of identity providers who have logged in."""
    users = await view.api.call(accounts.list_users, accounts.UsersQuery(view["after"]))
    public = await view.api.call(check_permission, PermissionQuery("pull", principal=ANONYMOUS))
    return view.render(
        "users", users=users, public=public, roles=await _roles(view), min_length=MIN_PASSWORD_CHARACTERS
    )


@PAGES.post("/access/users")
async def save_user(view: View) -> Response:
    """Create a local user with a password and a role binding, or set the password of an existing user."""
    name = view["name"].strip()
    password = _new_password(view)
    is_new = not view["existing"]
    if _globs(view) and not view["role"]:
        raise _refusal("role", "choose the role for these repositories, or leave them empty for a user without access")
    if not is_new and not view.form.get("confirmed"):
        raise Refusal(400, f"confirm that the sessions and tokens of {name} may end")
    if is_new and view.identity and view.can("manage"):  # A later refusal would leave a user without a password.
        reason = await offboarding.why_guessable_in_thread(password, name, view.identity.principal)
        if reason:
            raise _refusal("password", reason)

    warnings = await _create_account(view, ResourceDocument("User", name, {})) if is_new else ()
    change = await view.api.call(offboarding.set_password, offboarding.PasswordChange(name, password))
    message = f"Created the user {name}." if is_new else f"Set the password of {name}, and ended that user's sessions."
    return view.redirect("/access/users", with_warnings(message, (*warnings, *change.warnings)))


@PAGES.post("/access/users/delete")
async def delete_user(view: View) -> Response:
    """Delete a user, its grants and, unless they are to be kept, the robot keys that it created."""
    name = view["name"]
    is_preview = not view.form.get("confirmed")
    deletion = offboarding.UserDeletion(name, keep_keys=bool(view["keep_keys"]), dry_run=is_preview)
    change = await view.api.call(offboarding.delete_user, deletion)
    if is_preview:
        return _confirm_removal(view, "Delete", change)
    return view.redirect("/access/users", f"Deleted the user {name}.")


@PAGES.post("/access/users/disable")
async def disable_user(view: View) -> Response:
    """Disable a user and, unless they are to be kept, revoke the robot keys that it created."""
    name = view["name"]
    is_preview = not view.form.get("confirmed")
    update = offboarding.UserUpdate(name, True, keep_keys=bool(view["keep_keys"]), dry_run=is_preview)
    change = await view.api.call(offboarding.update_user, update)
    if is_preview:
        return _confirm_removal(view, "Disable", change)
    return view.redirect("/access/users", f"Disabled the user {name}.")


def _confirm_removal(view: View, verb: str, preview: offboarding.UserChanged) -> Response:
    warnings = list(map(without_commands, preview.warnings))
    return view.render("remove_user", name=view["name"], verb=verb, preview=preview, warnings=warnings)


@PAGES.post("/access/users/enable")
async def enable_user(view: View) -> Response:
    """Let a disabled user log in again."""
    await view.api.call(offboarding.update_user, offboarding.UserUpdate(view["name"], False))
    return view.redirect("/access/users", f"Enabled the user {view['name']}.")


@PAGES.get("/access/bindings")
async def show_bindings(view: View) -> Response:
    """List the role bindings that the user may see. They are edited under Settings."""
    return view.render("bindings", bindings=await _list(view, "RoleBinding"))


def with_warnings(message: str, warnings: Iterable[str]) -> str:
    """Return the message about a change, followed by its warnings as sentences."""
    return " ".join((message, *(f"Warning: {without_commands(warning)}." for warning in warnings)))


def without_commands(warning: str) -> str:
    """Remove the commands and flags from a warning's advice, for which the console has buttons."""
    return _COMMAND_HINT.sub("", warning)


async def _list(view: View, kind: str) -> Page[ResourceDocument]:
    return await view.api.call(resources.list_resources, resources.ResourcesQuery(view["after"], kind=kind))


async def _roles(view: View) -> list[str]:
    custom = await view.api.call(resources.list_resources, resources.ResourcesQuery(kind="Role"))
    return [*BUILT_IN_ROLES, *(role.name for role in custom.items)]


def _globs(view: View) -> list[str]:
    return view["repositories"].replace(",", " ").split()


def _new_password(view: View) -> str:
    password = view.form.get("password", "")
    if not MIN_PASSWORD_CHARACTERS <= len(password) <= MAX_PASSWORD_CHARACTERS:
        limits = f"{MIN_PASSWORD_CHARACTERS} to {MAX_PASSWORD_CHARACTERS}"
        raise _refusal("password", f"a password must have {limits} characters")
    if view.form.get("password_again") != password:
        raise _refusal("password_again", "the two passwords differ; enter the same one twice")
    return password


def _refusal(field: str, message: str, status: int = 400) -> Refusal:
    return Refusal(status, ErrorDetail("INVALID", message, field))


def _robots_path(project: str) -> str:
    return f"/projects/{quote(project)}/robots" if project else "/access/robots"


async def _create_account(view: View, account: ResourceDocument) -> tuple[str, ...]:
    """Create a user or robot together with its role binding, and return the warnings."""
    if view.identity and not view.identity.recent_login:  # The account would be left without a credential.
        raise Refusal(403, ErrorDetail(LoginTooOld.code, LOGIN_TOO_OLD))

    documents = [account]
    if view["role"]:
        if not (account.project or _globs(view)):
            raise _refusal("repositories", f"enter the repositories on which to give the role {view['role']}")
        documents.append(accounts.binding_of(account, view["role"], _globs(view)))
    return await create_together(view, documents)


async def create_together(view: View, documents: Sequence[ResourceDocument]) -> tuple[str, ...]:
    """Create resources in one change, and return its warnings. Raise Refusal if a name is in use."""
    only_if_new = tuple(replace(document, version=0) for document in documents)
    try:
        return (await view.api.call(resources.apply_resources, ApplyRequest(only_if_new, MANUAL_OWNER))).warnings
    except Refusal as refusal:
        for position, document in enumerate(documents):
            if refusal.problems[0].field == f"resources[{position}].version":
                raise _refusal("name", accounts.name_taken_message(document), 409) from refusal
        raise


async def has_permission(view: View, action: str, repository: str) -> bool:
    """Return whether the user may perform an action on a repository."""
    query = PermissionQuery(action, repository)  # type: ignore[arg-type]
    return view.can(action) and (await view.api.call(check_permission, query)).allowed
