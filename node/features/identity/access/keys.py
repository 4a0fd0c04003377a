"""Robot keys and personal access tokens. Both are random secrets that are shown once and stored as hashes."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Annotated

from msgspec import Meta
from msgspec.structs import replace

from consensus.model.globs import RepositoryGlob, has_wildcard
from consensus.model.history import DAY_SECONDS
from consensus.model.names import RepositoryName
from consensus.model.projects import PROJECT_KIND, qualified_name
from consensus.model.spec import ResourceName
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action, Caller, Forbidden
from node.auth.credentials import Credential, new_key
from node.auth.kinds import ROBOT, ActionName
from node.auth.principal import Principal
from node.auth.state import Account
from node.auth.write_limits import AccountWriteType
from node.errors import Conflict, InvalidRequest, NotFound, Problem
from node.features.identity.access.accounts import (
    AccountChanged,
    UserName,
    change_credentials,
    count_own_write,
    find_account,
    remove_credential,
)
from node.features.identity.access.delegation import key_fields
from node.features.identity.access.descendants import KEYS_KEEP_CHANGING, REVOCATION_ROUNDS, key_titles, keys_made_with
from node.features.identity.access.key_status import Key, expiry_of, status_of
from node.features.identity.access.last_use import find_last_uses
from node.management.operation import operation
from node.management.services import Services
from node.resources.glob_limits import why_too_long
from node.schemas.api import ApiRequest, Page, Time
from node.schemas.base import Schema
from node.schemas.resources import ProjectRequest
from node.telemetry.logs import timestamp

MAX_KEYS = 50  # For each robot or user.
MAX_TOKEN_SECONDS = 366 * DAY_SECONDS

KeyId = Annotated[str, Meta(max_length=63, description="The id of the key.")]


class RobotQuery(ProjectRequest, frozen=True):
    """A request about one robot. A project's robot also needs `project`."""

    name: ResourceName

    @property
    def qualified_name(self) -> str:
        """The name under which the robot is stored."""
        return qualified_name(self.project, self.name)


class RobotKeyRequest(RobotQuery, frozen=True):
    """A request for a new key. The robot's other keys stay valid for at most `overlap_seconds`."""

    overlap_seconds: Annotated[int, Meta(ge=0, le=366 * DAY_SECONDS)] = DAY_SECONDS


class RobotKeyDeletion(RobotQuery, frozen=True):
    """A request to revoke one key of a robot."""

    id: KeyId


class PersonalTokenRequest(ApiRequest, frozen=True):
    """A request for a token. If `actions` or `repositories` is given, the token can do no more than that."""

    name: ResourceName
    ttl_seconds: Annotated[int, Meta(ge=1, le=MAX_TOKEN_SECONDS)] = 90 * DAY_SECONDS
    actions: Annotated[tuple[ActionName, ...], Meta(max_length=32)] = ()
    repositories: Annotated[tuple[RepositoryGlob, ...], Meta(max_length=16)] = ()


class PersonalTokensQuery(ApiRequest, frozen=True):
    """A request about a user's tokens, by default the caller's own. Those of others need the permission manage."""

    user: UserName = ""


class PersonalTokenDeletion(PersonalTokensQuery, frozen=True, kw_only=True):
    """A request to revoke one token."""

    name: ResourceName


class KeySummary(Schema, frozen=True):
    """A robot key or a personal access token. Only the latter has a name.

    Attributes:
        created_by: The principal that created it.
        warning: The reason why the key is limited, or that it is in use and expires soon, or "".
        last_used: The time of the last request with the key or with a token issued for it, to about a minute. It is
            null if none is known.
        unknown_regions: The regions that did not respond. Their uses of about the last day may be missing.
    """

    id: str
    name: str
    created: Time
    expires: Time | None
    actions: tuple[str, ...]
    repositories: tuple[str, ...]
    created_by: str = ""
    warning: str = ""
    last_used: Time | None = None
    unknown_regions: tuple[str, ...] = ()


class NewKey(Schema, frozen=True):
    """The user name and the secret with which to log in. The secret cannot be shown again.

    `registry` is the host in the node's `http.external_url`, or "". `warnings` names the keys of other robots that
    end with the replaced keys.
    """

    username: str
    secret: str
    id: str
    expires: Time | None
    registry: str = ""
    warnings: tuple[str, ...] = ()


class KeyRevoked(AccountChanged, frozen=True):
    """The owner of a revoked key. `warnings` names the robot keys that were made with it, and have ended with it."""

    warnings: tuple[str, ...] = ()


@operation("POST", "/robots/{name}/keys", Action.MANAGE, NotFound, Conflict, delegated=Action.GRANT)
async def create_robot_key(services: Services, request: RobotKeyRequest) -> NewKey:
    """Create a key for a robot, and let its other keys expire after an overlap.

    The caller must have logged in within the last five minutes. A key that is made with another key, or with a personal
    access token, ends with that one. A key from the user of an identity provider expires after 90 days by default.

    Unless the caller has the permission manage, the key is limited to the caller's own address ranges, and to the
    actions of a maintainer. It has the action grant only in the robot's own project, but it can pull, push and delete
    wherever a role binding allows the robot to.
    """
    account = await _find_robot(services, request.qualified_name)
    _require_usable(account)
    services.caller.require_recent_login()
    cluster_version = await services.read(lambda txn: txn.cluster_version)
    key, secret = new_key(**key_fields(services.caller, account, cluster_version))
    deadline_ms = key.created_ms + 1000 * request.overlap_seconds

    def rotate(credentials: list[Credential]) -> list[Credential]:
        if not request.overlap_seconds:  # A deadline from a fast clock would leave the old keys valid.
            return _with_key([], key)
        kept = [replace(old, expires_ms=min(old.expires_ms or deadline_ms, deadline_ms)) for old in credentials]
        return _with_key(kept, key)

    descendants = await services.read(partial(keys_made_with, account.credentials))
    if not request.overlap_seconds:
        await _revoke(services, descendants)  # These come first, so that a failed request can be repeated.
    await change_credentials(services, account, rotate, replaced_types=None if request.overlap_seconds else ("key",))
    rotated = await find_account(services, account.name)
    await _revoke_descendants(services, account.credentials.keys() - rotated.credentials.keys())
    if services.caller.name != account.name:
        await services.reauthenticate()  # A concurrent revocation of the caller may have missed the new key.

    titles = key_titles(descendants, services.caller)
    warnings = tuple(f"{title} ends with the old key that made it; rotate that robot too" for title in titles)
    return replace(await _new_key(services, Key(account, key), secret), warnings=warnings)


@operation("GET", "/robots/{name}/keys", Action.MANAGE, NotFound, delegated=Action.GRANT)
async def list_robot_keys(services: Services, query: RobotQuery) -> Page[KeySummary]:
    """List the keys of a robot, oldest first."""
    return await _list_keys(services, await _find_robot(services, query.qualified_name))


@operation("DELETE", "/robots/{name}/keys/{id}", Action.MANAGE, NotFound, Conflict, delegated=Action.GRANT)
async def delete_robot_key(services: Services, deletion: RobotKeyDeletion) -> KeyRevoked:
    """Revoke one key of a robot, together with the tokens that were issued for it and the keys that it made."""
    return await _delete_key(services, await _find_robot(services, deletion.qualified_name), deletion.id)


@operation("POST", "/tokens", Action.CONNECT, Conflict)
async def create_personal_token(services: Services, request: PersonalTokenRequest) -> NewKey:
    """Create a personal access token. It needs a login with a password or single sign-on in the last five minutes."""
    account = _own_account(services)
    services.caller.require_recent_login()
    if reason := why_too_long(request.repositories):
        raise InvalidRequest(Problem(reason, "repositories"))
    await services.read(partial(_refuse_prefixes, services.caller, request.repositories))

    count_own_write(services, AccountWriteType.NEW_TOKEN)
    expires_ms = clock.cluster_ms() + 1000 * request.ttl_seconds
    key, secret = new_key(
        name=request.name,
        expires_ms=expires_ms,
        actions=request.actions,
        repositories=request.repositories,
        creators=(account.name,),
    )
    await change_credentials(services, account, lambda old: _with_key(old, key))
    return await _new_key(services, Key(account, key), secret)


def _refuse_prefixes(caller: Caller, limits: Collection[str], txn: ReadTxn) -> None:
    """Refuse a name that is no repository, but a project or the start of other names. Hidden ones do not count."""
    for name in limits:
        if has_wildcard(name) or f"{name}/**" in limits:
            continue
        if caller.allows(Action.LIST, name) and txn.repository_id(RepositoryName(name)) is not None:
            continue

        below = [found for found in txn.repositories(f"{name}/", 1) if found.startswith(f"{name}/")]
        if get_resource(txn, PROJECT_KIND, name):
            below.append(f"{name}/**")
        if any(caller.allows(Action.LIST, found) for found in below):
            message = f"there is no repository named {name}; write {name}/** for the repositories below that name"
            raise InvalidRequest(Problem(message, "repositories"))


@operation("GET", "/tokens", Action.CONNECT, NotFound, Conflict)
async def list_personal_tokens(services: Services, query: PersonalTokensQuery) -> Page[KeySummary]:
    """List a user's personal access tokens, oldest first."""
    return await _list_keys(services, await _find_user(services, query.user))


@operation("DELETE", "/tokens/{name}", Action.CONNECT, NotFound, Conflict)
async def delete_personal_token(services: Services, deletion: PersonalTokenDeletion) -> KeyRevoked:
    """Revoke a personal access token, together with the tokens that were issued for it and the keys that it made."""
    return await _delete_key(services, await _find_user(services, deletion.user), deletion.name)


async def _find_robot(services: Services, name: str) -> Account:
    """Return a robot that the caller manages. The error for any other does not depend on whether it exists."""
    caller = services.caller
    state = await services.read(services.access.load)
    account = state.accounts.get(f"robot:{name}")
    if reason := caller.why_not_manage(ROBOT.name, name, account.spec if account else {}):
        raise Forbidden(f"access denied: {caller.name} may not manage the keys of robot {name}: {reason}")
    if account is None:
        raise NotFound(f"robot {name} not found")
    return account


async def _find_user(services: Services, name: str) -> Account:
    if not name:
        return _own_account(services)
    services.caller.authorize(Action.MANAGE)
    return await find_account(services, f"user:{name}")


def _own_account(services: Services) -> Account:
    """Return the calling user. A token must not create another, because that would escape its limits and its expiry."""
    caller = services.caller
    if not (isinstance(caller, Principal) and caller.account and caller.credential):
        raise Conflict(
            "personal access tokens belong to a user: run `meridian login`, and do not use the node's socket"
        )
    if caller.credential.type == "key" or not caller.name.startswith("user:"):
        raise Forbidden(
            "access denied: managing personal access tokens needs a login with a password or single sign-on"
        )
    return caller.account


def _with_key(credentials: list[Credential], key: Credential) -> list[Credential]:
    """Add a key. An expired key stays until its name or its place is needed, because the clock may be fast."""
    kept = [old for old in credentials if not old.has_expired(key.created_ms)]
    if key.name and any(old.name == key.name for old in kept):
        raise Conflict(f"a token named {key.name} exists already; revoke it, or choose another name")
    free_places = MAX_KEYS - sum(credential.type == "key" for credential in kept)
    if free_places <= 0:
        raise Conflict(f"an account can have at most {MAX_KEYS} keys or tokens; revoke some first")

    expired = [old for old in credentials if old.type == "key" and old not in kept]
    if key.name:
        expired = [old for old in expired if old.name != key.name]
    expired.sort(key=lambda old: old.expires_ms, reverse=True)
    kept += expired[: free_places - 1]
    in_original_order = [old for old in credentials if old in kept]
    return [*in_original_order, key]


async def _delete_key(services: Services, account: Account, id_or_name: str) -> KeyRevoked:
    def is_requested(credential: Credential) -> bool:
        return credential.type == "key" and id_or_name in (credential.id, credential.name)

    def delete(credentials: list[Credential]) -> list[Credential]:
        kept = [credential for credential in credentials if not is_requested(credential)]
        if kept == credentials:
            raise NotFound(f"{account.name} has no such key or token")
        return kept

    key_ids = [credential.id for credential in account.credentials.values() if is_requested(credential)]
    descendants = await services.read(partial(keys_made_with, key_ids))
    await _revoke(services, descendants)  # These come first, so that a failed request can be repeated.
    await change_credentials(services, account, delete, replaced_types=())
    await _revoke_descendants(services, key_ids)

    titles = key_titles(descendants, services.caller)
    return KeyRevoked(account.name, tuple(f"{title} ends with the key that made it" for title in titles))


async def _revoke_descendants(services: Services, key_ids: Collection[str]) -> None:
    """Revoke the robot keys that remain of some removed keys, or raise Conflict if they keep creating others."""
    for _ in range(REVOCATION_ROUNDS):
        keys = await services.read(partial(keys_made_with, key_ids))
        if not keys:
            return
        await _revoke(services, keys)
    raise Conflict(KEYS_KEEP_CHANGING)


async def _revoke(services: Services, keys: list[Key]) -> None:
    for key in keys:
        await remove_credential(services, key.account, key.credential.id)


async def _list_keys(services: Services, account: Account) -> Page[KeySummary]:
    keys = [credential for credential in account.credentials.values() if credential.type == "key"]
    state = await services.read(services.access.load)
    uses = await find_last_uses(services.read, services.cluster, tuple(key.id for key in keys))
    items = tuple(
        KeySummary(
            id=key.id,
            name=key.name,
            created=timestamp(key.created_ms),
            expires=expiry_of(state, Key(account, key)),
            actions=key.actions,
            repositories=key.repositories,
            created_by=key.creators[-1],
            warning=status_of(state, Key(account, key), uses).warning,
            last_used=timestamp(uses.times_ms[key.id]) if key.id in uses.times_ms else None,
            unknown_regions=uses.unknown_regions,
        )
        for key in keys
    )
    return Page(items=items, next=None)


async def _new_key(services: Services, key: Key, secret: str) -> NewKey:
    state = await services.read(services.access.load)
    registry = services.config.http.external_url.rstrip("/").partition("://")[2]
    return NewKey(key.account.login_name, secret, key.credential.id, expiry_of(state, key), registry)


def _require_usable(robot: Account) -> None:
    """Raise Conflict if a new key of the robot would be refused."""
    edit = f"`meridian edit Robot {robot.resource}`"
    if robot.spec.get("disabled"):
        raise Conflict(f"{robot.name} is disabled, so a new key would not work; enable it first with {edit}")
    if 0 < robot.expires_ms <= clock.cluster_ms():
        raise Conflict(f"{robot.name} has expired, so a new key would not work; extend it first with {edit}")
