"""The images to which a change would give or end someone's access."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from ipaddress import ip_network

from consensus.model import globs
from consensus.model.projects import PROJECT_KIND, project_of, split_name
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import ANONYMOUS, Action
from node.auth.kinds import AUTHENTICATED, GROUP, ROBOT, ROLE, ROLE_BINDING, USER
from node.auth.providers.kinds import LDAP_PROVIDER, OIDC_PROVIDER, WORKLOAD_IDENTITY
from node.auth.rules import BINDINGS
from node.auth.state import AccessState, Account, StateCache, programs_in
from node.cluster.settings import SETTINGS_KIND
from node.features.identity.access.descendants import descendants_of, key_titles
from node.features.identity.access.key_status import keys_of
from node.management.projects import allows_in_project
from node.resources.comparison import Comparison, Effect, ImpactCheck
from node.resources.plan import Key

_PUBLIC = Effect("expose", "{} would be open to anyone, without a login")
_GRANTED = Effect("expose", "more accounts would have access to {}")
_BLOCKED = Effect("block", "some clients could no longer pull {}")
_READ_ONLY = Effect("restrict", "some clients could no longer change {}")
_REVOKED = Effect("block", "{} would be revoked")
_LIMITED = Effect("restrict", "{} could then only list, pull and push")

_PULL_ACTIONS = {Action.PULL, Action.PULL_UNVERIFIED}
_ACTIONS = (*_PULL_ACTIONS, Action.PUSH, Action.DELETE)
_ACCOUNT_TYPES = {USER.name: "user", ROBOT.name: "robot", WORKLOAD_IDENTITY.name: "workload"}
_PROVIDER_KINDS = (OIDC_PROVIDER.name, LDAP_PROVIDER.name)


class _Access:
    """The access of one subject in one state. Without `uses_account`, only role bindings and local groups count."""

    def __init__(self, state: AccessState, subject: str, *, uses_account: bool) -> None:
        self._state = state
        self._uses_account = uses_account
        self._account = state.accounts.get(subject) if uses_account else None
        if self._account or subject == ANONYMOUS:
            self._permissions = state.grants(self._account).permissions
        else:
            self._permissions = state.policy.permissions(state.subjects_of(subject))

        self.networks = set(self._account.spec.get("allowed_networks", ()) if self._account else ())
        self.keys = set(self._account.credentials if self._account else ())
        self.valid_keys = _valid_keys(state, self._account) if self._account else set()
        granted = {glob for action in _ACTIONS for glob in self._permissions.granted_globs(action)}
        self.first_segments = set(map(globs.first_segment, granted))

    def actions(self, repository: str) -> set[Action]:
        if not self._uses_account:
            return {action for action in _ACTIONS if self._permissions.allows(action, repository)}
        if self._account is None:
            return set()
        return {action for action in _ACTIONS if self._state.decide(self._account, action, repository).allowed}


def _valid_keys(state: AccessState, account: Account) -> set[str]:
    """Return the ids of an account's keys that have not expired."""
    now_ms = clock.cluster_ms()
    keys = [credential for credential in account.credentials.values() if credential.type == "key"]
    return {key.id for key in keys if not 0 < state.expiry_ms(account, key) <= now_ms}


def _compare(comparison: Comparison) -> None:
    caller = comparison.caller
    deleted = [Key(write.kind, write.name) for write in comparison.writes if write.spec is None]
    for title in descendants_of(comparison.before, deleted).titles(caller):
        comparison.add(_REVOKED, title, ["the account that made it is deleted"], unit="key")

    before = StateCache().load(comparison.before)
    after = StateCache().load(comparison.after)
    _add_revoked_keys(comparison, before, after)
    if comparison.changed(USER.name, GROUP.name, ROLE.name, ROLE_BINDING.name):
        _add_limited_keys(comparison, before, after)

    accounts = {*_changed_accounts(comparison, before), *_changed_accounts(comparison, after)}
    if before.settings != after.settings:
        accounts.update(name for name, account in before.accounts.items() if account.credential("key"))
    subjects = {*_named_subjects(comparison, comparison.before), *_named_subjects(comparison, comparison.after)}

    for kind in (*_PROVIDER_KINDS, WORKLOAD_IDENTITY.name):
        for name in comparison.changed(kind):
            if get_resource(comparison.before, kind, name) and get_resource(comparison.after, kind, name):
                comparison.unchecked.add(f"a changed {kind} may accept or refuse other logins than before")

    by_segment = defaultdict[str, dict[str, tuple[_Access, _Access]]](dict)
    for subject in comparison.until_deadline(sorted(accounts | subjects)):
        uses_account = subject in accounts or _may_inspect(comparison, before, subject)
        old = _Access(before, subject, uses_account=uses_account)
        new = _Access(after, subject, uses_account=uses_account)
        for segment in old.first_segments | new.first_segments:
            by_segment[segment][subject] = (old, new)

    for repository in comparison.repositories():
        name = repository.name
        if not (caller.allows(Action.MANAGE) or caller.allows(Action.GRANT, name)):
            continue

        public = {action for action in _ACTIONS if before.policy.anonymous.allows(action, name)}
        candidates = by_segment[project_of(name)] | by_segment[globs.ANY_SEGMENT]
        reasons = defaultdict[Effect, list[str]](list)
        for subject, (old, new) in comparison.until_deadline(candidates.items()):
            for effect, reason in _differences(subject, old, new, name, public):
                reasons[effect].append(reason)
        for effect, found in reasons.items():
            comparison.add_repository(effect, repository, found)


def _add_revoked_keys(comparison: Comparison, before: AccessState, after: AccessState) -> None:
    """Count the keys that the side effects of the change remove from their robots."""
    for name in comparison.changed(ROBOT.name):
        old = before.accounts.get(f"robot:{name}")
        new = after.accounts.get(f"robot:{name}")
        revoked = [key for key in keys_of([old]) if key.credential.id not in new.credentials] if old and new else []
        for title in key_titles(revoked, comparison.caller):
            comparison.add(_REVOKED, title, ["the person who made it loses access"], unit="key")


def _add_limited_keys(comparison: Comparison, before: AccessState, after: AccessState) -> None:
    """Count the keys and CI identities that remain although their creator loses access."""
    for key in comparison.until_deadline(keys_of(programs_in(comparison.after, after, None))):
        creator = after.lost_creator(*key)
        is_visible = allows_in_project(comparison.caller, Action.MANAGE, key.account.project)
        if is_visible and creator in after.accounts and not before.lost_creator(*key):
            comparison.add(_LIMITED, key.title, [f"made by {creator}"], unit="key")


def _differences(
    subject: str, before: _Access, after: _Access, repository: str, public: set[Action]
) -> Iterator[tuple[Effect, str]]:
    """Yield the changes to a subject's access. Gaining an action that is already `public` exposes nothing."""
    old = before.actions(repository)
    new = after.actions(repository)
    if gained := new - old - public:
        yield _PUBLIC if subject == ANONYMOUS else _GRANTED, f"{subject} gains {', '.join(sorted(gained))}"
    if lost := old - new:
        yield _BLOCKED if lost & _PULL_ACTIONS else _READ_ONLY, f"{subject} loses {', '.join(sorted(lost))}"

    if (old & new) - public and not _covers(before.networks, after.networks):
        yield _GRANTED, f"{subject} is accepted outside its former allowed_networks"
    if Action.PULL in old & new and not _covers(after.networks, before.networks):
        yield _BLOCKED, f"{subject} is refused outside its new allowed_networks"
    if Action.PULL in (old & new) - public and (before.valid_keys - after.valid_keys) & after.keys:
        yield _BLOCKED, f"{subject} has a key that is older than its new lifetime"


def _covers(outer: set[str], inner: set[str]) -> bool:
    """Return whether each inner network lies within an outer one. An empty set stands for all addresses."""
    if not outer or not inner:
        return not outer
    for network in map(ip_network, inner - outer):
        if not any(network[0] in wider and network[-1] in wider for wider in map(ip_network, outer)):
            return False
    return True


def _may_inspect(comparison: Comparison, state: AccessState, subject: str) -> bool:
    """Return whether the subject is an account whose existence and settings the caller may learn."""
    account = state.accounts.get(subject)
    if account is None:
        return False
    return allows_in_project(comparison.caller, Action.MANAGE, account.project)


def _changed_accounts(comparison: Comparison, state: AccessState) -> Iterator[str]:
    for kind, account_type in _ACCOUNT_TYPES.items():
        yield from (f"{account_type}:{name}" for name in comparison.changed(kind))

    if providers := comparison.changed(*_PROVIDER_KINDS):
        yield from (name for name, account in state.accounts.items() if account.provider in providers)
    if registrations := {name for name in comparison.changed(WORKLOAD_IDENTITY.name) if "/" not in name}:
        for workload in state.workloads.values():
            if workload.registration.name in registrations:
                yield workload.account.name


def _named_subjects(comparison: Comparison, txn: ReadTxn) -> Iterator[str]:
    """Yield the subjects of the changed projects, groups, role bindings and roles."""
    if comparison.changed(PROJECT_KIND):
        yield ANONYMOUS
    for name in comparison.changed(GROUP.name):
        if group := GROUP.get(txn, name):
            yield from group.members

    roles = set(comparison.changed(ROLE.name))
    names = set(comparison.changed(ROLE_BINDING.name))
    bindings = txn.indexed(BINDINGS).all
    denied = set[str]()
    for name, binding in bindings.items():
        if name in names or binding.role in roles:
            yield from binding.subjects
            if binding.effect == "deny":
                denied |= binding.subjects

    # A deny rule for many accounts also overrides the grants that name them in other ways.
    if any(subject == AUTHENTICATED or subject.startswith("group:") for subject in denied):
        for name, binding in comparison.until_deadline(bindings.items()):
            project, _ = split_name(name)
            if allows_in_project(comparison.caller, Action.MANAGE, project):
                yield from binding.subjects
        comparison.unchecked.add("the deny rule may also affect accounts that get their access through other groups")


CHECK = ImpactCheck(
    "access",
    (PROJECT_KIND, GROUP.name, ROLE.name, ROLE_BINDING.name, *_ACCOUNT_TYPES, *_PROVIDER_KINDS, SETTINGS_KIND),
    _compare,
)
