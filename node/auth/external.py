"""Logins at identity providers, and the records of their users in the log.

A user is identified by its issuer and its id there, and keeps the name with which it first logged in.

A user's record has the groups that the provider last reported, so requests never depend on the provider. The groups are
checked again whenever a client logs in with a refresh token or a personal access token. For the latter, the record of
an OIDC user keeps a recent refresh token of the provider in encrypted form.

Dex keeps one refresh token for each user, and by default replaces it at each use. The record then has the newest one,
which all of the user's sessions share.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import msgspec

from consensus.errors import LogError
from consensus.model.resource_index import StoredResource
from consensus.proposer import Proposer
from consensus.state.read.resources import get_resource
from consensus.system import clock
from node.access import InvalidCredentials, RateLimited
from node.auth.credentials import Credential, Spec, credentials_of, new_id, update_resource, with_credentials
from node.auth.principal import Login
from node.auth.providers.groups import has_required_group, required_groups
from node.auth.providers.identity import AccountRefused, ExternalIdentity, RefreshTokenUnknown
from node.auth.providers.kinds import (
    KEY_FIELDS,
    LDAP_PROVIDER,
    OFFLINE_SCOPE,
    OIDC_PROVIDER,
    WORKLOAD_IDENTITY,
)
from node.auth.providers.ldap import LdapClient
from node.auth.providers.oidc import OidcClient
from node.auth.state import EXTERNAL_USER, AccessState, Account, accounts_with_identity
from node.auth.throttle import Throttle
from node.auth.write_limits import AccountWriteType, count_write
from node.config.schema import Config
from node.errors import InvalidRequest, Problem, ProviderBusy, ProviderUnavailable, RegistryError
from node.metadata.consistency import LinearizableReader
from node.metadata.lease_reads import is_stale_request
from node.resources.keys import Keyring
from node.resources.kinds import HIDDEN_FIELD

OUTAGE_GRACE_MS = 24 * 3600 * 1000  # How long after the last check a login is extended while its provider is down.
CHECK_RECORD_MS = 3600 * 1000  # A check that finds no change is recorded at most this often.
UNCHECKED_SESSION_MS = 8 * 3600 * 1000  # The lifetime of an OIDC login that cannot be checked again.
UNCHECKED_KEY_MS = 7 * 24 * 3600 * 1000  # How long after such a login the user's personal access tokens work.
MAX_GROUPS = 1000
SHARED_CHECK_MS = 60 * 1000  # How long a check with a single-use token counts for a user who has reached a write limit.
CONCURRENT_CHECK_PAUSES = (0.05, 0.1, 0.2, 0.4, 0.8, 1.6)  # The seconds to wait for another gateway to record a check.

_USERNAME = re.compile(r"[!-9;-~]{1,190}")  # Printable ASCII without spaces and colons.
_KINDS = {kind.name: kind for kind in (OIDC_PROVIDER, LDAP_PROVIDER, WORKLOAD_IDENTITY)}
# A login fails unless a change to one of these fields is recorded.
_ACCESS_FIELDS = ("username", "groups", "has_unknown_groups", "password_version")
_TOKEN_PURPOSE = "the identity provider's refresh token"  # noqa: S105
_KEY_SUSPENDED = (
    "the identity provider does not confirm the owner of this personal access token. The token works again once its "
    "owner has logged in with `meridian login` or in the console, and the provider has granted all scopes."
)


class WorkloadRefused(InvalidCredentials):
    """A workload's login has failed. Only the audit record gets `reason`, which shows whether the identity exists."""

    def __init__(self, reason: str) -> None:
        super().__init__(
            "no WorkloadIdentity with this name admits the token. Check the name, and the token's issuer, audience, "
            "expiry and claims. The audit record of this login has the reason."
        )
        self.reason = reason


@dataclass(eq=False)
class _Rechecks:
    """The checks of one user, which run one at a time, and the last of them that succeeded."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    token: str = ""
    renewed_token: str = ""
    finished_at: float = 0.0


class ExternalLogins:
    """One gateway's use of the identity providers.

    The methods raise InvalidCredentials if a provider refuses, and ProviderUnavailable if it cannot be asked.
    """

    def __init__(
        self, config: Config, read: LinearizableReader, proposer: Proposer, keyring: Keyring, throttle: Throttle
    ) -> None:
        self.oidc = OidcClient(config)
        self._ldap = LdapClient(config)
        # Anyone can keep the clients above busy. That must not look like an outage, which would extend logins.
        self._recheck_oidc = OidcClient(config)
        self._recheck_ldap = LdapClient(config)
        self._token_ms = 1000 * config.auth.token_seconds
        self._read = read
        self._proposer = proposer
        self._keyring = keyring
        self._throttle = throttle
        self._rechecks = WeakValueDictionary[str, _Rechecks]()

    async def close(self) -> None:
        """Close the connections to the providers."""
        self._ldap.close()
        self._recheck_ldap.close()
        await self.oidc.close()
        await self._recheck_oidc.close()

    async def oidc_provider(self, state: AccessState, name: str, *, is_device_flow: bool) -> Any:
        """Return the spec of an OIDC provider with its secrets, or raise InvalidRequest if it cannot be used."""
        stored = state.providers.get(name)
        if stored is None or stored.kind != OIDC_PROVIDER.name:
            raise InvalidRequest(Problem("there is no OidcProvider with this name", "provider"))

        provider = await self._spec(stored)
        if is_device_flow and not provider.device_flow:
            raise InvalidRequest(
                f"the device flow is off for the provider {name}. Log in without --device, or with a personal access "
                f"token. An administrator can set device_flow in OidcProvider {name}."
            )
        return provider

    async def with_ldap(self, state: AccessState, provider: StoredResource, username: str, password: str) -> Login:
        """Check a password with an LDAP provider."""
        identity = await self._ldap.authenticate(await self._spec(provider), username, password)
        return await self.record(state, provider.name, identity)

    async def with_workload_token(self, state: AccessState, name: str, token: str) -> tuple[Login, str]:
        """Check a workload's own token, and return the login and the token's subject."""
        workload = state.workloads.get(name)
        if workload is None:
            raise WorkloadRefused("there is no WorkloadIdentity with this name, or its issuer is not registered")

        rule = await self._spec(workload.rule)
        registration = await self._spec(workload.registration)
        keys = {key_field: getattr(registration, key_field) for key_field in KEY_FIELDS}
        try:
            subject, expires = await self.oidc.verify_workload(msgspec.structs.replace(rule, **keys), token)
        except InvalidCredentials as error:
            raise WorkloadRefused(str(error)) from error

        account = workload.account
        credential_id = next(iter(account.credentials))
        return Login(account.name, credential_id, expires_ms=1000 * expires), subject

    async def record(
        self, state: AccessState, provider: str, identity: ExternalIdentity, *, is_recheck: bool = False
    ) -> Login:
        """Bring the user's record up to date, and return the login. A new OIDC login replaces the stored token."""
        if len(identity.groups) > MAX_GROUPS:
            raise AccountRefused(f"a user can have at most {MAX_GROUPS} groups")
        if not _USERNAME.fullmatch(identity.username):
            raise AccountRefused("a user name must be ASCII without spaces or colons")
        account = await self._find_account(state, provider, identity.subject)
        name = account.resource if account else f"{provider}/{identity.username}"
        if not account:
            _check_new_user(state.providers[provider], identity)

        now_ms = clock.cluster_ms()
        token = await self._keyring.encrypt(identity.refresh_token, _TOKEN_PURPOSE) if identity.refresh_token else ""
        fields = {
            "issuer": _issuer(state.providers[provider]),
            "subject": identity.subject,
            "username": identity.username,
            "groups": sorted(set(identity.groups)),
            "has_unknown_groups": identity.has_unknown_groups,
            "password_version": identity.password_version,
            "checked_ms": now_ms,
            "provider_token": token,
            "has_single_use_token": identity.has_single_use_token,
        }
        credential = account.credential("external") if account else None

        def change(spec: Spec | None) -> Spec:
            nonlocal credential
            updated = _updated_record(name, spec or {}, fields)
            credential = next(candidate for candidate in credentials_of(updated) if candidate.type == "external")
            return updated

        update = partial(update_resource, self._read, self._proposer, EXTERNAL_USER, name, change)
        if not account:
            await update()
        elif any(account.spec.get(key) != fields.get(key) for key in _ACCESS_FIELDS):
            count_write(self._throttle, account.name, AccountWriteType.IDENTITY_CHANGE)
            await update()
        elif is_recheck and identity.has_single_use_token:
            with suppress(LogError, RegistryError):  # `_can_skip_check` has counted this write.
                await update()
        elif _is_record_due(account, token, is_recheck=is_recheck) and not is_stale_request():
            with suppress(LogError, RegistryError, RateLimited):  # The login does not depend on this write.
                count_write(self._throttle, account.name, AccountWriteType.PROVIDER_CHECK)
                await update()
        assert credential
        _check_groups(state.providers[provider], fields)  # A refused user has lost the former groups too.
        if not account:  # A concurrent first login may have used another name.
            await self._find_account(state, provider, identity.subject)

        login = Login(f"user:{name}", credential.id, provider_token=token)
        is_unchecked = state.providers[provider].kind == OIDC_PROVIDER.name and not token
        if not is_unchecked:
            return login
        lifetime_ms = self._token_ms if _expects_refresh_token(state.providers[provider]) else UNCHECKED_SESSION_MS
        return login._replace(expires_ms=now_ms + lifetime_ms)

    async def recheck(self, state: AccessState, account: Account, login: Login) -> Login:
        """Ask the provider whether a user still exists, and update the groups. An outage is tolerated for a while.

        A user has one check at a time, and so cannot occupy the provider. Checks that overlap share one result.
        """
        provider = state.providers[account.provider]
        if account.spec["issuer"] != _issuer(provider):
            raise InvalidCredentials(f"the identity provider has changed, and {account.name} belongs to the old one")

        is_key = account.credentials[login.credential].type == "key"
        token = account.spec.get("provider_token", "") if is_key else login.provider_token
        if provider.kind == OIDC_PROVIDER.name and not token:
            _check_groups(provider, account.spec)
            if is_key and not _accepts_unchecked_keys(state, account):
                raise InvalidCredentials(_KEY_SUSPENDED)
            return login

        started_at = clock.monotonic()
        checks = self._rechecks.setdefault(account.name, _Rechecks())
        async with checks.lock:
            if checks.token != token or checks.finished_at <= started_at:
                try:
                    checks.renewed_token = await self._confirm(state, account, token)
                except InvalidCredentials as error:
                    await self._end_grace(account)
                    if is_key and not isinstance(error, AccountRefused):
                        raise InvalidCredentials(_KEY_SUSPENDED) from error
                    raise
                checks.token = token
                checks.finished_at = clock.monotonic()
            return login if is_key else login._replace(provider_token=checks.renewed_token)

    async def _find_account(self, state: AccessState, provider: str, subject: str) -> Account | None:
        """Return the account of a provider's user, or raise AccountRefused unless it is the user's only one."""
        issuer = _issuer(state.providers[provider])
        stored = await self._read(lambda txn: accounts_with_identity(txn, issuer, subject))
        accounts = [account for account in stored if account.provider in state.providers]
        if len(accounts) > 1 or any(account.provider != provider for account in accounts):
            names = " and ".join(account.name for account in accounts)
            raise AccountRefused(
                f"you are already known as {names}, and a person can have only one account. An administrator can "
                "remove an account with `meridian user delete`."
            )
        return accounts[0] if accounts else None

    async def _confirm(self, state: AccessState, account: Account, token: str) -> str:
        """Check a user with the provider, and return the encrypted refresh token for the next check, or ""."""
        provider = state.providers[account.provider]
        if self._can_skip_check(account):
            _check_groups(provider, account.spec)
            return token

        try:
            return await self._ask_provider(state, account, token)
        except RefreshTokenUnknown:
            stored_token = account.spec.get("provider_token")
            if stored_token and stored_token != token:
                with suppress(RefreshTokenUnknown):
                    return await self._ask_provider(state, account, stored_token)

            newer_record = await self._record_of_concurrent_check(account)
            if newer_record is None:
                raise
            _check_groups(provider, newer_record)
            return str(newer_record["provider_token"])

    def _can_skip_check(self, account: Account) -> bool:
        """Return whether the last check must do, because the successor of a single-use token cannot be stored now.

        Otherwise this counts the write that stores it. A region without a quorum acts as in an outage of the provider.
        """
        if not account.spec.get("has_single_use_token"):
            return False

        age_ms = clock.age_ms(account.spec["checked_ms"])
        if is_stale_request():
            if age_ms > OUTAGE_GRACE_MS:
                raise ProviderUnavailable(f"this region has no quorum and cannot renew a login at {account.provider}")
            return True
        try:
            count_write(self._throttle, account.name, AccountWriteType.SINGLE_USE_TOKEN)
        except RateLimited:
            return age_ms < SHARED_CHECK_MS
        return False

    async def _record_of_concurrent_check(self, account: Account) -> Spec | None:
        """Return the user's record if a login or a check has stored a new token since `account` was read."""
        may_be_in_progress = account.spec.get("has_single_use_token") and account.spec["checked_ms"]
        pauses = CONCURRENT_CHECK_PAUSES if may_be_in_progress else ()
        for seconds in (0, *pauses):
            await asyncio.sleep(seconds)
            stored = await self._read(lambda txn: get_resource(txn, EXTERNAL_USER, account.resource))
            record: Spec = msgspec.json.decode(stored.spec) if stored else {}
            if record.get("provider_token", "") not in ("", account.spec.get("provider_token")):
                return record
        return None

    async def _ask_provider(self, state: AccessState, account: Account, token: str) -> str:
        """Do what `_confirm` does, with only this token. An outage is tolerated for a while."""
        provider = state.providers[account.provider]
        try:
            if provider.kind == LDAP_PROVIDER.name:
                identity = await self._recheck_ldap.lookup(await self._spec(provider), account.spec["username"])
            else:
                refresh_token = await self._keyring.decrypt(token, _TOKEN_PURPOSE)
                identity = await self._recheck_oidc.refresh(await self._spec(provider), refresh_token)
        except ProviderUnavailable as error:
            if isinstance(error, ProviderBusy) or clock.age_ms(account.spec["checked_ms"]) > OUTAGE_GRACE_MS:
                raise
            _check_groups(provider, account.spec)
            return token

        if identity.subject != account.spec["subject"]:
            raise InvalidCredentials("the account has changed at the identity provider. Log in again.")
        current = await self.record(state, provider.name, identity, is_recheck=True)
        return current.provider_token or token

    async def _end_grace(self, account: Account) -> None:
        """Keep a user whom the provider has refused from returning in an outage."""
        if account.spec["checked_ms"] and not is_stale_request():
            update = partial(update_resource, self._read, self._proposer, EXTERNAL_USER, account.resource)
            with suppress(LogError, RegistryError):
                await update(lambda spec: spec and {**spec, "checked_ms": 0})

    async def _spec(self, stored: StoredResource) -> Any:
        kind = _KINDS[stored.kind]
        spec = msgspec.json.decode(stored.spec)
        spec.pop(HIDDEN_FIELD, None)
        for name in spec.keys() & kind.secret_fields:
            spec[name] = await self._keyring.decrypt(spec[name], kind.secret_purpose(stored.name, name))
        return msgspec.convert(spec, kind.spec_type)


def _issuer(provider: StoredResource) -> str:
    """Return the namespace of the ids of a provider's users. A directory keeps its users if its URL changes."""
    if provider.kind == LDAP_PROVIDER.name:
        return f"ldap:{provider.name}"
    return str(msgspec.json.decode(provider.spec)["issuer"])


def _check_new_user(provider: StoredResource, identity: ExternalIdentity) -> None:
    """Raise AccountRefused unless a user of the provider may get an account."""
    if identity.is_public_account and not required_groups(provider):
        raise AccountRefused(
            f"anyone can get an account at the identity provider, so {provider.kind} {provider.name} admits no new "
            "users until an administrator puts your Workspace domain into its required_groups"
        )
    _check_groups(provider, {"groups": identity.groups, "has_unknown_groups": identity.has_unknown_groups})


def _check_groups(provider: StoredResource, record: Spec) -> None:
    """Raise AccountRefused unless `has_required_group` holds."""
    if not has_required_group(provider, record):
        reason = f"the account is in none of the required_groups of {provider.kind} {provider.name}"
        if record.get("has_unknown_groups"):
            reason += ". The provider may have left groups out, because they are too many or a scope was not granted."
        raise AccountRefused(reason)


def _updated_record(name: str, stored: Spec, fields: Spec) -> Spec:
    """Return a user's record with the fields of a login. A new password ends all sessions and personal access tokens.

    Raises:
        AccountRefused: the record is that of another person.
    """
    if stored and (stored["issuer"], stored["subject"]) != (fields["issuer"], fields["subject"]):
        raise AccountRefused(
            f"the name {name} belonged to another account or another issuer. An administrator can release it with "
            f"`meridian user delete {name}`."
        )

    updated = stored | fields
    if not stored:
        return with_credentials(updated, [Credential(id=new_id(), type="external")])
    recorded_version = stored.get("password_version")  # A converted record has none.
    if recorded_version not in (None, fields["password_version"]):
        logins = [credential for credential in credentials_of(stored) if credential.type == "external"]
        return with_credentials(updated, [login.replacing(login) for login in logins])
    return updated


def _expects_refresh_token(provider: StoredResource) -> bool:
    """Return whether logins ask for a refresh token. A user who takes that out of the login's URL must gain nothing."""
    return OFFLINE_SCOPE in msgspec.json.decode(provider.spec).get("scopes", ())


def _accepts_unchecked_keys(state: AccessState, account: Account) -> bool:
    """Return whether the personal access tokens of an OIDC user work although the record has no refresh token."""
    if _expects_refresh_token(state.providers[account.provider]):
        return False
    return clock.age_ms(account.spec["checked_ms"]) <= UNCHECKED_KEY_MS


def _is_record_due(account: Account, token: str, *, is_recheck: bool) -> bool:
    """Return whether to write a user's record although the groups have not changed."""
    has_better_token = bool(token) and not (is_recheck and account.spec.get("provider_token"))
    return has_better_token or clock.age_ms(account.spec["checked_ms"]) > CHECK_RECORD_MS
