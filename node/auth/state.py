"""The resources of access control, compiled into the form that requests need."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

import msgspec

from consensus.model.projects import project_of, split_name
from consensus.model.shares import project_share
from consensus.state.resources import StoredResource, list_resources
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.access import ALL_REPOSITORIES, ANONYMOUS, Action
from node.auth import signing_keys
from node.auth.credentials import Credential, credentials_of
from node.auth.kinds import (
    AUTHENTICATED,
    GROUP,
    PROJECT,
    RATE_LIMIT,
    READ_ACTIONS,
    ROBOT,
    ROLE,
    ROLE_BINDING,
    USER,
    RateLimit,
    Robot,
)
from node.auth.providers.kinds import (
    DEFAULT_SESSION_SECONDS,
    LDAP_PROVIDER,
    OIDC_PROVIDER,
    WORKLOAD_IDENTITY,
    registered_issuers,
)
from node.auth.rules import Decision, Permissions, Policy, Rule
from node.resources.kinds import HIDDEN_FIELD, ResourceKind

# An internal kind for the users of identity providers. The name of a resource is `<provider>/<username>`.
EXTERNAL_USER = "ExternalUser"
_DOCUMENTS = (
    PROJECT,
    USER,
    ROBOT,
    GROUP,
    ROLE,
    ROLE_BINDING,
    RATE_LIMIT,
    OIDC_PROVIDER,
    LDAP_PROVIDER,
    WORKLOAD_IDENTITY,
)
KINDS = (*(kind.name for kind in _DOCUMENTS), EXTERNAL_USER, signing_keys.KIND)

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Account:
    """A principal that can log in.

    Attributes:
        name: The principal, such as `user:alice`.
        kind, spec: The kind and the stored spec of the resource that defines it.
        expires_ms: The Unix time from which it is refused, or 0.
        confinement: The most that a robot may do, if it is confined to some repositories.
    """

    name: str
    kind: str
    spec: dict[str, Any]
    credentials: Mapping[str, Credential]
    expires_ms: int = 0
    confinement: Rule | None = None

    @property
    def resource(self) -> str:
        """The name of the resource that defines the account."""
        return self.name.partition(":")[2]

    @property
    def project(self) -> str:
        """The project that a robot or CI identity belongs to, or "" if it has none."""
        return "" if self.kind == EXTERNAL_USER else split_name(self.resource)[0]

    @property
    def provider(self) -> str:
        """The name of the user's identity provider, or "" if it has none."""
        return self.resource.partition("/")[0] if self.kind == EXTERNAL_USER else ""

    @property
    def login_name(self) -> str:
        """The user name for Basic authentication, which cannot contain a colon."""
        return self.name.removeprefix("user:").replace(":", "+")

    @property
    def share(self) -> str:
        """The account's own share. Maintainers can create robots and CI identities, so those count as their project."""
        if self.project:
            return project_share(self.project)
        if self.confinement:
            return project_share(min(map(project_of, self.confinement.repositories)))
        return self.name

    def credential(self, type_: str) -> Credential | None:
        """Return the first credential of a type."""
        return next((credential for credential in self.credentials.values() if credential.type == type_), None)


@dataclass(frozen=True, slots=True)
class Workload:
    """A workload identity. `registration` has its issuer's keys, and is `rule` itself unless that is in a project."""

    account: Account
    rule: StoredResource
    registration: StoredResource


@dataclass(frozen=True, slots=True)
class Grants:
    """The subjects, the permissions and the rate limits (with their names) that apply to one principal."""

    subjects: frozenset[str]
    permissions: Permissions
    limits: tuple[tuple[str, RateLimit], ...]

    @property
    def groups(self) -> tuple[str, ...]:
        """The subjects that are groups, sorted."""
        return tuple(sorted(subject for subject in self.subjects if subject.startswith("group:")))


@dataclass(frozen=True, eq=False)
class AccessState:
    """The state of access control at one log index.

    `providers` has the OIDC and LDAP providers, `workloads` the workload identities, and `owners` the account of each
    credential id. `memberships` maps a subject to the local groups that list it.
    """

    policy: Policy
    accounts: Mapping[str, Account]
    owners: Mapping[str, Account]
    memberships: Mapping[str, list[str]]
    limits: Mapping[str, RateLimit]
    providers: Mapping[str, StoredResource]
    workloads: Mapping[str, Workload]
    keys: Mapping[str, signing_keys.SigningKey]
    _grants: dict[str, Grants] = field(default_factory=dict)

    def grants(self, account: Account | None) -> Grants:
        """Return the grants of an account, or of anonymous clients for None."""
        name = account.name if account else ANONYMOUS
        if name not in self._grants:
            subjects = self._subjects(account) if account else {ANONYMOUS}
            permissions = self.policy.permissions(subjects) if account else self.policy.anonymous
            limits = tuple(
                (limit_name, limit)
                for limit_name, limit in self.limits.items()
                if subjects.intersection(limit.subjects)
            )
            self._grants[name] = Grants(frozenset(subjects), permissions, limits)
        return self._grants[name]

    def _subjects(self, account: Account) -> set[str]:
        """Return every subject by which a role binding can name the account."""
        provider_groups = [f"group:{account.provider}/{group}" for group in account.spec.get("groups", ())]
        subjects = {AUTHENTICATED, account.name, *provider_groups}
        for member in (account.name, *provider_groups):
            subjects.update(self.memberships.get(member, ()))
        return subjects

    def permissions_of(self, principal: str) -> Permissions:
        """Return the permissions that the role bindings give to a principal, even if its account has been deleted."""
        account = self.accounts.get(principal)
        if account:
            return self.grants(account).permissions
        return self.policy.permissions({principal, *self.memberships.get(principal, ())})

    def is_public(self, action: Action, repositories: str) -> bool:
        """Return whether the action is a read that needs no login. The limits of accounts and keys do not cover it."""
        return action in READ_ACTIONS and self.policy.anonymous.allows(action, repositories)

    def decide(self, account: Account | None, action: Action, repositories: str) -> Decision:
        """Explain whether an account, or an anonymous client for None, may perform an action."""
        if account and (account.spec.get("disabled") or 0 < account.expires_ms <= clock.cluster_ms()):
            return Decision(False, f"{account.name} is disabled or has expired")
        confinement = account.confinement if account else None
        if confinement and not confinement.covers(action, repositories) and not self.is_public(action, repositories):
            return Decision(False, f"it is outside the repositories of {confinement.source}")
        return self.grants(account).permissions.decide(action, repositories)


class StateCache:
    """The latest `AccessState` of one state reader. A change compiles only the kinds that it affects."""

    def __init__(self) -> None:
        self._parts: dict[tuple[str, ...], tuple[tuple[int, int], Any]] = {}
        self._accounts: dict[str, dict[StoredResource, Account]] = {}

    def load(self, txn: ReadTxn) -> AccessState:
        """Return the state that the transaction sees. It is the same object for as long as nothing changes."""
        return self._cached(txn, KINDS, partial(self._build, txn))

    def _build(self, txn: ReadTxn) -> AccessState:
        def accounts_of(kind: str) -> list[Account]:
            return self._cached(txn, (kind,), partial(self._load_accounts, txn, kind))

        def build_policy() -> Policy:
            return Policy(_specs(txn, ROLE), _specs(txn, ROLE_BINDING), _specs(txn, PROJECT))

        providers = _stored(txn, OIDC_PROVIDER.name) | _stored(txn, LDAP_PROVIDER.name)
        workloads = self._cached(txn, (WORKLOAD_IDENTITY.name,), partial(_workloads, txn))
        accounts = accounts_of(USER.name) + accounts_of(ROBOT.name)
        accounts += [workload.account for workload in workloads.values()]
        accounts += [account for account in accounts_of(EXTERNAL_USER) if account.provider in providers]
        return AccessState(
            policy=self._cached(txn, (ROLE.name, ROLE_BINDING.name, PROJECT.name), build_policy),
            accounts={account.name: account for account in accounts},
            owners={credential_id: account for account in accounts for credential_id in account.credentials},
            memberships=self._cached(txn, (GROUP.name,), partial(_memberships, txn)),
            limits=_specs(txn, RATE_LIMIT),
            providers=providers,
            workloads=workloads,
            keys=signing_keys.read_keys(txn),
        )

    def _load_accounts(self, txn: ReadTxn, kind: str) -> list[Account]:
        known = self._accounts.get(kind, {})
        self._accounts[kind] = {stored: known.get(stored) or _account(stored) for stored in list_resources(txn, kind)}
        return list(self._accounts[kind].values())

    def _cached(self, txn: ReadTxn, kinds: tuple[str, ...], build: Callable[[], T]) -> T:
        version = (txn.generation, txn.kind_mod_index(*kinds))
        cached = self._parts.get(kinds)
        if cached is None or cached[0] != version:
            cached = self._parts[kinds] = version, build()
        result: T = cached[1]
        return result


def _stored(txn: ReadTxn, kind: str) -> dict[str, StoredResource]:
    return {stored.name: stored for stored in list_resources(txn, kind)}


def _specs(txn: ReadTxn, kind: ResourceKind[Any]) -> dict[str, Any]:
    return {
        stored.name: msgspec.json.decode(stored.spec, type=kind.spec_type) for stored in list_resources(txn, kind.name)
    }


def _memberships(txn: ReadTxn) -> dict[str, list[str]]:
    groups = defaultdict(list)
    for name, group in _specs(txn, GROUP).items():
        for member in group.members:
            groups[member].append(f"group:{name}")
    return groups


def _workloads(txn: ReadTxn) -> dict[str, Workload]:
    """Return the identities that admit someone. That of a project does so only while its issuer is registered."""
    identities = _stored(txn, WORKLOAD_IDENTITY.name)
    issuers = registered_issuers({name: stored.spec for name, stored in identities.items()})

    workloads = {}
    for name, stored in identities.items():
        spec = msgspec.json.decode(stored.spec)
        project, _ = split_name(name)
        registration_name = issuers.get(spec["issuer"]) if project else name
        if registration_name and "claims" in spec:
            registration = identities[registration_name]
            workloads[name] = Workload(_workload_account(stored, spec, registration), stored, registration)
    return workloads


def _workload_account(stored: StoredResource, spec: dict[str, Any], registration: StoredResource) -> Account:
    # Any change to the rule or to the registration ends the sessions that they admitted.
    credential_id = f"{stored.name}@{stored.version}"
    if registration is not stored:
        credential_id += f"@{registration.version}"
    limits = credentials_of(spec) or [Credential(id="", type="external")]  # Those of the maintainer who wrote it.
    credential = msgspec.structs.replace(limits[0], id=credential_id)
    session = {"session_seconds": spec.get("session_seconds", DEFAULT_SESSION_SECONDS)}
    return Account(f"workload:{stored.name}", stored.kind, session, {credential.id: credential})


def _account(stored: StoredResource) -> Account:
    spec = msgspec.json.decode(stored.spec)
    credentials = {credential.id: credential for credential in credentials_of(spec)}
    spec.pop(HIDDEN_FIELD, None)
    if stored.kind != ROBOT.name:
        return Account(f"user:{stored.name}", stored.kind, spec, credentials)

    robot = msgspec.convert(spec, ROBOT.spec_type)
    is_confined = ALL_REPOSITORIES not in robot.repositories
    confinement = Rule(f"Robot {stored.name}", frozenset(Action), robot.repositories) if is_confined else None
    return Account(f"robot:{stored.name}", stored.kind, spec, credentials, robot_expiry_ms(robot), confinement)


def robot_expiry_ms(robot: Robot) -> int:
    """Return the Unix time from which a robot is refused, or 0 if it does not expire."""
    return max(1, int(1000 * robot.expires.timestamp())) if robot.expires else 0
