"""The caller of a request on a node with authentication."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from ipaddress import ip_network
from typing import Any, NamedTuple

from consensus.model.projects import is_within, project_of, project_of_resource, repositories_of
from consensus.model.shares import ADMINISTRATORS_SHARE, address_share, project_share
from consensus.system import clock
from consensus.system.clock import NEVER_MS
from node.access import (
    ALL_REPOSITORIES,
    ANONYMOUS,
    AccessDenied,
    Action,
    Caller,
    Forbidden,
    InsufficientScope,
    InvalidCredentials,
    LoginTooOld,
)
from node.auth.credentials import Credential
from node.auth.job_accounts import JOB_ACCOUNT
from node.auth.kinds import BUILT_IN_ROLES, REPOSITORY_ACTIONS, ROBOT, ROLE_BINDING
from node.auth.providers.kinds import WORKLOAD_IDENTITY
from node.auth.rules import Decision, Rule
from node.auth.state import AccessState, Account
from node.config.addresses import parse_ip

RECENT_LOGIN_MINUTES = 5
LOGIN_TOO_OLD = (
    f"this request creates a way to log in, so it needs a login in the last {RECENT_LOGIN_MINUTES} minutes. "
    "Run `meridian login`, and retry."
)
# What a program's credential can still do when the person who created it has been removed.
REMAINING_ACTIONS = frozenset({Action.LIST, Action.PULL, Action.PULL_UNVERIFIED, Action.PUSH})
ACCOUNT_TYPES = {ROBOT.name: "robot", WORKLOAD_IDENTITY.name: "workload"}  # The start of a program's name, by kind.
LOCAL_PASSWORDS_REFUSED = (
    "the cluster's setting access.local_password_networks refuses local passwords and their sessions from this "
    "address. Use single sign-on, or the node's socket."
)

# The actions of a token by repository. The key "**" stands for the catalog.
TokenScope = Mapping[str, frozenset[Action]]


class Login(NamedTuple):
    """Proof of identity: a principal and the id of its credential.

    Attributes:
        session: The id that the tokens of one login share. It is "" for Basic authentication.
        expires_ms: The Unix time at which the proof expires.
        provider_token: The encrypted refresh token of an OIDC provider, or "".
        started_ms: The Unix time of the login that started the session. A renewal does not change it.
    """

    principal: str = ANONYMOUS
    credential: str = ""
    session: str = ""
    expires_ms: int = NEVER_MS
    provider_token: str = ""
    started_ms: int = 0


class Principal(Caller):
    """A login together with the permissions that it has in `state`. `scope` is None if no token limits them.

    `account` and `credential` are None for an anonymous client. The object must not be used from `expires_ms` on.
    An action must be within each of `limits`, and the client's address within each of `network_limits`.

    Raises:
        InvalidCredentials: the login has been revoked.
    """

    def __init__(
        self, state: AccessState, login: Login, scope: TokenScope | None = None, *, has_credentials: bool = True
    ) -> None:
        self.name = login.principal
        self.has_credentials = has_credentials
        self.state = state
        self.login = login
        self.scope = scope

        self.account = account = state.accounts.get(login.principal)
        self.credential = credential = account.credentials.get(login.credential) if account else None
        self.key = credential.id if credential and credential.type == "key" else ""
        self.expires_ms = login.expires_ms
        self.lost_creator = ""
        self.limits = list[Rule]()
        self.network_limits = list[tuple[str, ...]]()
        if self.name != ANONYMOUS:
            if not account or not credential or account.spec.get("disabled"):
                raise InvalidCredentials("the credentials have been revoked. Log in again.")
            if login.session in credential.ended_sessions:
                raise InvalidCredentials("the session has ended. Log in again.")
            self.expires_ms = min(login.expires_ms, state.expiry_ms(account, credential) or NEVER_MS)
            self.lost_creator = state.lost_creator(account, credential)
            self.limits = _limits(account, credential, self.lost_creator)
            networks = (tuple(account.spec.get("allowed_networks", ())), credential.allowed_networks)
            self.network_limits = list(filter(None, networks))

        self.grants = state.grants(account)
        if self.grants.limits and account and self.allows_with_new_token(Action.MANAGE, ALL_REPOSITORIES):
            self.grants = replace(self.grants, limits=())  # An administrator must be able to remove any RateLimit.

    @property
    def creators(self) -> tuple[str, ...]:
        """The principals from which a program's credential descends, the first one first. A user has none."""
        return self.credential.creators if self.credential and self.account and not self.account.is_user else ()

    @property
    def has_recent_login(self) -> bool:
        """Whether the caller has just logged in. A request with a password or a key instead of a token is a login."""
        return not self.login.session or clock.age_ms(self.login.started_ms) <= RECENT_LOGIN_MINUTES * 60_000

    def require_recent_login(self) -> None:
        """Raise LoginTooOld unless `has_recent_login` is true."""
        if not self.has_recent_login:
            raise LoginTooOld(LOGIN_TOO_OLD)

    def check_address(self, address: str) -> None:
        """Raise InvalidCredentials unless the account and the credential may be used from an IP address."""
        if self.credential and self.credential.type == "password" and not accepts_local_passwords(self.state, address):
            raise InvalidCredentials(LOCAL_PASSWORDS_REFUSED)
        for networks in self.network_limits:
            if not _is_in_networks(address, networks):
                raise InvalidCredentials(
                    f"{self.name} may not be used from the address {address}. It must be in the allowed_networks of "
                    "the robot, and of any robot that created these credentials."
                )

    def allows_address(self, address: str) -> bool:
        """Return whether `check_address` accepts an IP address."""
        try:
            self.check_address(address)
        except InvalidCredentials:
            return False
        return True

    def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
        """Return whether the token, the credential and the role bindings all allow the action."""
        if not self._in_scope(action, repositories):
            return False
        if action is Action.CONNECT:
            return self.account is not None
        if self.limits and self._why_limited(action, repositories):
            return False
        return self.grants.permissions.allows(action, repositories)

    def allows_path(self, path: str) -> bool:
        """Only the account of a job has such paths."""
        return self.account is not None and self.account.kind == JOB_ACCOUNT and path in self.account.spec["paths"]

    def allows_with_new_token(self, action: Action, repositories: str) -> bool:
        """Return whether the credential and the role bindings allow the action."""
        return self.decide(action, repositories).allowed

    def allows_as_member(self, action: Action, repositories: str) -> bool:
        """An anonymous client is a member of nothing."""
        has_grant = self.account is not None and self.grants.permissions.has_own_grant(action, repositories)
        return has_grant and self.allows(action, repositories)

    def allows_some(self, action: Action) -> bool:
        """Return whether the action is granted on at least one repository. A token with a scope never qualifies."""
        is_limited = self.scope is not None or any(action not in limit.actions for limit in self.limits)
        return not is_limited and self.grants.permissions.allows_some(action)

    def share(self, client: str, repository: str = "") -> str:
        """Return the repository's project if the caller is one of its writers, and otherwise the caller's own share.

        A reader therefore cannot use up a project's share, and a grant on `**` does not give one share for each name.
        """
        project = project_of(repository)
        if self.grants.permissions.is_writer_in(project):
            return project_share(project)
        if not self.account:
            return address_share(client)
        if not repository and self.allows(Action.MANAGE):
            return ADMINISTRATORS_SHARE
        return self.account.share

    def granted_globs(self, action: Action) -> set[str]:
        """Return the globs of the role bindings and public projects that grant the action."""
        return self.grants.permissions.granted_globs(action)

    def is_exempt_from_admission(self, repository: str) -> bool:
        """No built-in role has this permission, not even that of administrators."""
        return self.allows(Action.PULL_UNVERIFIED, repository)

    def may_act_as_mirror(self, repository: str) -> bool:
        """This ignores the token's scope, because a mirror requests only pull and push for a push."""
        is_within_limits = not self._why_limited(Action.DELETE, repository)
        return is_within_limits and self.grants.permissions.allows(Action.DELETE, repository)

    def authorize_registry(self, action: Action) -> None:
        """Admit anyone to the version check or the catalog, but first challenge a client that sent no credentials.

        A client learns only from a challenge that it can log in, so none is omitted unless a login would add nothing.
        """
        if not self.has_credentials:
            if not self.allows(Action.PUSH if action is Action.CONNECT else action):
                raise self.denial(action, ALL_REPOSITORIES)
        elif action is not Action.CONNECT and not self._in_scope(action, ALL_REPOSITORIES):
            raise self.denial(action, ALL_REPOSITORIES)

    def why_not_manage(self, kind: str, name: str, spec: Mapping[str, Any]) -> str:
        """Return "" if the caller is an administrator, or maintains the resource's project and has what it grants."""
        if self.allows(Action.MANAGE):
            return ""

        if self.account and (kind, name) == (self.account.kind, self.account.resource):
            return "an account cannot manage itself"
        if kind in ACCOUNT_TYPES and f"{ACCOUNT_TYPES[kind]}:{name}" in self.creators:
            return "an account cannot manage the account that created its credentials"

        project = project_of_resource(kind, name)
        if reason := self.why_not_maintain(project):
            return reason

        if kind != ROLE_BINDING.name:
            needed = REPOSITORY_ACTIONS
            repositories: tuple[str, ...] = (repositories_of(project),)
        elif spec.get("effect") == "deny":
            return "a deny rule needs the permission manage"
        elif spec["role"] not in self.state.policy.roles:
            return f"the role {spec['role']} does not exist (built in: {', '.join(BUILT_IN_ROLES)})"
        else:
            needed = self.state.policy.roles[spec["role"]] | {Action.GRANT}
            repositories = spec["repositories"]

        for glob in repositories:
            if missing := sorted(action for action in needed if not self.allows(action, glob)):
                return f"you can give only access that you have, and you lack {', '.join(missing)} on {glob}"
        return ""

    def denial(self, action: Action, repositories: str) -> AccessDenied:
        """Return the error for an action that is not allowed. It does not depend on whether the repository exists."""
        error = super().denial(action, repositories)
        if not self.account:
            return error

        decision = self.decide(action, repositories)
        if self.lost_creator and action not in REMAINING_ACTIONS:
            error = Forbidden(f"access denied: {limit_reason('this credential', self.lost_creator)}")
        elif not decision.allowed and self.grants.permissions.allows(action, repositories):
            error = Forbidden(f"access denied: {action} on {repositories} is refused, because {decision.reason}")
        if not self._in_scope(action, repositories) and decision.allowed:
            return InsufficientScope(f"the token does not cover this request. Request a token that includes {action}.")
        is_visible = self._in_scope(action, repositories) and self.decide(Action.PULL, repositories).allowed
        return error if is_visible else InsufficientScope(str(error))

    def decide(self, action: Action, repositories: str) -> Decision:
        """Explain whether the action is allowed, whatever the scope of the token."""
        if action is Action.CONNECT:
            return Decision(self.account is not None, "it needs only a login")
        if reason := self._why_limited(action, repositories):
            return Decision(False, reason)
        return self.grants.permissions.decide(action, repositories)

    def _why_limited(self, action: Action, repositories: str) -> str:
        """Return why the account or the credential rules out an action whatever the role bindings grant, or ""."""
        for limit in self.limits:
            if not limit.covers(action, repositories):
                reason = f"it is outside the limits of {limit.source}"
                break
        else:
            reason = self._why_denied_to_creators(action, repositories)
        return "" if reason and self.state.is_public(action, repositories) else reason

    def _why_denied_to_creators(self, action: Action, repositories: str) -> str:
        """Check an action outside the account's project, if a maintainer created the credential."""
        if not (self.account and self.credential and self.credential.actions):
            return ""
        project = self.account.project
        if not project or is_within(repositories, project):
            return ""

        if action in (Action.PULL_UNVERIFIED, Action.GRANT):
            return "credentials that a maintainer created have that permission only in their own project"
        for creator in self.creators:
            if self.state.denial_of(creator, action, repositories):
                return f"a deny rule applies to {creator}, who created these credentials"
        return ""

    def _in_scope(self, action: Action, repositories: str) -> bool:
        if self.scope is None:
            return True
        if action is Action.PULL_UNVERIFIED:  # Clients do not know this one.
            action = Action.PULL
        scope_name = ALL_REPOSITORIES if action is Action.LIST else repositories
        return action in self.scope.get(scope_name, ())


def accepts_local_passwords(state: AccessState, address: str) -> bool:
    """Return whether a client at an IP address may use a local user's password, or a session that came from one."""
    networks = state.settings.local_password_networks
    return networks is None or _is_in_networks(address, networks)


def limit_reason(credential: str, creator: str) -> str:
    """Return the reason why a credential has only REMAINING_ACTIONS. `credential` is its name in a sentence."""
    return f"{credential} can only list, pull and push, because it comes from {creator}, who was removed or disabled"


def _limits(account: Account, credential: Credential, lost_creator: str) -> list[Rule]:
    limits = [account.confinement] if account.confinement else []
    if lost_creator:
        source = f"credentials from {lost_creator}, who was removed or disabled"
        limits.append(Rule(source, REMAINING_ACTIONS, (ALL_REPOSITORIES,)))
    if credential.actions or credential.repositories:
        actions = frozenset(map(Action, credential.actions or Action))
        source = f"the token {credential.name}" if credential.name else f"the key {credential.id}"
        if credential.type != "key":
            source = "the maintainer who wrote the CI identity"
        limits.append(Rule(source, actions, credential.repositories or (ALL_REPOSITORIES,)))
    return limits


@lru_cache(maxsize=4096)
def _is_in_networks(address: str, networks: tuple[str, ...]) -> bool:
    parsed = parse_ip(address)
    return parsed is not None and any(parsed in ip_network(network) for network in networks)
