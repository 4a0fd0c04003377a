"""The resources of access control, compiled into the form that requests need."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import Any

import msgspec

from consensus.model.projects import NO_PROJECT, project_of, repositories_of, split_name
from consensus.model.resource_index import ResourceIndex, StoredResource
from consensus.model.shares import project_share
from consensus.state.commands.base import MAX_TIME_MS
from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.resources import list_resources
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import ALL_REPOSITORIES, ANONYMOUS, Action
from node.auth import signing_keys
from node.auth.credentials import Credential, credentials_of
from node.auth.job_accounts import JOB_ACCOUNT, JOB_ACCOUNTS, SCHEDULE_PREFIX, JobAccount, JobPermissions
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
from node.auth.providers.redirects import has_several_issuers
from node.auth.rules import (
    BINDINGS,
    PROJECTS,
    Decision,
    Permissions,
    Policy,
    Rule,
    decode_roles,
    fold_group,
    group_spellings,
)
from node.cluster.settings import SETTINGS_KIND, AccessSettings, current_settings, decode_settings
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
KINDS = (*(kind.name for kind in _DOCUMENTS), EXTERNAL_USER, JOB_ACCOUNT, signing_keys.SIGNING_KEYS.name, SETTINGS_KIND)
_ACCOUNT_KINDS = (USER.name, ROBOT.name, EXTERNAL_USER)
_GRANT_KINDS = (PROJECT.name, GROUP.name, ROLE.name, ROLE_BINDING.name, RATE_LIMIT.name)
_LOGIN_KINDS = tuple(
    kind for kind in KINDS if kind not in (*_ACCOUNT_KINDS, WORKLOAD_IDENTITY.name, JOB_ACCOUNT, *_GRANT_KINDS)
)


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
    def is_user(self) -> bool:
        """Whether the account belongs to a person, and not to a program."""
        return self.kind in (USER.name, EXTERNAL_USER)

    @property
    def id(self) -> str:
        """The id of a user who can log in, or "". It changes if the user is disabled, or deleted and created again."""
        login = self.credential("password") or self.credential("external")
        return (login.first_id or login.id) if login else ""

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
    """The subjects, the permissions and the rate limits (with their names) that apply to one principal.

    `groups` has the subjects that are groups, sorted, and each in only one spelling.
    """

    subjects: frozenset[str]
    groups: tuple[str, ...]
    permissions: Permissions
    limits: tuple[tuple[str, RateLimit], ...]


@dataclass(frozen=True, eq=False)
class AccessState:
    """The state of access control at one log index.

    `providers` has the OIDC and LDAP providers, `workloads` the workload identities, and `owners` the account of each
    credential id. `memberships` maps a subject to the local groups that list it. `login_version` changes with
    everything on which a login depends besides its account, such as the providers and the signing keys.
    `listed_spellings` has the providers' groups that local groups and rate limits name, by `fold_group`.
    """

    policy: Policy
    accounts: Mapping[str, Account]
    owners: Mapping[str, Account]
    memberships: Mapping[str, list[str]]
    limits: Mapping[str, RateLimit]
    providers: Mapping[str, StoredResource]
    workloads: Mapping[str, Workload]
    keys: Mapping[str, signing_keys.SigningKey]
    login_version: tuple[int, int] = (0, 0)
    listed_spellings: Mapping[str, set[str]] = field(default_factory=dict)
    settings: AccessSettings = field(default_factory=AccessSettings)
    _grants: dict[str, Grants] = field(default_factory=dict)

    @property
    def has_several_issuers(self) -> bool:
        """Whether people log in at more than one OIDC issuer."""
        return has_several_issuers(stored.spec for stored in self.providers.values())

    def grants(self, account: Account | None) -> Grants:
        """Return the grants of an account, or of anonymous clients for None."""
        name = account.name if account else ANONYMOUS
        if account and account.kind == JOB_ACCOUNT and name not in self._grants:
            job = msgspec.convert(account.spec, JobAccount)
            self._grants[name] = Grants(frozenset(), (), JobPermissions(job), ())
        elif name not in self._grants:
            subjects = {ANONYMOUS}
            groups = set[str]()
            permissions = self.policy.anonymous
            if account:
                groups = {f"group:{account.provider}/{group}" for group in account.spec.get("groups", ())}
                subjects = self.subjects_of(account.name, *groups)
                groups |= {subject for subject in subjects if subject.startswith("group:") and "/" not in subject}
                permissions = self.policy.permissions(subjects, self._possible_groups(account))
            limits = tuple(
                (limit_name, limit)
                for limit_name, limit in self.limits.items()
                if subjects.intersection(limit.subjects)
            )
            self._grants[name] = Grants(frozenset(subjects), tuple(sorted(groups)), permissions, limits)
        return self._grants[name]

    def subjects_of(self, *members: str) -> set[str]:
        """Return every subject by which a rule can name an authenticated principal that is all of `members`."""
        subjects = {AUTHENTICATED}
        for member in members:
            for spelling in self.spellings(member):
                subjects.update((spelling, *self.memberships.get(spelling, ())))
        return subjects

    def spellings(self, subject: str) -> set[str]:
        """Return a subject and, for the group of an LDAP directory, its names in resources that differ only in case."""
        folded = fold_group(subject)
        provider = self.providers.get(subject.removeprefix("group:").partition("/")[0])
        if not (folded and provider and provider.kind == LDAP_PROVIDER.name):
            return {subject}
        return {subject, *self.policy.spellings(folded), *self.listed_spellings.get(folded, ())}

    def _possible_groups(self, account: Account) -> set[str]:
        """Return the groups with a deny rule that a user may be in, if the reported groups may be incomplete."""
        if not (account.spec.get("has_unknown_groups") and self.policy.denied_groups):
            return set()

        groups = set[str]()
        for subject in (*self.policy.denied_groups, *self.memberships):
            if subject.startswith(f"group:{account.provider}/"):
                groups.update((subject, *self.memberships.get(subject, ())))
        return groups & self.policy.denied_groups

    def denial_of(self, principal: str, action: Action, repositories: str) -> str:
        """Describe a deny rule that may apply to a principal, even if its account has been deleted, or return "".

        The groups of a deleted user of an identity provider are unknown, so a rule for any group may apply to it.
        """
        account = self.accounts.get(principal)
        if account:
            return self.grants(account).permissions.denial(action, repositories)

        subjects = {principal, *self.memberships.get(principal, ())}
        if principal.startswith("user:") and "/" in principal:
            subjects |= self.policy.denied_groups
        return self.policy.permissions(subjects).denial(action, repositories)

    def expiry_ms(self, account: Account, credential: Credential) -> int:
        """Return the Unix time from which a credential is refused, or 0 if it does not expire."""
        deadlines_ms = [account.expires_ms, credential.expires_ms]
        for parent_id in credential.parent_keys:
            if owner := self.owners.get(parent_id):
                deadlines_ms += [owner.expires_ms, owner.credentials[parent_id].expires_ms]
            elif all(creator in self.accounts for creator in credential.creators):  # Otherwise it was kept on purpose.
                deadlines_ms.append(credential.created_ms)

        settings = self.settings
        if credential.type == "key" and settings.max_key_lifetime_seconds:
            start_ms = credential.inherited_ms or credential.created_ms
            deadlines_ms.append(start_ms + 1000 * settings.max_key_lifetime_seconds)
        if credential.provider_key_ms and settings.provider_key_lifetime_seconds:
            deadlines_ms.append(credential.provider_key_ms + 1000 * settings.provider_key_lifetime_seconds)
        return min(filter(None, deadlines_ms), default=0)

    def lost_creator(self, account: Account, credential: Credential) -> str:
        """Return a person from whom a program's credential comes and who has since been removed, or "".

        That depends only on the current accounts and bindings, so it covers every way in which a person is removed.
        """
        for name, creator_id in credential.creator_ids.items():
            creator = self.accounts.get(name)
            if creator is None or creator.id != creator_id or creator.spec.get("disabled"):
                return name

            permissions = self.grants(creator).permissions
            needs_administrator = not credential.actions  # Nobody else creates a credential without limits.
            is_maintainer = not needs_administrator and permissions.allows(
                Action.GRANT, repositories_of(account.project)
            )
            if not is_maintainer and not permissions.allows(Action.MANAGE, ALL_REPOSITORIES):
                return name
        return ""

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


class _AccountMap(Mapping[str, Account]):
    """The accounts of all kinds by one type of `_account_keys`, without the users of providers that do not exist.

    The accounts of `jobs` can be looked up, but are not listed, because nobody manages them.
    """

    def __init__(
        self,
        key_type: str,
        indexes: list[ResourceIndex[Account]],
        providers: Mapping[str, StoredResource],
        workloads: Mapping[str, Workload],
        jobs: Mapping[str, Account],
    ) -> None:
        self._key_type = key_type
        self._indexes = indexes
        self._providers = providers
        self._workloads = workloads
        self._jobs = jobs

    def __getitem__(self, key: str) -> Account:
        if key.startswith("workload:"):
            return self._workloads[key.removeprefix("workload:")].account
        if key.startswith(SCHEDULE_PREFIX):
            return self._jobs[key]

        for index in self._indexes:
            for account in index.group((self._key_type, key)).values():
                if self._exists(account):
                    return account
        raise KeyError(key)

    def __iter__(self) -> Iterator[str]:
        for index in self._indexes:
            for account in filter(self._exists, index.all.values()):
                yield from (key for key_type, key in _account_keys(account) if key_type == self._key_type)
        yield from (f"workload:{name}" for name in self._workloads)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def _exists(self, account: Account) -> bool:
        return account.kind != EXTERNAL_USER or account.provider in self._providers


class StateCache:
    """The latest `AccessState` of one state reader. A change decodes only the resources that it affects."""

    def __init__(self) -> None:
        self._parts: dict[tuple[str, ...], tuple[tuple[int, int], Any]] = {}

    def load(self, txn: ReadTxn) -> AccessState:
        """Return the state that the transaction sees. It is the same object for as long as nothing changes."""
        return self._cached(txn, KINDS, partial(self._build, txn))

    def _build(self, txn: ReadTxn) -> AccessState:
        def build_policy() -> Policy:
            return Policy(txn.compiled((ROLE.name,), decode_roles), txn.indexed(BINDINGS), txn.indexed(PROJECTS))

        def read_providers() -> dict[str, StoredResource]:
            return _stored(txn, OIDC_PROVIDER.name) | _stored(txn, LDAP_PROVIDER.name)

        providers = self._cached(txn, (OIDC_PROVIDER.name, LDAP_PROVIDER.name), read_providers)
        workloads = self._cached(txn, (WORKLOAD_IDENTITY.name,), lambda: _Workloads(txn.indexed(_IDENTITIES)))
        accounts = [txn.indexed(index) for index in _ACCOUNTS]
        memberships = txn.compiled((GROUP.name,), _memberships)
        limits = self._cached(txn, (RATE_LIMIT.name,), partial(_specs, txn, RATE_LIMIT))
        listed = chain(memberships, *(limit.subjects for limit in limits.values()))
        return AccessState(
            policy=self._cached(txn, (ROLE.name, ROLE_BINDING.name, PROJECT.name), build_policy),
            accounts=_AccountMap("name", accounts, providers, workloads, txn.indexed(_JOBS).all),
            owners=_AccountMap("credential", accounts, providers, {}, {}),  # CI identities and jobs have no keys.
            memberships=memberships,
            limits=limits,
            providers=providers,
            workloads=workloads,
            keys=self._cached(txn, (signing_keys.SIGNING_KEYS.name,), partial(signing_keys.read_keys, txn)),
            login_version=(txn.generation, txn.kind_mod_index(*_LOGIN_KINDS)),
            listed_spellings=self._cached(txn, (GROUP.name, RATE_LIMIT.name), partial(group_spellings, listed)),
            settings=current_settings(txn).access,
        )

    def _cached[T](self, txn: ReadTxn, kinds: tuple[str, ...], build: Callable[[], T]) -> T:
        version = (txn.generation, txn.kind_mod_index(*kinds))
        cached = self._parts.get(kinds)
        if cached is None or cached[0] != version:
            cached = self._parts[kinds] = version, build()
        result: T = cached[1]
        return result


def state_after(txn: ReadTxn, state: AccessState, writes: Collection[ResourceWrite]) -> AccessState:
    """Return the state of `txn` with the writes to users, robots, groups, roles, bindings, providers and settings."""

    def written(kind: str) -> list[StoredResource]:
        puts = [(write.name, write.spec) for write in writes if write.kind == kind and write.spec]
        return [StoredResource(kind, name, spec, txn.applied + 1, "", 0, "") for name, spec in puts]

    def resources(kind: str) -> list[StoredResource]:
        replaced = {write.name for write in writes if write.kind == kind}
        return [stored for stored in list_resources(txn, kind) if stored.name not in replaced] + written(kind)

    def rows(kind: str) -> ResourceRows:
        return [(kind, stored.name, stored.spec) for stored in resources(kind)]

    def indexed[T](empty: ResourceIndex[T]) -> ResourceIndex[T]:
        index = txn.indexed(empty)
        deleted = [write.name for write in writes if write.kind == empty.kind and write.spec is None]
        return index.updated(written(empty.kind), [name for name in deleted if name in index.all])

    providers = {stored.name: stored for stored in resources(OIDC_PROVIDER.name) + resources(LDAP_PROVIDER.name)}
    accounts = [indexed(index) for index in _ACCOUNTS]
    memberships = _memberships(rows(GROUP.name))
    return replace(
        state,
        policy=Policy(decode_roles(rows(ROLE.name)), indexed(BINDINGS), indexed(PROJECTS)),
        accounts=_AccountMap("name", accounts, providers, state.workloads, txn.indexed(_JOBS).all),
        owners=_AccountMap("credential", accounts, providers, {}, {}),
        memberships=memberships,
        providers=providers,
        listed_spellings=group_spellings(memberships),
        settings=decode_settings(rows(SETTINGS_KIND)).access,
        _grants={},
    )


def programs_in(txn: ReadTxn, state: AccessState, project: str | None) -> list[Account]:
    """Return the robots and CI identities of a project, or all of them for None. `state` is that of `txn`."""
    robots = txn.indexed(_ROBOTS)
    identities = txn.indexed(_IDENTITIES)
    robot_accounts = robots.all if project is None else robots.in_project(project)
    identity_names = identities.all if project is None else identities.in_project(project)
    workloads = filter(None, map(state.workloads.get, identity_names))
    return [*robot_accounts.values(), *(workload.account for workload in workloads)]


def all_robots(txn: ReadTxn) -> Iterable[Account]:
    """Return the robots of all projects, and those without one."""
    return txn.indexed(_ROBOTS).all.values()


def _stored(txn: ReadTxn, kind: str) -> dict[str, StoredResource]:
    return {stored.name: stored for stored in list_resources(txn, kind)}


def _specs(txn: ReadTxn, kind: ResourceKind[Any]) -> dict[str, Any]:
    return {
        stored.name: msgspec.json.decode(stored.spec, type=kind.spec_type) for stored in list_resources(txn, kind.name)
    }


def _memberships(rows: ResourceRows) -> dict[str, list[str]]:
    groups = defaultdict(list)
    for _, name, spec in rows:
        for member in msgspec.json.decode(spec, type=GROUP.spec_type).members:
            groups[member].append(f"group:{name}")
    return groups


class _Workloads(Mapping[str, Workload]):
    """The identities that admit someone. That of a project does so only while its issuer is registered."""

    def __init__(self, identities: ResourceIndex[StoredResource]) -> None:
        self._identities = identities.all
        self._issuers = identities.in_project(NO_PROJECT).compiled(_issuers)

    def __getitem__(self, name: str) -> Workload:
        stored = self._identities[name]
        spec = msgspec.json.decode(stored.spec)
        project, _ = split_name(name)
        registration_name = self._issuers.get(spec["issuer"]) if project else name
        if not registration_name or not spec.get("claims"):
            raise KeyError(name)

        registration = self._identities[registration_name]
        return Workload(_workload_account(stored, spec, registration), stored, registration)

    def __iter__(self) -> Iterator[str]:
        return (name for name in self._identities if name in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)


def _issuers(identities: Mapping[str, StoredResource]) -> dict[str, str]:
    return registered_issuers({name: stored.spec for name, stored in identities.items()})


def _workload_account(stored: StoredResource, spec: dict[str, Any], registration: StoredResource) -> Account:
    # Any change to the rule or to the registration ends the sessions that they admitted.
    credential_id = f"{stored.name}@{stored.version}"
    if registration is not stored:
        credential_id += f"@{registration.version}"
    limits = credentials_of(spec) or [Credential(id="", type="external")]  # Those of the principal that wrote it.
    credential = msgspec.structs.replace(limits[0], id=credential_id)
    session = {"session_seconds": spec.get("session_seconds", DEFAULT_SESSION_SECONDS)}
    return Account(f"workload:{stored.name}", stored.kind, session, {credential.id: credential})


def accounts_with_identity(txn: ReadTxn, issuer: str, subject: str) -> list[Account]:
    """Return the records of a user of an identity provider. They include those of providers that were deleted."""
    index = txn.indexed(_ACCOUNTS[_ACCOUNT_KINDS.index(EXTERNAL_USER)])
    return list(index.group(("identity", f"{issuer} {subject}")).values())


def _account_keys(account: Account) -> list[tuple[str, str]]:
    keys = [("name", account.name), *(("credential", credential_id) for credential_id in account.credentials)]
    if "issuer" in account.spec:
        keys.append(("identity", f"{account.spec['issuer']} {account.spec['subject']}"))
    return keys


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


def _job_account(stored: StoredResource) -> Account:
    job = JOB_ACCOUNTS.decode(stored.spec)
    credentials = {job.credential: Credential(id=job.credential, type="external")}
    return Account(stored.name, stored.kind, msgspec.json.decode(stored.spec), credentials, job.expires_ms)


def robot_expiry_ms(robot: Robot) -> int:
    """Return the Unix time from which a robot is refused, or 0 if it does not expire."""
    return min(max(1, int(1000 * robot.expires.timestamp())), MAX_TIME_MS) if robot.expires else 0


_ACCOUNTS = [ResourceIndex(kind, _account, _account_keys) for kind in _ACCOUNT_KINDS]
_ROBOTS = _ACCOUNTS[_ACCOUNT_KINDS.index(ROBOT.name)]
_JOBS = ResourceIndex(JOB_ACCOUNT, _job_account)
_IDENTITIES = ResourceIndex(WORKLOAD_IDENTITY.name, lambda stored: stored)
