"""Users, both local ones and those of identity providers, and their passwords."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta

from consensus.model.merges import ResourceMerge
from consensus.model.projects import repositories_of
from consensus.model.resource_index import StoredResource
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from node.access import ALL_REPOSITORIES, Action
from node.auth.credentials import Credential, Spec, credentials_of, update_resource, with_credentials
from node.auth.principal import Principal
from node.auth.providers.kinds import GOOGLE_ISSUER, LDAP_PROVIDER, OIDC_PROVIDER
from node.auth.providers.redirects import CLI_PORT, cli_redirect_uri, has_several_issuers, own_redirect_uri
from node.auth.state import EXTERNAL_USER, Account
from node.auth.write_limits import AccountWriteType
from node.errors import Conflict, NotFound
from node.management.controllers import Controller, ControllerContext
from node.management.operation import operation
from node.management.services import Services
from node.resources.kinds import Review
from node.resources.revocations import merge_into
from node.schemas.api import ApiRequest, Limit, NameCursor, Page, page_of
from node.schemas.base import Schema
from node.schemas.resources import ResourceDocument

CLEANUP_BATCH_SIZE = 500

UserName = Annotated[str, Meta(max_length=255, description="`NAME` for a local user, or else `PROVIDER/NAME`.")]


class UsersQuery(ApiRequest, frozen=True):
    """A request for a page of users."""

    after: NameCursor = ""
    limit: Limit = 100


class UserSummary(Schema, frozen=True):
    """A user.

    Attributes:
        provider: The name of the identity provider, or "" for a local user.
        groups: The user's groups, as subjects of role bindings.
        password_set_by: The principal that set the password, or "" if the user has none.
        tokens: The number of personal access tokens.
    """

    name: str
    provider: str
    groups: tuple[str, ...]
    disabled: bool
    has_password: bool
    password_set_by: str
    tokens: int


class AccountChanged(Schema, frozen=True):
    """The principal that a request has changed."""

    principal: str


@operation("GET", "/users", Action.INSPECT)
async def list_users(services: Services, query: UsersQuery) -> Page[UserSummary]:
    """List the local users, and the users of identity providers who have logged in, sorted by name."""
    state = await services.read(services.access.load)
    names = sorted(name for name in state.accounts if name.startswith("user:") and name > f"user:{query.after}")
    accounts = [state.accounts[name] for name in names[: query.limit + 1]]
    users = [
        UserSummary(
            name=account.resource,
            provider=account.provider,
            groups=state.grants(account).groups,
            disabled=bool(account.spec.get("disabled")),
            has_password=any(login.type == "password" and login.hash for login in account.credentials.values()),
            password_set_by=next(reversed(password_creators(account)), ""),
            tokens=sum(credential.type == "key" for credential in account.credentials.values()),
        )
        for account in accounts
    ]
    return page_of(users, query.limit, lambda user: user.name)


def password_creators(account: Account) -> tuple[str, ...]:
    """Return the `creators` of an account's password, which are empty if it has none."""
    password = account.credential("password")
    return password.creators if password else ()


def binding_of(account: ResourceDocument, role: str, globs: Sequence[str]) -> ResourceDocument:
    """Return the role binding that is created with an account. Without globs, it covers its project or all."""
    kind = account.kind.removesuffix("Identity").lower()
    everything = repositories_of(account.project) if account.project else ALL_REPOSITORIES
    spec = {"subjects": [f"{kind}:{account.qualified_name}"], "role": role, "repositories": list(globs) or [everything]}
    return ResourceDocument(kind="RoleBinding", project=account.project, name=f"{kind}-{account.name}", spec=spec)


def name_taken_message(document: ResourceDocument) -> str:
    """Return the error for an account or role binding that cannot be created, because its name is in use."""
    return f"the name is taken: {document.kind} {document.qualified_name} exists already; choose another name"


async def find_account(services: Services, principal: str) -> Account:
    """Return the account of a principal, or raise NotFound."""
    state = await services.read(services.access.load)
    account = state.accounts.get(principal)
    if account is None:
        raise NotFound(f"{principal.replace(':', ' ', 1)} not found")
    return account


def count_own_write(services: Services, write_type: AccountWriteType) -> None:
    """Count a write that needs only a login, or raise RateLimited."""
    if services.logins:
        services.logins.count_own_write(services.caller, write_type)


async def change_credentials(
    services: Services,
    account: Account,
    change: Callable[[list[Credential]], list[Credential]],
    *,
    replaced_types: tuple[str, ...] | None = None,
) -> None:
    """Replace the credentials of an account with the result of `change`, whose exceptions propagate.

    A revocation gives `replaced_types`, and concurrent changes then cannot delay it. Its `change` must replace all
    credentials of those types or, if no type is given, only remove credentials.

    Raises:
        Conflict: the account or the caller's own credential has changed since the request was authorized.
    """
    caller_credential_id = services.caller.login.credential if isinstance(services.caller, Principal) else ""

    def update(spec: Spec | None) -> Spec:
        credentials = credentials_of(spec or {})
        credential_ids = {credential.id for credential in credentials}
        is_revoked = services.caller.name == account.name and caller_credential_id not in credential_ids
        if spec is None or is_revoked or spec.get("repositories") != account.spec.get("repositories"):
            raise Conflict(f"{account.name} has changed in the meantime; retry")
        return with_credentials(spec, change(credentials))

    def merge_revocation(stored: StoredResource, spec: Spec) -> ResourceMerge:
        kept = credentials_of(spec)
        removed_ids = [old.id for old in credentials_of(msgspec.json.decode(stored.spec)) if old not in kept]
        own_id = caller_credential_id if services.caller.name == account.name else ""
        return merge_into(stored, 0, expected_credential=own_id, credentials=replaced_types or tuple(removed_ids))

    merge = None if replaced_types is None else merge_revocation
    await update_resource(services.read, services.proposer, account.kind, account.resource, update, merge=merge)


async def remove_credential(services: Services, account: Account, credential_id: str) -> None:
    """Revoke one credential of an account, if it still has it. It raises the errors of `change_credentials`."""

    def remove(credentials: list[Credential]) -> list[Credential]:
        return [credential for credential in credentials if credential.id != credential_id]

    await change_credentials(services, account, remove, replaced_types=())


async def review_providers(review: Review) -> None:
    """Require unique names, which are part of the names of users and groups, and warn about likely mistakes."""
    for name, count in Counter(name for _, name, _ in review.after).items():
        if count > 1:
            raise ValueError(f"OidcProvider {name} and LdapProvider {name} cannot have the same name")

    for kind, name, spec in sorted(set(review.after) - set(review.before)):
        fields = msgspec.json.decode(spec)
        if fields.get("issuer") == GOOGLE_ISSUER and not fields.get("required_groups"):
            raise ValueError(
                f"anyone can get a Google account, so OidcProvider {name} needs required_groups with your Workspace "
                "domain, such as [example.com]"
            )
        if kind == LDAP_PROVIDER.name and not fields.get("group_base_dn"):
            review.warnings.append(
                f"LdapProvider {name} has no group_base_dn, so its users get no role through a group, and the deny "
                "rules of all of its groups apply to them"
            )

    if not has_several_issuers(spec for _, _, spec in review.after):
        return
    had_several_issuers = has_several_issuers(spec for _, _, spec in review.before)
    for kind, name, spec in review.after:
        is_affected = not had_several_issuers or (kind, name, spec) not in review.before
        if kind == OIDC_PROVIDER.name and is_affected:
            cli_uri = own_redirect_uri(cli_redirect_uri(CLI_PORT), name)
            console_uri = own_redirect_uri("https://HOST/ui/login/callback", name)
            review.warnings.append(
                f"OidcProvider {name} is one of several issuers. Unless its discovery document sets "
                "authorization_response_iss_parameter_supported, browser logins fail until you register the redirect "
                f"URIs {cli_uri} and {console_uri} there, without wildcards."
            )


async def delete_users_of_deleted_providers(context: ControllerContext) -> None:
    """Delete the records of users whose provider is gone. Those users are refused from the provider's deletion on."""
    if context.config.auth.mode == "none":
        return
    async for batch in context.events("resource.deleted"):
        for event in batch.events:
            kind, _, provider = event.resource.partition("/")
            if kind not in (OIDC_PROVIDER.name, LDAP_PROVIDER.name):
                continue

            next_deletions = partial(_deletions, provider=provider, deleted_index=event.entry)
            while writes := await context.read_local(next_deletions):
                await context.proposer.propose(WriteResources(writes))


def _deletions(txn: ReadTxn, provider: str, deleted_index: int) -> tuple[ResourceWrite, ...]:
    """Return a batch of deletions of a provider's users who were last written before a log index."""
    prefix = f"{provider}/"
    users = list_resources(txn, EXTERNAL_USER, after=prefix)
    outdated = [user for user in users if user.name.startswith(prefix) and user.version < deleted_index]
    return tuple(ResourceWrite(user.kind, user.name, None, user.version) for user in outdated[:CLEANUP_BATCH_SIZE])


CONTROLLER = Controller("external-users", delete_users_of_deleted_providers)
