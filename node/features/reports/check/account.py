"""The steps of a pull check that depend on the subject. They use the `Principal` that a login would create."""

from __future__ import annotations

from typing import NamedTuple

from consensus.system import clock
from node.access import ALL_REPOSITORIES, ANONYMOUS, UNRESTRICTED, Action, Caller, InvalidCredentials
from node.auth.kinds import AUTHENTICATED
from node.auth.principal import Login, Principal
from node.auth.rules import Decision, Permissions
from node.auth.state import AccessState, Account
from node.features.identity.access.accounts import find_account
from node.features.identity.access.sessions import authorize_question
from node.features.reports.check.results import PullStep
from node.management.services import Services
from node.telemetry.logs import timestamp


class CheckedSubject(NamedTuple):
    """The steps "account" and "access", and the caller with which the later steps are checked."""

    caller: Caller
    steps: list[PullStep]
    not_checked: tuple[str, ...] = ()


class _RoleHolder(Caller):
    """A caller of which only the role bindings are known, such as any member of a group."""

    def __init__(self, permissions: Permissions) -> None:
        self._permissions = permissions

    def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
        return self._permissions.allows(action, repositories)

    def is_exempt_from_admission(self, repository: str) -> bool:
        return self.allows(Action.PULL_UNVERIFIED, repository)


async def check_subject(services: Services, subject: str, repository: str, address: str) -> CheckedSubject:
    """Check whether a subject can log in from an IP address, which may be "", and may pull from a repository.

    Raises:
        AccessDenied: the caller may not see the subject's access.
        NotFound: the account does not exist, and the caller may know that.
    """
    caller = services.caller
    if services.logins is None:
        return CheckedSubject(UNRESTRICTED, [PullStep("access", "passed", 'auth.mode is "none", so anyone may pull')])
    if subject == caller.name and isinstance(caller, Principal):
        checked = _check_login(caller, repository, address or services.address)
        return checked._replace(not_checked=("other credentials than the ones that sent this request",))
    if subject == caller.name:
        detail = "the node's socket has no account, so no role was checked. Name an account with --as."
        return CheckedSubject(UNRESTRICTED, [PullStep("access", "warning", detail)])

    state = await services.read(services.access.load)
    is_visible = authorize_question(caller, state, subject, Action.PULL, repository)
    if subject == ANONYMOUS:
        return _check_login(Principal(state, Login(), has_credentials=False), repository, address)
    if is_visible and subject != AUTHENTICATED and not subject.startswith("group:"):
        return _check_account(state, await find_account(services, subject), repository, address)

    permissions = state.policy.permissions(state.subjects_of(subject))
    steps = [_access_step(permissions.decide(Action.PULL, repository))]
    if not is_visible:
        steps.insert(0, PullStep("account", "unknown", f"you may not see whether {subject} exists, or its own limits"))
        return CheckedSubject(_RoleHolder(permissions), steps)
    return CheckedSubject(_RoleHolder(permissions), steps, ("the members, with their own bindings and other groups",))


def _check_account(state: AccessState, account: Account, repository: str, address: str) -> CheckedSubject:
    """Check each credential, because a key can have limits of its own. Personal tokens count only without a login."""
    valid = [
        credential for credential in account.credentials.values() if not credential.has_expired(clock.cluster_ms())
    ]
    credentials = [credential for credential in valid if credential.type != "key"] or valid
    if reason := _why_no_login(account, has_credentials=bool(credentials)):
        return CheckedSubject(_RoleHolder(state.grants(account).permissions), [PullStep("account", "refused", reason)])

    logins = [Principal(state, Login(account.name, credential.id)) for credential in credentials]
    results = [_check_login(login, repository, address) for login in logins]

    def rank(checked: CheckedSubject) -> tuple[bool, bool, bool]:
        outcomes = {step.result for step in checked.steps}
        is_exempt = checked.caller.is_exempt_from_admission(repository)
        return "refused" in outcomes, "unknown" in outcomes, not is_exempt

    best = min(results, key=rank)
    if any(rank(checked) != rank(best) for checked in results):
        detail = f"some keys of {account.name} have stricter limits. Log in with a key to check that one."
        best.steps.insert(1, PullStep("account", "warning", detail))

    not_checked = ["whether the client has the right secret, and the limits of a personal access token"]
    if any(credential.type == "external" for credential in credentials):
        not_checked.append("whether the identity provider still accepts the account, and reports the same groups")
    return best._replace(not_checked=tuple(not_checked))


def _why_no_login(account: Account, *, has_credentials: bool) -> str:
    if account.spec.get("disabled"):
        return f"{account.name} is disabled"
    if 0 < account.expires_ms <= clock.cluster_ms():
        return f"{account.name} expired at {timestamp(account.expires_ms)}"
    return "" if has_credentials else f"{account.name} has no password or key, or all of its keys have expired"


def _check_login(principal: Principal, repository: str, address: str) -> CheckedSubject:
    access = _access_step(principal.decide(Action.PULL, repository))
    return CheckedSubject(principal, [_account_step(principal, address), access])


def _account_step(principal: Principal, address: str) -> PullStep:
    if principal.network_limits and not address:
        detail = f"{principal.name} works only from its allowed_networks. Give the client's address to check that."
        return PullStep("account", "unknown", detail)
    try:
        principal.check_address(address)
    except InvalidCredentials as error:
        return PullStep("account", "refused", str(error))

    origin = f" from {address}" if principal.network_limits else ""
    detail = f"{principal.name} can log in{origin}" if principal.account else "the client does not log in"
    return PullStep("account", "passed", detail)


def _access_step(decision: Decision) -> PullStep:
    if decision.allowed:
        return PullStep("access", "passed", f"the permission pull is given: {decision.reason}")
    return PullStep("access", "refused", f"the permission pull is missing: {decision.reason}")
