"""Users, both local ones and those of identity providers, and their passwords."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Annotated

from msgspec import Meta

from consensus.model.spec import ResourceName
from consensus.state.commands import ResourceWrite, WriteResources
from consensus.state.resources import list_resources
from consensus.state.view import ReadTxn
from node.access import Action, Forbidden
from node.auth.credentials import Credential, Spec, credentials_of, new_password, update_resource, with_credentials
from node.auth.principal import Principal
from node.auth.providers.kinds import LDAP_PROVIDER, OIDC_PROVIDER
from node.auth.state import EXTERNAL_USER, Account
from node.config.schema import MAX_PASSWORD_CHARACTERS, MIN_PASSWORD_CHARACTERS
from node.errors import Conflict, NotFound
from node.management.controllers import Controller, ControllerContext
from node.management.operation import operation
from node.management.services import Services
from node.resources.kinds import Review
from node.schemas.api import ApiRequest, Limit, NameCursor, Page, page_of
from node.schemas.base import Schema

CLEANUP_BATCH_SIZE = 500

UserName = Annotated[str, Meta(max_length=255, description="`NAME` for a local user, or else `PROVIDER/NAME`.")]


class UsersQuery(ApiRequest, frozen=True):
    """A request for a page of users."""

    after: NameCursor = ""
    limit: Limit = 100


class UserDeletion(ApiRequest, frozen=True):
    """A request to delete a user."""

    user: UserName


class PasswordChange(ApiRequest, frozen=True):
    """A request to set a local user's password."""

    name: ResourceName
    password: Annotated[
        str,
        Meta(min_length=MIN_PASSWORD_CHARACTERS, max_length=MAX_PASSWORD_CHARACTERS),
        Meta(extra_json_schema={"writeOnly": True}),
    ]


class UserSummary(Schema, frozen=True):
    """A user.

    Attributes:
        provider: The name of the identity provider, or "" for a local user.
        groups: The user's groups, as subjects of role bindings.
        tokens: The number of personal access tokens.
    """

    name: str
    provider: str
    groups: tuple[str, ...]
    disabled: bool
    has_password: bool
    tokens: int


class AccountChanged(Schema, frozen=True):
    """The principal that a request has changed."""

    principal: str


@operation("GET", "/users", Action.INSPECT)
async def list_users(services: Services, query: UsersQuery) -> Page[UserSummary]:
    """List the local users, and the users of identity providers who have logged in, sorted by name."""
    state = await services.read(services.access.load)
    names = sorted(name for name in state.accounts if name.startswith("user:") and name > f"user:{query.after}")
    items = [
        UserSummary(
            name=account.resource,
            provider=account.provider,
            groups=state.grants(account).groups,
            disabled=bool(account.spec.get("disabled")),
            has_password=account.credential("password") is not None,
            tokens=sum(each.type == "key" for each in account.credentials.values()),
        )
        for account in map(state.accounts.__getitem__, names[: query.limit + 1])
    ]
    return page_of(items, query.limit, lambda item: item.name)


@operation("DELETE", "/users", Action.MANAGE, NotFound, Conflict)
async def delete_user(services: Services, deletion: UserDeletion) -> AccountChanged:
    """Delete a user, which revokes all of the user's tokens.

    The user of an identity provider can log in again if the provider allows it. A deny rule prevents all access.
    """
    account = await find_account(services, f"user:{deletion.user}")
    await update_resource(services.read, services.proposer, account.kind, account.resource, lambda _: None)
    return AccountChanged(principal=account.name)


@operation("PUT", "/users/{name}/password", Action.CONNECT, NotFound, Conflict)
async def set_password(services: Services, change: PasswordChange) -> AccountChanged:
    """Set a local user's password, which ends the user's sessions. Personal access tokens stay valid.

    Users change their own password by sending the current one with Basic authentication. Anything else needs the
    permission manage.
    """
    caller = services.caller
    principal = f"user:{change.name}"
    if not caller.allows(Action.MANAGE) and not (caller.name == principal and _has_sent_password(caller)):
        raise Forbidden("access denied: setting a password needs the current password, or the permission manage")
    account = await find_account(services, principal)
    password = await new_password(change.password)
    await change_credentials(services, account, lambda old: [password, *(c for c in old if c.type != "password")])
    return AccountChanged(principal=principal)


def _has_sent_password(caller: object) -> bool:
    if not isinstance(caller, Principal) or not caller.credential:
        return False
    return caller.credential.type == "password" and not caller.login.session


async def find_account(services: Services, principal: str) -> Account:
    """Return the account of a principal, or raise NotFound."""
    account = (await services.read(services.access.load)).accounts.get(principal)
    if account is None:
        raise NotFound(f"{principal.replace(':', ' ', 1)} not found")
    return account


async def change_credentials(
    services: Services, account: Account, change: Callable[[list[Credential]], list[Credential]]
) -> None:
    """Replace the credentials of an account with the result of `change`, whose exceptions propagate.

    Raises:
        Conflict: the account or the caller's own credential has changed since the request was authorized.
    """
    own = services.caller.login.credential if isinstance(services.caller, Principal) else ""

    def update(spec: Spec | None) -> Spec:
        credentials = credentials_of(spec or {})
        is_revoked = services.caller.name == account.name and all(each.id != own for each in credentials)
        if spec is None or is_revoked or spec.get("repositories") != account.spec.get("repositories"):
            raise Conflict(f"{account.name} has changed in the meantime; retry")
        return with_credentials(spec, change(credentials))

    await update_resource(services.read, services.proposer, account.kind, account.resource, update)


async def review_providers(review: Review) -> None:
    """Require the names of identity providers to be unique, because they are part of the names of users and groups."""
    for name, count in Counter(name for _, name, _ in review.after).items():
        if count > 1:
            raise ValueError(f"OidcProvider {name} and LdapProvider {name} cannot have the same name")


async def delete_users_of_deleted_providers(context: ControllerContext) -> None:
    """Delete the records of users whose provider is gone. Those users are refused from the provider's deletion on."""
    if context.config.auth.mode == "none":
        return
    async for batch in context.events("resource.deleted"):
        for event in batch.events:
            if event.resource.partition("/")[0] in (OIDC_PROVIDER.name, LDAP_PROVIDER.name):
                while writes := await context.read(lambda txn: _deletions(txn, event.resource, event.entry)):  # noqa: B023
                    await context.proposer.propose(WriteResources(writes))


def _deletions(txn: ReadTxn, provider: str, deleted_at: int) -> tuple[ResourceWrite, ...]:
    prefix = f"{provider.partition('/')[2]}/"
    users = list_resources(txn, EXTERNAL_USER, after=prefix)
    outdated = [each for each in users if each.name.startswith(prefix) and each.version < deleted_at]
    return tuple(ResourceWrite(each.kind, each.name, None, each.version) for each in outdated[:CLEANUP_BATCH_SIZE])


CONTROLLER = Controller("external-users", delete_users_of_deleted_providers)
