"""The operations around a login: starting single sign-on, showing and explaining permissions, and logging out."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import Meta
from msgspec.structs import replace

from consensus.model.globs import END, RepositoryGlob
from consensus.model.spec import ResourceName
from consensus.system import clock
from node.access import ALL_REPOSITORIES, ANONYMOUS, Action, Caller
from node.auth.credentials import Credential
from node.auth.kinds import CLUSTER_ACTIONS, REPOSITORY_ACTIONS, ActionName
from node.auth.principal import ACCOUNT_TYPES, REMAINING_ACTIONS, Principal, limit_reason
from node.auth.providers.identity import DeviceAuthorization
from node.auth.providers.kinds import OIDC_PROVIDER
from node.auth.providers.redirects import own_redirect_uri
from node.auth.rules import Decision
from node.auth.state import AccessState
from node.auth.write_limits import AccountWriteType
from node.config.schema import MAX_SESSION_SECONDS
from node.errors import Conflict, NotFound
from node.features.identity.access.accounts import AccountChanged, change_credentials, count_own_write, find_account
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest, Page
from node.schemas.base import Schema
from node.schemas.identity import CallerIdentity

if TYPE_CHECKING:
    from node.auth.providers.oidc import OidcClient

MAX_ENDED_SESSIONS = 200  # Beyond this number, a logout ends all of the user's sessions.


class PermissionQuery(ApiRequest, frozen=True):
    """A question about a permission."""

    action: ActionName
    repositories: Annotated[RepositoryGlob, Meta(description="A repository or a glob.")] = ALL_REPOSITORIES
    principal: Annotated[str, Meta(max_length=260, description="Another principal, such as `robot:ci`.")] = ""


class PermissionAnswer(Schema, frozen=True):
    """Whether a principal may perform an action, and the reason."""

    principal: str
    allowed: bool
    reason: str


class LogoutRequest(ApiRequest, frozen=True):
    """A request to end the session of the caller's token, or with `everywhere` all sessions of the user."""

    everywhere: bool = False


class ProviderSummary(Schema, frozen=True):
    """An identity provider."""

    name: str
    type: Literal["oidc", "ldap"]


class DeviceLoginRequest(ApiRequest, frozen=True):
    """A request to start a login. `code_challenge` is the S256 challenge of a secret verifier (RFC 7636)."""

    provider: ResourceName
    code_challenge: Annotated[str, Meta(pattern=f"^[A-Za-z0-9_-]{{43}}{END}")]


class AuthorizationRequest(DeviceLoginRequest, frozen=True):
    """A request to start a login in a browser. The provider sends the code and `state` to `redirect_uri`."""

    redirect_uri: Annotated[str, Meta(max_length=1024, pattern=f"^https?://[!-~]+{END}")]
    state: Annotated[str, Meta(pattern=f"^[A-Za-z0-9_-]{{1,256}}{END}")]


class AuthorizationUrl(Schema, frozen=True):
    """The URL to open in a browser, and the redirect URI that it names.

    `redirect_uri` is the requested one, with `/provider/NAME` added if the provider needs its own. A client must refuse
    a code that arrives anywhere else.
    """

    url: str
    redirect_uri: str


@operation("GET", "/auth/identity", Action.CONNECT)
async def get_identity(services: Services, _: ApiRequest) -> CallerIdentity:
    """Get the caller's name, groups and actions."""
    caller = services.caller
    repository_actions = [action for action in sorted(REPOSITORY_ACTIONS) if caller.allows_some(action)]
    cluster_actions = [action for action in sorted(CLUSTER_ACTIONS) if caller.allows(action)]
    actions = (*repository_actions, *cluster_actions)

    if isinstance(caller, Principal) and caller.account:
        username = caller.account.login_name
        groups = caller.grants.groups
        return CallerIdentity(
            caller.name, username, groups, authentication=True, actions=actions, recent_login=caller.has_recent_login
        )
    return CallerIdentity(caller.name, "", (), authentication=False, actions=actions)


@operation("GET", "/auth/permission", Action.CONNECT, NotFound)
async def check_permission(services: Services, query: PermissionQuery) -> PermissionAnswer:
    """Decide whether a principal, by default the caller, may perform an action, and explain why.

    Asking about another principal needs the permission inspect, or grant on the repositories. A caller can also ask
    about any robot or CI identity that it may manage. For the others, it gets only what the role bindings decide.
    """
    caller = services.caller
    action = Action(query.action)
    repositories = ALL_REPOSITORIES if action in CLUSTER_ACTIONS else query.repositories

    if query.principal:
        decision = await _decide_for(services, query.principal, action, repositories)
    elif isinstance(caller, Principal):
        decision = caller.decide(action, repositories)
    else:
        decision = Decision(True, 'it uses the node\'s socket, or auth.mode is "none"')
    return PermissionAnswer(principal=query.principal or caller.name, allowed=decision.allowed, reason=decision.reason)


def authorize_question(caller: Caller, state: AccessState, principal: str, action: Action, repositories: str) -> bool:
    """Authorize a question about a principal's access, and return whether the caller may also see its account.

    Raises:
        AccessDenied: the caller may not ask. That does not depend on whether the principal exists.
    """
    account = state.accounts.get(principal)
    account_type, _, name = principal.partition(":")
    kind = next((kind for kind, prefix in ACCOUNT_TYPES.items() if prefix == account_type), "")
    is_own_program = bool(kind) and caller.may_manage(kind, name, account.spec if account else {})
    may_grant = action not in CLUSTER_ACTIONS and caller.allows(Action.GRANT, repositories)
    if not is_own_program and not may_grant:
        caller.authorize(Action.INSPECT)
    return not kind or is_own_program or caller.allows(Action.INSPECT)


async def _decide_for(services: Services, principal: str, action: Action, repositories: str) -> Decision:
    """Authorize a question about a named principal, and answer it."""
    state = await services.read(services.access.load)
    is_visible = authorize_question(services.caller, state, principal, action, repositories)
    if not is_visible:
        allowed, reason = state.policy.permissions(state.subjects_of(principal)).decide(action, repositories)
        return Decision(allowed, f"{reason}, if the account exists and its own limits allow it" if allowed else reason)

    account = None if principal == ANONYMOUS else await find_account(services, principal)
    if account and account.credentials and action not in REMAINING_ACTIONS:
        lost_creators = [state.lost_creator(account, credential) for credential in account.credentials.values()]
        if all(lost_creators):
            return Decision(False, limit_reason("its credential", lost_creators[-1]))
    return state.decide(account, action, repositories)


@operation("POST", "/auth/logout", Action.CONNECT, Conflict)
async def log_out(services: Services, request: LogoutRequest) -> AccountChanged:
    """Revoke the access and refresh tokens of a user's session. Keys and personal access tokens stay valid.

    A token that was issued for a key or a CI identity cannot be revoked by itself, and gets 409.
    """
    caller = services.caller
    if caller.name.startswith("workload:"):
        raise Conflict("the session of a CI identity lasts until it expires, or the identity is changed or deleted")
    if not (isinstance(caller, Principal) and caller.account and _has_session(caller)):
        has_token = isinstance(caller, Principal) and bool(caller.login.session)
        if request.everywhere or has_token:
            raise Conflict(
                "no session was ended, because that needs a login with a password or single sign-on. To end the "
                "sessions of a key, revoke it."
            )
        return AccountChanged(principal=caller.name)

    login = caller.login
    if not (login.session or request.everywhere):  # Basic authentication has no session to end.
        return AccountChanged(principal=caller.name)

    count_own_write(services, AccountWriteType.LOGOUT_EVERYWHERE if request.everywhere else AccountWriteType.LOGOUT)
    now_ms = clock.cluster_ms()

    def end_session(credential: Credential) -> Credential:
        if credential.id != login.credential:
            return credential

        ended = {session: until_ms for session, until_ms in credential.ended_sessions.items() if until_ms > now_ms}
        if request.everywhere or len(ended) >= MAX_ENDED_SESSIONS:
            return credential.replacing(credential)
        ended[login.session] = now_ms + 1000 * MAX_SESSION_SECONDS
        return replace(credential, ended_sessions=ended)

    replaced_types = ("password", "external") if request.everywhere else None
    await change_credentials(
        services, caller.account, lambda credentials: list(map(end_session, credentials)), replaced_types=replaced_types
    )
    return AccountChanged(principal=caller.name)


@operation("GET", "/auth/providers", Action.PUBLIC)
async def list_providers(services: Services, _: ApiRequest) -> Page[ProviderSummary]:
    """List the identity providers at which users can log in."""
    state = await services.read(services.access.load)
    items = tuple(
        ProviderSummary(name=name, type="oidc" if stored.kind == OIDC_PROVIDER.name else "ldap")
        for name, stored in sorted(state.providers.items())
    )
    return Page(items=items, next=None)


@operation("POST", "/auth/authorizations", Action.PUBLIC, Conflict)
async def start_authorization(services: Services, request: AuthorizationRequest) -> AuthorizationUrl:
    """Start the OIDC code flow. Exchange the resulting code at /token, with the grant type `authorization_code`."""
    client, provider = await _oidc(services, request.provider, is_device_flow=False)
    state = await services.read(services.access.load)
    redirect_uri = request.redirect_uri
    if state.has_several_issuers and not await client.sends_iss(provider):
        redirect_uri = own_redirect_uri(redirect_uri, request.provider)

    url = await client.authorization_url(
        provider, redirect_uri=redirect_uri, state=request.state, code_challenge=request.code_challenge
    )
    return AuthorizationUrl(url=url, redirect_uri=redirect_uri)


@operation("POST", "/auth/devices", Action.PUBLIC, Conflict)
async def start_device_login(services: Services, request: DeviceLoginRequest) -> DeviceAuthorization:
    """Start the OIDC device flow (RFC 8628), if the provider has `device_flow`. Poll /token with the device code."""
    client, provider = await _oidc(services, request.provider, is_device_flow=True)
    return await client.start_device(provider, request.code_challenge)


def _has_session(caller: Principal) -> bool:
    return caller.credential is not None and caller.credential.type != "key" and caller.name.startswith("user:")


async def _oidc(services: Services, name: str, *, is_device_flow: bool) -> tuple[OidcClient, Any]:
    if services.logins is None:
        raise Conflict('this node has no logins, because its auth.mode is "none"')
    services.logins.count_provider_request(services.address)

    state = await services.read(services.access.load)
    provider = await services.logins.external.oidc_provider(state, name, is_device_flow=is_device_flow)
    return services.logins.external.oidc, provider
