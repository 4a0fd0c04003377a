"""The user's own tokens and password, and the robots, users and role bindings."""

from __future__ import annotations

import base64
from contextlib import suppress
from typing import Any

from starlette.responses import Response

from consensus.model.history import DAY_SECONDS
from consensus.system import clock
from node.access import ALL_REPOSITORIES, ANONYMOUS
from node.auth.kinds import BUILT_IN_ROLES
from node.config.schema import MAX_PASSWORD_CHARACTERS, MIN_PASSWORD_CHARACTERS
from node.console.client import Refusal
from node.console.navigation import Tab
from node.console.routing import PageGroup
from node.console.view import View
from node.features.content.resources import api as resources
from node.features.identity.access import accounts, keys
from node.features.identity.access.sessions import PermissionQuery, check_permission
from node.schemas.api import Page
from node.schemas.resources import ApplyRequest, ResourceDocument
from node.telemetry.logs import timestamp

OWNER = "cli"  # As with `meridian robot create`, so that `meridian apply --prune` leaves these resources alone.
MAX_DAYS = 3650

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
    return view.render("tokens", tokens=tokens, min_length=MIN_PASSWORD_CHARACTERS)


@PAGES.post("/access")
async def create_token(view: View) -> Response:
    """Create a personal access token, and show its secret once."""
    actions: Any = ("list", "pull") if view["pull_only"] else ()
    seconds = view.number("days") * DAY_SECONDS
    request = keys.PersonalTokenRequest(view["name"].strip(), seconds, actions, tuple(_globs(view)))
    key = await view.api.call(keys.create_personal_token, request)
    return view.render("secret", key=key, title=f"Token {request.name}", back="/access", warnings=())


@PAGES.post("/access/revoke")
async def revoke_token(view: View) -> Response:
    """Revoke a personal access token."""
    name = view["name"]
    if question := view.confirm(f"Revoke the token {name}?", "Revoke", "/access", ["Every region refuses it at once."]):
        return question

    await view.api.call(keys.delete_personal_token, keys.PersonalTokenDeletion(name=name))
    return view.redirect("/access", f"Revoked the token {name}.")


@PAGES.post("/access/password")
async def change_password(view: View) -> Response:
    """Change the user's own password, for which the API needs the current one."""
    name = view.identity.username if view.identity else ""
    credentials = base64.b64encode(f"{name}:{view['current']}".encode()).decode()
    view.api.authorization = f"Basic {credentials}"

    try:
        await view.api.call(accounts.set_password, accounts.PasswordChange(name, view["password"]))
    except Refusal as refusal:
        if refusal.status == 401:
            raise Refusal(403, "the current password is wrong") from None
        raise

    view.session.end()
    return view.redirect("/login", "Your password was changed. Log in with the new one.")


@PAGES.get("/access/robots")
async def show_robots(view: View) -> Response:
    """List the robots that the user may see."""
    return view.render("robots", robots=await _list(view, "Robot"), roles=await _roles(view))


@PAGES.post("/access/robots")
async def create_robot(view: View) -> Response:
    """Create a robot with a role binding and a key, and show the secret once."""
    name = view["name"].strip()
    globs = _globs(view)
    spec: dict[str, Any] = {"repositories": globs} if globs else {}
    if view["days"]:
        if not 1 <= view.number("days") <= MAX_DAYS:
            raise Refusal(400, f"a robot can be valid for 1 to {MAX_DAYS} days, or for ever if the field is empty")
        spec["expires"] = timestamp(clock.cluster_ms() + 1000 * DAY_SECONDS * view.number("days"))

    warnings = await _create_account(view, "Robot", name, spec)
    key = await view.api.call(keys.create_robot_key, keys.RobotKeyRequest(name))
    return view.render("secret", key=key, title=f"Robot {name}", back="/access/robots", warnings=warnings)


@PAGES.post("/access/robots/rotate")
async def rotate_robot(view: View) -> Response:
    """Create a new key for a robot, and show it once."""
    name = view["name"]
    back = "/access/robots"
    effects = ["The old one expires in 24 hours."]
    if question := view.confirm(f"Replace the secret of {name}?", "Replace", back, effects):
        return question

    key = await view.api.call(keys.create_robot_key, keys.RobotKeyRequest(name))
    return view.render("secret", key=key, title=f"Robot {name}", back=back, warnings=())


@PAGES.post("/access/robots/delete")
async def delete_robot(view: View) -> Response:
    """Delete a robot and the role binding that was created with it."""
    name = view["name"]
    back = "/access/robots"
    effects = ["Every region refuses its keys at once."]
    if question := view.confirm(f"Delete the robot {name}?", "Delete", back, effects):
        return question

    await view.api.call(resources.delete_resource, resources.ResourceDeletion("Robot", name))
    await _delete_binding(view, "robot", name)
    return view.redirect(back, f"Deleted the robot {name}.")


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
    password = view.form.get("password", "")
    is_new = not view["existing"]
    if not MIN_PASSWORD_CHARACTERS <= len(password) <= MAX_PASSWORD_CHARACTERS:
        raise Refusal(400, f"a password must have {MIN_PASSWORD_CHARACTERS} to {MAX_PASSWORD_CHARACTERS} characters")
    if not is_new and not view.form.get("confirmed"):
        raise Refusal(400, f"confirm that the sessions of {name} may end")

    warnings = await _create_account(view, "User", name, {}) if is_new else ()
    await view.api.call(accounts.set_password, accounts.PasswordChange(name, password))
    message = f"Created the user {name}." if is_new else f"Set the password of {name}, and ended that user's sessions."
    return view.redirect("/access/users", " ".join((message, *warnings)))


@PAGES.post("/access/users/delete")
async def delete_user(view: View) -> Response:
    """Delete a user and the role binding that was created with it."""
    name = view["name"]
    back = "/access/users"
    effects = ["Every region refuses the user's sessions and tokens at once."]
    if "/" in name:
        effects.append("The user can log in again if the identity provider allows it.")
    if view.identity and view.identity.username == name:
        effects.append("This is your own account.")
    if question := view.confirm(f"Delete the user {name}?", "Delete", back, effects):
        return question

    await view.api.call(accounts.delete_user, accounts.UserDeletion(name))
    await _delete_binding(view, "user", name)
    return view.redirect(back, f"Deleted the user {name}.")


@PAGES.get("/access/bindings")
async def show_bindings(view: View) -> Response:
    """List the role bindings that the user may see. They are edited under Settings."""
    return view.render("bindings", bindings=await _list(view, "RoleBinding"))


async def _list(view: View, kind: str) -> Page[ResourceDocument]:
    return await view.api.call(resources.list_resources, resources.ResourcesQuery(view["after"], kind=kind))


async def _roles(view: View) -> list[str]:
    custom = await view.api.call(resources.list_resources, resources.ResourcesQuery(kind="Role"))
    return [*BUILT_IN_ROLES, *(role.name for role in custom.items)]


def _globs(view: View) -> list[str]:
    return view["repositories"].replace(",", " ").split()


async def _create_account(view: View, kind: str, name: str, spec: dict[str, Any]) -> tuple[str, ...]:
    """Create a user or robot together with its role binding, and return the warnings."""
    documents = [ResourceDocument(kind, name, spec, version=0)]
    if view["role"]:
        subjects = [f"{kind.lower()}:{name}"]
        globs = _globs(view) or [ALL_REPOSITORIES]
        binding = {"subjects": subjects, "role": view["role"], "repositories": globs}
        documents.append(ResourceDocument("RoleBinding", f"{kind.lower()}-{name}", binding, version=0))

    try:
        return (await view.api.call(resources.apply_resources, ApplyRequest(tuple(documents), OWNER))).warnings
    except Refusal as refusal:
        for position, document in enumerate(documents):
            if refusal.problems[0].field == f"resources[{position}].version":
                raise Refusal(409, f"{document.kind} {document.name} exists already. Choose another name.") from refusal
        raise


async def _delete_binding(view: View, kind: str, name: str) -> None:
    """Delete the role binding that was created with an account, unless it now has other subjects or is a deny rule."""
    with suppress(Refusal):
        binding = await view.api.call(resources.get_resource, resources.ResourceQuery("RoleBinding", f"{kind}-{name}"))
        if binding.spec["subjects"] == [f"{kind}:{name}"] and binding.spec.get("effect") != "deny":
            deletion = resources.ResourceDeletion(binding.kind, binding.name, binding.version)
            await view.api.call(resources.delete_resource, deletion)


async def has_permission(view: View, action: str, repository: str) -> bool:
    """Return whether the user may perform an action on a repository."""
    query = PermissionQuery(action, repository)  # type: ignore[arg-type]
    return view.can(action) and (await view.api.call(check_permission, query)).allowed
