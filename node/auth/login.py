"""The checks of all kinds of credentials, and the issuing of tokens."""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import NamedTuple

from consensus.proposer import Proposer, acting_as
from consensus.state.commands.base import Actor
from consensus.system import clock, entropy
from node.access import ANONYMOUS, IDENTITY_TOKEN, Caller, InvalidCredentials, RateLimited
from node.auth import signing_keys, tokens
from node.auth.credentials import KEY_FORMAT, Credential, hash_key, new_id, verify_password
from node.auth.external import ExternalLogins, WorkloadRefused
from node.auth.key_chooser import KeyChooser, PrivateKey
from node.auth.key_uses import KeyUses
from node.auth.passwords import PasswordThrottle
from node.auth.principal import LOCAL_PASSWORDS_REFUSED, Login, Principal, accepts_local_passwords
from node.auth.providers.identity import AccountRefused
from node.auth.providers.kinds import LDAP_PROVIDER, WORKLOAD_IDENTITY
from node.auth.providers.redirects import require_known_sender
from node.auth.state import AccessState, StateCache
from node.auth.throttle import Rate, Throttle
from node.auth.write_limits import AccountWriteType, count_write
from node.config.addresses import client_key
from node.config.schema import MAX_PASSWORD_CHARACTERS, Config
from node.metadata.consistency import LinearizableReader
from node.resources.keys import Keyring
from node.runtime.time_slices import in_slices
from node.telemetry import metrics
from node.telemetry.audit import Auditor, AuditType

PROVIDER_REQUESTS = Rate(seconds=0.2, burst=50)  # The OIDC requests that one address can cause without a login.

_WORKLOAD_PREFIX = "workload+"
_USERNAME = re.compile(r"([A-Za-z0-9._-]{1,63}/)?[A-Za-z0-9._@+-]{1,190}")
_WRONG = "the user name or password is wrong"


class IssuedTokens(NamedTuple):
    """An access token with its granted scopes and lifetime, and a refresh token or "".

    `login` is the login that the access token proves.
    """

    access: str
    scopes: tuple[tokens.AccessEntry, ...]
    seconds: int
    refresh: str
    login: Login


class Logins:
    """One gateway's login service. `address` is always the client's IP address.

    The methods that log in write an audit record, and raise:
        InvalidCredentials, RateLimited: the login is refused.
        RegistryError, LogError: the state, a secret key or an identity provider is unavailable.
    """

    def __init__(
        self,
        config: Config,
        *,
        read: LinearizableReader,
        cache: StateCache,
        proposer: Proposer,
        keyring: Keyring,
        throttle: Throttle,
        audit: Auditor,
        signing_seed: bytes,
    ) -> None:
        self.external = ExternalLogins(config, read, proposer, keyring, throttle)
        self.passwords = PasswordThrottle(throttle)
        self.key_uses = KeyUses(config.data)
        self._config = config.auth
        self._load = partial(read, cache.load)
        create_key = partial(signing_keys.rotate, read, proposer, keyring, only_first=True)
        self._keys = KeyChooser(config.node.name, signing_seed, keyring, self._load, create_key)
        self._throttle = throttle
        self._audit = audit
        self._salt = entropy.token_bytes(32)
        self._verified: dict[str, bytes] = {}  # For each user, a salted hash of the last correct password.

    async def with_basic(self, state: AccessState, username: str, secret: str, address: str) -> Principal:
        """Log in with a password, a key, a workload's token or a refresh token."""

        async def check() -> tuple[Login, str]:
            if KEY_FORMAT.fullmatch(secret):
                return await self._check_key(state, secret, username)
            if _is_own_token(secret, username):
                return await self._check_refresh_token(state, secret)
            if username.startswith(_WORKLOAD_PREFIX):
                name = username.removeprefix(_WORKLOAD_PREFIX)
                login, subject = await self.external.with_workload_token(state, name, secret)
                return login, f"workload token of {subject}"
            if is_docker_hub_token(secret):  # It must neither count as a guess nor reach an LDAP directory.
                raise InvalidCredentials("this is an access token of Docker Hub, which is not valid here")
            has_directory = any(stored.kind == LDAP_PROVIDER.name for stored in state.providers.values())
            if not has_directory and not accepts_local_passwords(state, address):  # This is not a guess either.
                raise InvalidCredentials(LOCAL_PASSWORDS_REFUSED)
            if not has_directory and not any(state.accounts):  # A script may be waiting for the first administrator.
                raise InvalidCredentials("this registry has no users yet")
            verify = partial(self._check_password, state, username, secret, address)
            return await self.passwords.check(username, secret, address, verify), "password"

        names = (f"user:{username}", username.replace("+", ":", 1))
        claimed = next((name for name in names if name in state.accounts), "")
        return await self._attempt(state, check, address, claimed)

    def try_with_key(self, state: AccessState, username: str | None, secret: str, address: str) -> Principal | None:
        """Return the owner of a key if `with_basic` would accept it without asking a provider, or else None.

        `username` is None for a key that is used as a refresh token. This records nothing. Call `record_key_login` if
        the result is used.
        """
        if not KEY_FORMAT.fullmatch(secret):
            return None
        try:
            principal = _unexpired(Principal(state, _login_of_key(state, secret, username)))
        except InvalidCredentials:
            return None
        has_provider = principal.account and principal.account.provider
        return principal if principal.allows_address(address) and not has_provider else None

    def record_key_login(self, principal: Principal, address: str) -> None:
        """Record the login of a result of `try_with_key`."""
        self._record_success(principal, address, f"key {principal.login.credential}")

    async def with_refresh_token(self, state: AccessState, token: str, address: str) -> Principal:
        """Log in with a refresh token. A key is its own refresh token."""
        check = self._check_key if KEY_FORMAT.fullmatch(token) else self._check_refresh_token
        return await self._attempt(state, partial(check, state, token), address)

    async def with_oidc(self, state: AccessState, name: str, address: str, **grant: str) -> Principal:
        """Log in with the fields of an OIDC authorization code or device code.

        Raises:
            AuthorizationPending: the user has not approved the device code yet.
        """

        async def check() -> tuple[Login, str]:
            provider = await self.external.oidc_provider(state, name, is_device_flow="device_code" in grant)
            if "code" in grant and state.has_several_issuers:
                require_known_sender(name, grant["redirect_uri"], grant["iss"])

            oidc = self.external.oidc
            redeem = oidc.redeem_device if "device_code" in grant else oidc.redeem_code
            identity = await redeem(provider, **grant)
            return await self.external.record(state, name, identity), "OIDC"

        self.count_provider_request(address)
        return await self._attempt(state, check, address)

    def count_provider_request(self, address: str) -> None:
        """Count a request that makes the node contact an OIDC provider, or raise RateLimited."""
        key = f"provider {client_key(address)}"
        if seconds := self._throttle.delay(key, PROVIDER_REQUESTS):
            raise RateLimited("too many single sign-on requests from this address", seconds)
        self._throttle.charge(key, PROVIDER_REQUESTS)

    def count_own_write(self, caller: Caller, write_type: AccountWriteType) -> None:
        """Count a caller's change to its own account, or raise RateLimited. A role that can write lifts the limit."""
        if isinstance(caller, Principal) and not caller.grants.permissions.has_writing_role():
            count_write(self._throttle, caller.name, write_type)

    async def issue(
        self, principal: Principal, scopes: Iterable[tokens.AccessEntry], *, offline: bool, secret: str
    ) -> IssuedTokens:
        """Issue an access token and, if `offline`, a refresh token. `secret` is what the principal logged in with.

        Raises:
            SecretUnavailable: the signing key cannot be created or decrypted now.
        """
        key = await self._keys.get(principal.state)
        granted: tuple[tokens.AccessEntry, ...] = ()
        async for scope in in_slices(scopes, principal.account.share if principal.account else ANONYMOUS):
            granted += tokens.grant(principal, [scope])
        return self._sign(key, principal, granted, offline=offline, secret=secret)

    async def issue_for_job(self, principal: Principal, seconds: int) -> str:
        """Return an API token with which a process of this node acts for a caller whose own token may expire soon.

        The token has the caller's credential and session, so their limits and their revocation apply to it. It must
        never be given to a client.

        Raises:
            SecretUnavailable: the signing key cannot be created or decrypted now.
        """
        assert principal.scope is None, "the new token would cover more than the caller's"
        key = await self._keys.get(principal.state)
        expires_ms = clock.cluster_ms() + 1000 * min(seconds, self._config.session_seconds)
        login = Login(principal.name, principal.login.credential, principal.login.session, expires_ms)
        return tokens.encode(key.id, key.pem, tokens.ACCESS, login, (tokens.API,))

    def try_issue(
        self, principal: Principal, scopes: Iterable[tokens.AccessEntry], *, offline: bool, secret: str
    ) -> IssuedTokens | None:
        """Return the result of `issue`, or None if the signing key must be loaded first.

        This does not yield to other requests, so pass only a few scopes.
        """
        key = self._keys.try_get(principal.state)
        if key is None:
            return None
        return self._sign(key, principal, tokens.grant(principal, scopes), offline=offline, secret=secret)

    def _sign(
        self,
        key: PrivateKey,
        principal: Principal,
        granted: tuple[tokens.AccessEntry, ...],
        *,
        offline: bool,
        secret: str,
    ) -> IssuedTokens:
        now_ms = clock.cluster_ms()
        login = principal.login
        if principal.account and not login.session:
            session_end_ms = self._session_end(principal, now_ms)
            login = login._replace(session=new_id(), expires_ms=session_end_ms, started_ms=now_ms)

        expires_seconds = min(login.expires_ms // 1000, now_ms // 1000 + self._config.token_seconds)
        access_login = login._replace(expires_ms=1000 * expires_seconds, provider_token="")
        access = tokens.encode(key.id, key.pem, tokens.ACCESS, access_login, granted)

        refresh = ""
        if offline and principal.credential:
            # A client stores a refresh token in place of the secret, so it must last as long as the key does.
            is_key = principal.credential.type == "key"
            refresh = secret if is_key else tokens.encode(key.id, key.pem, tokens.REFRESH, login)
        return IssuedTokens(access, granted, expires_seconds - now_ms // 1000, refresh, access_login)

    def _session_end(self, principal: Principal, now_ms: int) -> int:
        assert principal.account
        if principal.account.kind == WORKLOAD_IDENTITY.name:
            return now_ms + 1000 * int(principal.account.spec["session_seconds"])
        return min(principal.expires_ms, now_ms + 1000 * self._config.session_seconds)

    async def _attempt(
        self, state: AccessState, check: Callable[[], Awaitable[tuple[Login, str]]], address: str, claimed: str = ""
    ) -> Principal:
        """Run a check and record its outcome. An unknown name is not recorded, because it may be a mistyped secret."""
        try:
            with acting_as(Actor("system:login", address)):
                login, method = await check()
            # The check may have changed the record of a provider's user.
            is_external = login.principal.startswith("user:") and "/" in login.principal
            current_state = await self._load() if is_external else state
            principal = _unexpired(Principal(current_state, login))
            principal.check_address(address)
        except (InvalidCredentials, RateLimited) as error:
            reason = error.reason if isinstance(error, WorkloadRefused) else str(error)
            self._audit(AuditType.LOGIN_FAILED, claimed or "unknown", address, detail=reason)
            metrics.LOGINS.labels("throttled" if isinstance(error, RateLimited) else "failed").inc()
            raise

        self._record_success(principal, address, method)
        return principal

    def _record_success(self, principal: Principal, address: str, method: str) -> None:
        self._audit(AuditType.LOGIN_SUCCEEDED, principal.name, address, detail=method)
        metrics.LOGINS.labels("succeeded").inc()

    async def _check_key(self, state: AccessState, secret: str, username: str | None = None) -> tuple[Login, str]:
        login = _login_of_key(state, secret, username)
        return await self._recheck(state, login), f"key {login.credential}"

    async def _check_refresh_token(self, state: AccessState, token: str) -> tuple[Login, str]:
        login, _ = tokens.decode(state, token.encode(), tokens.REFRESH)
        return await self._recheck(state, login), "refresh token"

    async def _recheck(self, state: AccessState, login: Login) -> Login:
        account = _unexpired(Principal(state, login)).account
        return await self.external.recheck(state, account, login) if account and account.provider else login

    async def _check_password(self, state: AccessState, username: str, password: str, address: str) -> Login:
        if not _USERNAME.fullmatch(username) or not 0 < len(password) <= MAX_PASSWORD_CHARACTERS:
            raise InvalidCredentials(_WRONG)

        # The response must not show whether the user exists, or whether a refused local password is correct.
        accepts_local = accepts_local_passwords(state, address)
        message = _WRONG if accepts_local else f"{_WRONG}, or it is a local one: {LOCAL_PASSWORDS_REFUSED}"
        account = state.accounts.get(f"user:{username}")
        credential = account.credential("password") if account and accepts_local else None
        if await self._is_correct(username, credential, password):
            assert credential
            return Login(f"user:{username}", credential.id)

        provider, _, name = username.rpartition("/")
        directories = [
            stored
            for stored in state.providers.values()
            if stored.kind == LDAP_PROVIDER.name and provider in ("", stored.name)
        ]
        if len(directories) != 1 or (account and not provider):
            raise InvalidCredentials(message)

        try:
            return await self.external.with_ldap(state, directories[0], name, password)
        except AccountRefused:
            raise
        except InvalidCredentials as error:
            raise InvalidCredentials(message) from error

    async def _is_correct(self, username: str, credential: Credential | None, password: str) -> bool:
        """Verify a local password. Clients log in for every pull, so a correct one is hashed slowly only once."""
        stored_hash = credential.hash if credential else ""
        proof = hmac.digest(self._salt, f"{stored_hash} {password}".encode(), hashlib.sha256)
        if hmac.compare_digest(self._verified.get(username, b""), proof):
            return True
        if is_correct := await verify_password(credential, password):
            self._verified[username] = proof
        return is_correct


def _login_of_key(state: AccessState, secret: str, username: str | None) -> Login:
    """Return the login that a secret in the format of a key proves, or raise InvalidCredentials."""
    key_id = secret.split("_")[1]
    account = state.owners.get(key_id)
    if not account or not hmac.compare_digest(account.credentials[key_id].hash, hash_key(secret)):
        raise InvalidCredentials("the key is wrong or has been revoked")
    name_at_provider = account.login_name.partition("/")[2] if account.provider else None
    if username not in (None, IDENTITY_TOKEN, account.login_name, name_at_provider):
        raise InvalidCredentials(f"the user name for this key is {account.login_name}")
    return Login(account.name, key_id)


def is_docker_hub_token(secret: str) -> bool:
    """Return whether a secret is a personal or organization access token of Docker Hub."""
    return secret.startswith(("dckr_pat_", "dckr_oat_"))


def is_own_secret(state: AccessState, username: str, secret: str) -> bool:
    """Return whether credentials are evidently meant for this registry. That cannot be said of a user's password."""
    if KEY_FORMAT.fullmatch(secret) or username.startswith(("robot+", _WORKLOAD_PREFIX)):
        return True
    try:
        tokens.decode(state, secret.encode(), tokens.REFRESH)
    except InvalidCredentials:
        return False
    return True


def _is_own_token(secret: str, username: str) -> bool:
    """Return whether a password has the form of a JWT, and is not meant for a workload identity."""
    return secret.startswith("eyJ") and secret.count(".") == 2 and not username.startswith(_WORKLOAD_PREFIX)


def _unexpired(principal: Principal) -> Principal:
    if principal.expires_ms <= clock.cluster_ms():
        raise InvalidCredentials(f"the credentials of {principal.name} have expired")
    return principal
