"""The keys that need attention: those whose creator has been removed, and those that are in use and expire soon.

The commands, the console, `meridian doctor` and the event `resource.expiring` all get their lists from this module.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Literal, NamedTuple

from consensus.model.history import DAY_SECONDS
from consensus.model.projects import repositories_of
from consensus.state.commands.base import MAX_TIME_MS
from consensus.state.commands.resources import WriteResources
from consensus.state.commands.scans import Notice, RecordNotices
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.auth.credentials import Credential
from node.auth.principal import limit_reason
from node.auth.state import AccessState, Account, StateCache, programs_in
from node.features.identity.access.last_use import LastUses, find_last_uses
from node.management.controllers import Controller, ControllerContext
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import Page, Time
from node.schemas.base import Schema
from node.schemas.resources import ProjectRequest
from node.telemetry.logs import timestamp

WARNING_MS = 14 * DAY_SECONDS * 1000  # How long before its expiry a key is reported.
IN_USE_MS = 35 * DAY_SECONDS * 1000  # A key that a monthly job uses is in use.
CHECK_SECONDS = 60.0
MAX_EVENTS = 100  # For each check.

KeyState = Literal["valid", "expiring", "limited", "revoked"]

# An empty spec for the id of each key that has had an event.
EXPIRY_WARNINGS = InternalKind("KeyExpiryWarning", dict[str, str])


class Key(NamedTuple):
    """A robot key, a personal access token or the credential of a CI identity, with its account."""

    account: Account
    credential: Credential

    @property
    def title(self) -> str:
        """The key's name in a sentence."""
        if self.credential.type != "key":
            return f"the CI identity {self.account.name}"
        if self.credential.name:
            return f"the token {self.credential.name} of {self.account.name}"
        return f"the key {self.credential.id} of {self.account.name}"


class KeyStatus(Schema, frozen=True):
    """A robot key, a personal access token or a CI identity.

    Attributes:
        id: The id of the key, or "" for a CI identity.
        creators: The principal that created it, after those from which that principal's own key descends.
        state: A limited key can only list, pull and push, because the person who created it has been removed.
        problem, remedy: The reason for the state expiring or limited, and the next step. Otherwise they are "".
    """

    principal: str
    id: str
    creators: tuple[str, ...]
    expires: Time | None
    state: KeyState
    problem: str = ""
    remedy: str = ""

    @property
    def warning(self) -> str:
        """The problem and its remedy as one message, or ""."""
        return f"{self.problem}; {self.remedy}" if self.problem else ""


def keys_of(accounts: Iterable[Account]) -> list[Key]:
    """Return the keys of some accounts. A user's password and login are left out.

    So is a key that has reached its own expiry. One that has expired with its robot, or because of the cluster's
    longest lifetime, is included, because it would work again if those were extended.
    """
    now_ms = clock.cluster_ms()
    keys = []
    for account in accounts:
        for credential in account.credentials.values():
            is_key = credential.type == "key" or not account.is_user
            if is_key and not credential.has_expired(now_ms):
                keys.append(Key(account, credential))
    return keys


def expiry_of(state: AccessState, key: Key) -> str | None:
    """Return the time at which a key expires, or None if it does not."""
    expiry_ms = state.expiry_ms(*key)
    return timestamp(min(expiry_ms, MAX_TIME_MS)) if expiry_ms else None


def status_of(state: AccessState, key: Key, uses: LastUses | None = None) -> KeyStatus:
    """Return the status of a key. Without `uses`, its state is never expiring."""
    if creator := state.lost_creator(*key):
        problem = limit_reason(key.title, creator)
        return _status(state, key, "limited", problem, _how_to_replace(key))
    if uses and _expires_soon(state, key) and _is_in_use(key, uses):
        return _expiry_status(state, key)
    return _status(state, key, "valid")


def _expiry_status(state: AccessState, key: Key) -> KeyStatus:
    problem = f"{key.title} is in use, and expires at {expiry_of(state, key)}"
    remedy = _how_to_replace(key)
    if state.expiry_ms(*key) == key.account.expires_ms:
        remedy = f"extend the robot with `meridian edit Robot {key.account.resource}`"
    return _status(state, key, "expiring", problem, remedy)


def _status(state: AccessState, key: Key, key_state: KeyState, problem: str = "", remedy: str = "") -> KeyStatus:
    key_id = key.credential.id if key.credential.type == "key" else ""
    return KeyStatus(
        key.account.name, key_id, key.credential.creators, expiry_of(state, key), key_state, problem, remedy
    )


def limit_warnings(txn: ReadTxn, project: str | None) -> list[str]:
    """Return a warning for each limited key of a project, or of all robots and CI identities for None."""
    state = StateCache().load(txn)
    keys = keys_of(programs_in(txn, state, project))
    return [status_of(state, key).warning for key in keys if state.lost_creator(*key)]


@operation("GET", "/key-warnings", Action.INSPECT, delegated=Action.GRANT)
async def list_key_warnings(services: Services, query: ProjectRequest) -> Page[KeyStatus]:
    """List the keys and CI identities that are limited, and the keys that are in use and expire within 14 days.

    A maintainer must name a project. Without one, the list includes personal access tokens.
    """
    if not (query.project and services.caller.allows(Action.GRANT, repositories_of(query.project))):
        services.caller.authorize(Action.INSPECT)
    return Page(items=await find_key_warnings(services, query.project or None), next=None)


async def find_key_warnings(services: Services, project: str | None) -> tuple[KeyStatus, ...]:
    """Return the limited and the expiring keys of a project, or of the whole cluster for None."""

    def read(txn: ReadTxn) -> tuple[AccessState, Iterable[Account]]:
        state = services.access.load(txn)
        return state, state.accounts.values() if project is None else programs_in(txn, state, project)

    state, accounts = await services.read(read)
    keys = [key async for account in services.in_slices(accounts) for key in keys_of([account])]
    expiring_ids = tuple(key.credential.id for key in keys if _expires_soon(state, key))
    uses = await find_last_uses(services.read, services.cluster, expiring_ids)

    statuses = [status_of(state, key, uses) async for key in services.in_slices(keys)]
    return tuple(status for status in statuses if status.warning)


async def report_expiring_keys(context: ControllerContext) -> None:
    """Create one event for each key that is in use and expires soon, and another after each extension."""
    if context.config.auth.mode == "none":
        return

    cache = StateCache()
    async for _ in context.every(CHECK_SECONDS):
        state, expiring, reported_ids = await context.read_local(partial(_read_expiring_keys, cache))
        unreported = [key for key in expiring if key.credential.id not in reported_ids]
        uses = await find_last_uses(context.read_local, context.cluster, _ids(unreported))
        due = [key for key in unreported if _is_in_use(key, uses)][:MAX_EVENTS]
        if due:
            await context.propose_or_raise(RecordNotices(tuple(_notice(state, key) for key in due)))

        outdated_ids = sorted(reported_ids.difference(_ids(expiring)))[:MAX_EVENTS]
        writes = [EXPIRY_WARNINGS.write(key_id, {}) for key_id in _ids(due)]
        writes += [EXPIRY_WARNINGS.write(key_id, None) for key_id in outdated_ids]
        if writes:
            await context.propose_or_raise(WriteResources(tuple(writes)))


def _read_expiring_keys(cache: StateCache, txn: ReadTxn) -> tuple[AccessState, list[Key], set[str]]:
    """Return the state, the keys that expire soon, and the ids of the keys that have had an event."""
    state = cache.load(txn)
    expiring = [key for key in keys_of(state.accounts.values()) if _expires_soon(state, key)]
    return state, expiring, {stored.name for stored in list_resources(txn, EXPIRY_WARNINGS.name)}


def _ids(keys: Sequence[Key]) -> tuple[str, ...]:
    return tuple(key.credential.id for key in keys)


def _notice(state: AccessState, key: Key) -> Notice:
    resource = f"{key.account.kind}/{key.account.resource}"
    return Notice("resource.expiring", _expiry_status(state, key).warning, resource=resource[:255])


def _expires_soon(state: AccessState, key: Key) -> bool:
    is_usable = key.credential.type == "key" and not key.account.spec.get("disabled")
    remaining_ms = state.expiry_ms(*key) - clock.cluster_ms()
    return is_usable and 0 < remaining_ms <= WARNING_MS


def _is_in_use(key: Key, uses: LastUses) -> bool:
    """Return whether a key has been used recently. For a robot, only the uses since its last rotation count."""
    since_ms = max(clock.cluster_ms() - IN_USE_MS, _rotated_ms(key))
    return uses.times_ms.get(key.credential.id, 0) > since_ms


def _rotated_ms(key: Key) -> int:
    """Return the time at which a robot got its newest key, if that is newer than `key`, or else 0."""
    newest_ms = max(credential.created_ms for credential in key.account.credentials.values())
    return newest_ms if newest_ms > key.credential.created_ms and not key.account.is_user else 0


def _how_to_replace(key: Key) -> str:
    if key.account.is_user:
        return "replace it with `meridian token create`"
    if key.credential.type != "key":
        return "check it, and apply it again"
    if _rotated_ms(key):
        command = f"meridian robot revoke {key.account.resource} {key.credential.id}"
        return f"give its clients the newer key, and revoke this one with `{command}`"
    return f"give its clients a new key from `meridian robot rotate {key.account.resource}`"


CONTROLLER = Controller("expiring-keys", report_expiring_keys, needs_store=False)
