"""The operations that end a person's access: deleting or disabling a user, and resetting a password.

The person's own credentials end at once. Deleting or disabling also ends the robot keys and reusable join tokens that
the person created. A reset lists those, as the person's CI identities always are, and revokes them only on request.
`AccessState.lost_creator` limits the keys and CI identities in the meantime.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Annotated, NamedTuple
from weakref import WeakValueDictionary

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from consensus.model.merges import ResourceMerge
from consensus.model.projects import split_name
from consensus.model.resource_index import StoredResource
from consensus.model.spec import ResourceName
from consensus.state.commands.base import CommandResult, ResultStatus
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from node.access import Action, Forbidden
from node.auth.credentials import (
    WRITE_ATTEMPTS,
    Credential,
    Spec,
    credentials_of,
    new_password,
    update_resource,
    with_credentials,
)
from node.auth.join_tokens import JOIN_TOKENS, reusable_tokens, short_id
from node.auth.kinds import USER
from node.auth.principal import Principal
from node.auth.providers.kinds import WORKLOAD_IDENTITY
from node.auth.state import EXTERNAL_USER, AccessState, Account, programs_in, state_after
from node.auth.write_limits import AccountWriteType
from node.config.passwords import why_guessable
from node.config.schema import MAX_PASSWORD_CHARACTERS, MIN_PASSWORD_CHARACTERS
from node.errors import Conflict, InvalidRequest, NotFound, Problem
from node.features.content.resources.api import DryRun
from node.features.identity.access.accounts import (
    AccountChanged,
    UserName,
    change_credentials,
    count_own_write,
    find_account,
    password_creators,
    remove_credential,
)
from node.features.identity.access.delegation import creator_fields
from node.features.identity.access.descendants import KEYS_KEEP_CHANGING, REVOCATION_ROUNDS, end_access
from node.features.identity.access.grants import remove_grants
from node.features.identity.access.key_status import Key, KeyStatus, keys_of, status_of
from node.features.identity.access.queries import last_changed_by
from node.management.operation import operation
from node.management.services import Services
from node.resources import plan
from node.resources.deletions import AccompanyingWrites
from node.resources.kinds import AccountWrite
from node.resources.revocations import merge_into
from node.runtime import threads
from node.schemas.api import ApiRequest
from node.schemas.resources import MANUAL_OWNER

MAX_NAMES = 5  # In one warning.

_RATING_THREAD = ThreadPoolExecutor(1, thread_name_prefix="zxcvbn")
_rating_locks = WeakValueDictionary[str, asyncio.Lock]()

RevokeKeys = Annotated[
    bool,
    Meta(
        description="Whether to revoke the robot keys, CI identities and reusable join tokens that the person created."
    ),
]
KeepKeys = Annotated[
    bool,
    Meta(
        description="Whether to keep the robot keys and reusable join tokens that the person created. The keys can "
        "then only list, pull and push."
    ),
]
KeyFilter = Callable[[AccessState, Key], bool]


class UserDeletion(ApiRequest, frozen=True):
    """A request to delete a user. If it has keys to revoke, the user may have been deleted already."""

    user: UserName
    revoke_keys: Annotated[bool, Meta(description="Whether to delete the CI identities that the user created too.")] = (
        False
    )
    keep_keys: KeepKeys = False
    dry_run: DryRun = False


class UserUpdate(ApiRequest, frozen=True):
    """A request to disable or enable a user."""

    user: UserName
    disabled: bool
    revoke_keys: RevokeKeys = False
    dry_run: DryRun = False
    keep_keys: KeepKeys = False


class PasswordChange(ApiRequest, frozen=True):
    """A request to set a local user's password."""

    name: ResourceName
    password: Annotated[
        str,
        Meta(min_length=MIN_PASSWORD_CHARACTERS, max_length=MAX_PASSWORD_CHARACTERS),
        Meta(extra_json_schema={"writeOnly": True}),
    ]
    revoke_keys: RevokeKeys = False


class UserChanged(AccountChanged, frozen=True):
    """A changed user. `keys` has the robot keys and CI identities that the user created, also through other keys.

    `join_tokens` has the ids of the reusable join tokens that the user created. A dry run shows the keys
    in the states that they would have.
    """

    keys: tuple[KeyStatus, ...] = ()
    join_tokens: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()

    @property
    def revoked_keys(self) -> list[KeyStatus]:
        """The keys and CI identities that the change has ended."""
        return [key for key in self.keys if key.state == "revoked"]


class _Ending(NamedTuple):
    """The access that ends with a user. `keys` stands for robot keys and reusable join tokens."""

    keys: bool
    ci_identities: bool

    @classmethod
    def of(cls, request: UserDeletion | UserUpdate) -> _Ending:
        if request.keep_keys and request.revoke_keys:
            raise InvalidRequest(Problem("it cannot be combined with revoke_keys", "keep_keys"))
        return cls(keys=not request.keep_keys, ci_identities=request.revoke_keys)

    def covers(self, *, is_robot_key: bool) -> bool:
        return self.keys if is_robot_key else self.ci_identities


@operation("DELETE", "/users", Action.MANAGE, NotFound, Conflict)
async def delete_user(services: Services, deletion: UserDeletion) -> UserChanged:
    """Delete a user, with its tokens, its grants, and the robot keys and reusable join tokens that it created.

    The user of an identity provider can log in again if the provider allows it. Disabling the user prevents that.
    """
    ending = _Ending.of(deletion)

    def is_ended(key: KeyStatus) -> bool:
        return ending.covers(is_robot_key=bool(key.id))

    principal = f"user:{deletion.user}"
    write = ResourceWrite(EXTERNAL_USER if "/" in deletion.user else USER.name, deletion.user, None)
    keys = await _keys_from(services, principal, revoke=False, after=[write])
    ended_keys = tuple(as_revoked(key) for key in keys if is_ended(key))
    join_tokens = await _created_join_tokens(services, principal, revoke=False)
    ended_tokens = () if deletion.keep_keys else join_tokens
    if not (ended_keys or ended_tokens):  # Otherwise the request may repeat one that failed half-way.
        await find_account(services, principal)
    approval = await services.resources.approve(services.caller, [write])

    if not deletion.dry_run:
        await _delete_account(services, write, keep_keys=deletion.keep_keys)
        keys = await _keys_from(services, principal, revoke=deletion.revoke_keys)
    keys = (*ended_keys, *(key for key in keys if not is_ended(key)))
    warnings = await _warnings(services, principal, keys, join_tokens, are_tokens_revoked=not deletion.keep_keys)
    return UserChanged(principal, keys, join_tokens, (*approval.warnings, *warnings))


async def _delete_account(services: Services, write: ResourceWrite, *, keep_keys: bool) -> None:
    """Delete a user's record, if there is one, together with its grants and the keys that end with it."""

    async def propose(writes: tuple[ResourceWrite, ...]) -> CommandResult:
        approval = await services.resources.approve(services.caller, [write])
        command = WriteResources((write, *writes, *approval.pinned), approval.unchanged, changes_access=True)
        return await services.proposer.propose(command)

    key = plan.Key(write.kind, write.name)
    accompanying = AccompanyingWrites(services.read, {key: remove_grants if keep_keys else end_access})
    for _ in range(WRITE_ATTEMPTS):
        result = await accompanying.commit(propose)
        if result.status is ResultStatus.DONE:
            break
    else:
        raise Conflict("other clients keep changing the role bindings; nothing was changed, so retry later")

    if not await accompanying.finish(services.proposer):
        raise Conflict(
            f"user:{write.name} was deleted, but some of its grants or keys remain, because they keep changing or "
            "the user has logged in again; repeat the command, and remove the name from role bindings and groups"
        )


@operation("PUT", "/users", Action.MANAGE, NotFound, Conflict)
async def update_user(services: Services, update: UserUpdate) -> UserChanged:
    """Disable or enable a local user, or the user of an identity provider.

    Disabling ends the user's sessions and tokens permanently, and the robot keys and reusable join tokens that it
    created. The user keeps its password and its roles.
    """
    ending = _Ending.of(update)
    account = await find_account(services, f"user:{update.user}")

    def change(spec: Spec | None) -> Spec:
        if spec is None:
            raise NotFound(f"user {update.user} not found")
        changed = {name: value for name, value in spec.items() if name != "disabled"}
        if update.disabled:
            changed["disabled"] = True
        return _with_ended_credentials(spec, changed)

    def merge(stored: StoredResource, _: Spec) -> ResourceMerge:
        return merge_into(stored, 0, fields=("disabled",))

    write = partial(update_resource, services.read, services.proposer, account.kind, account.resource, change)
    if not update.disabled:
        if not update.dry_run:
            await write()
        return UserChanged(principal=account.name)

    approve = partial(services.resources.approve, services.caller)
    draft = ResourceWrite(account.kind, account.resource, msgspec.json.encode(change(account.spec)))
    approval = await approve([draft])
    if update.dry_run:
        result = await _preview(services, account.name, draft, ending)
    else:
        await write(merge=merge, approve=approve)
        result = await _result(services, account.name, ending)

    warnings = [*approval.warnings, *result.warnings]
    stored = await services.read(lambda txn: get_resource(txn, USER.name, account.resource))
    if stored and stored.owner != MANUAL_OWNER:
        warnings.append(f"if User {account.resource} comes from a file, the next `meridian apply` enables it again")
    return replace(result, warnings=tuple(warnings))


@operation("PUT", "/users/{name}/password", Action.CONNECT, NotFound, Conflict)
async def set_password(services: Services, change: PasswordChange) -> UserChanged:
    """Set a local user's password, which ends the user's sessions.

    Users change their own password by sending the current one with Basic authentication, and keep their personal
    access tokens. Anything else needs the permission manage. Resetting another user's password revokes those tokens.
    """
    caller = services.caller
    principal = f"user:{change.name}"
    is_reset = caller.name != principal
    if not caller.allows(Action.MANAGE) and (is_reset or change.revoke_keys or not _has_sent_password(caller)):
        raise Forbidden("access denied: setting a password needs the current password, or the permission manage")
    caller.require_recent_login()

    account = await find_account(services, principal)
    if reason := await why_guessable_in_thread(change.password, change.name, caller.name):
        raise InvalidRequest(Problem(reason, "password"))
    count_own_write(services, AccountWriteType.NEW_PASSWORD)
    hashed = await new_password(change.password, caller.name)
    password = replace(hashed, creators=creator_fields(caller)["creators"])
    replaced_types = ("password", "key") if is_reset else ("password",)

    def replace_password(credentials: list[Credential]) -> list[Credential]:
        old = next((credential for credential in credentials if credential.type == "password"), None)
        kept = [credential for credential in credentials if credential.type not in replaced_types]
        return [password.replacing(old) if old else password, *kept]

    await change_credentials(services, account, replace_password, replaced_types=replaced_types)
    if is_reset or change.revoke_keys:
        return await _result(services, principal, _Ending(change.revoke_keys, change.revoke_keys))
    return UserChanged(principal=principal)


async def why_guessable_in_thread(password: str, username: str, caller: str) -> str:
    """Return the result of `why_guessable` without blocking the event loop. Callers take turns at the thread."""
    async with _rating_locks.setdefault(caller, asyncio.Lock()):
        return await threads.run(_RATING_THREAD, partial(why_guessable, password, username))


def _has_sent_password(caller: object) -> bool:
    if not isinstance(caller, Principal) or not caller.credential:
        return False
    return caller.credential.type == "password" and not caller.login.session


def user_credentials(write: AccountWrite) -> Spec:
    """Return the spec of a user that is applied. Disabling it has the same effect as with `update_user`."""
    return _with_ended_credentials(write.before or {}, write.after)


def _with_ended_credentials(before: Spec, after: Spec) -> Spec:
    """Return a user's new spec, without the tokens and sessions if the user is disabled or enabled.

    Enabling ends them too, because a user who keeps changing them can make the write that disables miss some.
    """
    credentials = credentials_of(after)
    if not credentials or bool(before.get("disabled")) == bool(after.get("disabled")):
        return after
    logins = [credential for credential in credentials if credential.type != "key"]
    renewed = [replace(login.replacing(login), first_id="") for login in logins]  # This changes `Account.id`.
    return with_credentials(after, renewed)


async def _result(services: Services, principal: str, ending: _Ending) -> UserChanged:
    """Revoke or list the keys that a user created, and warn about everything that the user may still know."""

    def is_ended(_: AccessState, key: Key) -> bool:
        return principal in key.credential.creators and ending.covers(is_robot_key=key.credential.type == "key")

    keys = await created_keys(services, None, is_ended, revoke=True)
    keys += await _keys_from(services, principal, revoke=False)
    join_tokens = await _created_join_tokens(services, principal, revoke=ending.keys)
    warnings = await _warnings(services, principal, keys, join_tokens, are_tokens_revoked=ending.keys)
    return UserChanged(principal, keys, join_tokens, warnings)


async def _preview(services: Services, principal: str, draft: ResourceWrite, ending: _Ending) -> UserChanged:
    """Return what `_result` would return after a write to the user."""
    keys = await _keys_from(services, principal, revoke=False, after=[draft])
    keys = tuple(as_revoked(key) if ending.covers(is_robot_key=bool(key.id)) else key for key in keys)
    join_tokens = await _created_join_tokens(services, principal, revoke=False)
    warnings = await _warnings(services, principal, keys, join_tokens, are_tokens_revoked=ending.keys)
    return UserChanged(principal, keys, join_tokens, warnings)


async def _warnings(
    services: Services,
    principal: str,
    keys: Sequence[KeyStatus],
    join_tokens: Sequence[str],
    *,
    are_tokens_revoked: bool,
) -> tuple[str, ...]:
    warnings = key_advice(principal, keys)
    if join_tokens and are_tokens_revoked:
        warnings.append(f"no node can join with the revoked tokens {_some(join_tokens)} any more; replace them")
    elif join_tokens:
        warnings.append(
            f"{principal} may still be able to add a node with the reusable join tokens {_some(join_tokens)}; revoke "
            "them with --revoke-keys"
        )

    state = await services.read(services.access.load)
    others = [account async for account in services.in_slices(state.accounts.values()) if account.name != principal]
    known = [account.name for account in others if principal in password_creators(account)]
    if known:
        warnings.append(f"{principal} set the current password of {_some(known)}, which should be changed")
    warnings += await connection_warnings(services, None, principal)
    return tuple(warnings)


async def _keys_from(
    services: Services, principal: str, *, revoke: bool, after: Collection[ResourceWrite] = ()
) -> tuple[KeyStatus, ...]:
    def is_selected(_: AccessState, key: Key) -> bool:
        return principal in key.credential.creators

    return await created_keys(services, None, is_selected, revoke=revoke, after=after)


async def _created_join_tokens(services: Services, principal: str, *, revoke: bool) -> tuple[str, ...]:
    """Return the short ids of the reusable join tokens that a user created, and optionally revoke them."""
    tokens = await services.read(reusable_tokens)
    ids = [token_id for token_id, token in tokens.items() if principal in token.creators]
    if ids and revoke:
        deletions = tuple(JOIN_TOKENS.write(token_id, None) for token_id in ids)
        await services.proposer.propose(WriteResources(deletions))
    return tuple(map(short_id, ids))


async def connection_warnings(services: Services, project: str | None, principal: str) -> list[str]:
    """Return a warning if a principal last changed resources that connect a project, or the cluster, to other systems.

    Those are the kinds with secrets, such as webhooks, mirrors, identity providers and the issuers of CI identities.
    """
    kinds = [kind.name for kind in services.resources.kinds.values() if kind.secret_fields]

    def read(txn: ReadTxn) -> list[StoredResource]:
        workloads = services.access.load(txn).workloads  # These are listed with the keys.
        changed = [stored for kind in kinds for stored in last_changed_by(txn, kind, principal)]
        return [stored for stored in changed if stored.kind != WORKLOAD_IDENTITY.name or stored.name not in workloads]

    found = await services.read(read)
    names = [f"{stored.kind} {stored.name}" for stored in found if project in (None, split_name(stored.name)[0])]
    if not names:
        return []
    return [f"check {_some(names)}, which {principal} last changed, and which can send data out or admit logins"]


async def created_keys(
    services: Services,
    project: str | None,
    is_selected: KeyFilter,
    *,
    revoke: bool,
    after: Collection[ResourceWrite] = (),
) -> tuple[KeyStatus, ...]:
    """Return the selected robot keys and CI identities of a project, or of all for None, and optionally revoke them.

    They have the states that they would have after the writes in `after`.

    Raises:
        Forbidden: the caller may not revoke one of them. None is revoked then.
        Conflict: the keys keep creating other keys.
    """

    def read(txn: ReadTxn) -> tuple[AccessState, list[Account]]:
        state = services.access.load(txn)
        return state_after(txn, state, after) if after else state, programs_in(txn, state, project)

    revoked: list[KeyStatus] = []
    for _ in range(REVOCATION_ROUNDS):
        state, programs = await services.read(read)
        keys = [key async for key in services.in_slices(keys_of(programs)) if is_selected(state, key)]
        statuses = [status_of(state, key) for key in keys]
        if not revoke or not keys:
            return (*revoked, *statuses)

        for key in keys:
            if reason := services.caller.why_not_manage(key.account.kind, key.account.resource, key.account.spec):
                raise Forbidden(f"access denied: {services.caller.name} may not revoke {key.title}: {reason}")
        for key in keys:
            await _revoke(services, key)
        revoked += map(as_revoked, statuses)
    raise Conflict(KEYS_KEEP_CHANGING)


def as_revoked(status: KeyStatus) -> KeyStatus:
    """Return the status that a key has once it is revoked."""
    return replace(status, state="revoked", problem="", remedy="")


async def _revoke(services: Services, key: Key) -> None:
    account = key.account
    if key.credential.type == "key":
        await remove_credential(services, account, key.credential.id)
        return
    with suppress(NotFound):
        await services.resources.delete(account.kind, account.resource, None, dry_run=False, caller=services.caller)


def key_advice(creator: str, keys: Sequence[KeyStatus]) -> list[str]:
    """Return the warnings about the keys of a creator that still work."""
    remaining = [key.principal for key in keys if key.state != "revoked"]
    limited = [key.principal for key in keys if key.state == "limited"]
    warnings = []
    if remaining:
        warnings.append(
            f"{creator} may still be able to log in as {_some(remaining)}; rotate those keys with --overlap 0 "
            "and check those CI identities, or revoke them with --revoke-keys"
        )
    if limited:
        warnings.append(
            f"the keys of {_some(limited)} can only list, pull and push until they are rotated with `meridian robot "
            "rotate`, and a CI identity until it is applied again"
        )
    return warnings


def _some(names: Sequence[str]) -> str:
    distinct = sorted(set(names))
    listed = ", ".join(distinct[:MAX_NAMES])
    return f"{listed} and {len(distinct) - MAX_NAMES} more" if len(distinct) > MAX_NAMES else listed
