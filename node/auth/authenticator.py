"""The identification of the caller of each request, for `auth.mode = "rbac"`.

Every request reads the access state as linearizably as it reads a tag, so a revocation applies to the very next request
in every region. A header is verified again only if its account, the providers or the signing keys have changed.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterator
from contextlib import suppress
from hashlib import sha256
from typing import NamedTuple

from consensus.model.caches import make_room
from consensus.state.read.lookup_cache import CachedLookup
from consensus.state.read.view import StateReader
from consensus.system import clock
from node.access import ANONYMOUS, AccessDenied, Caller, InvalidCredentials, RateLimited
from node.auth import tokens
from node.auth.credentials import KEY_FORMAT
from node.auth.login import IssuedTokens, Logins
from node.auth.principal import Login, Principal, TokenScope
from node.auth.stale_access import PublicOnlyPrincipal
from node.auth.state import AccessState, StateCache
from node.auth.throttle import Rate, Throttle
from node.config.addresses import client_key
from node.errors import StateUnconfirmed
from node.metadata.consistency import Consistency
from node.metadata.lease_reads import read_options, reuse_read_index

MAX_CACHED_HEADERS = 8192
BASIC_CACHE_MS = 60_000  # After this long, Basic credentials are checked again, with their provider if they have one.
UPLOAD_SECONDS = 24 * 3600  # How long after its expiry a token can continue an upload that it opened.

_EMPTY_BASIC = b"Basic Og=="  # Some clients send an empty name and password when they have no credentials.


class _Verified(NamedTuple):
    """A header that was verified at `time_ms`. It has no reference to the state, which would keep that in memory.

    Attributes:
        username: The user name if the header has a password, or else "".
        basis: The result of `_basis` at that time.
        share: The share of the cache that the header uses.
    """

    login: Login
    scope: TokenScope | None
    username: str
    time_ms: int
    expires_ms: int
    basis: object
    share: str


class RbacAuthenticator:
    """The implementation of `node.access.Authenticator`. For `refuses_people`, see `node.auth.stale_access`."""

    def __init__(
        self,
        views: StateReader,
        consistency: Consistency,
        cache: StateCache,
        logins: Logins,
        throttle: Throttle,
        *,
        refuses_people: Callable[[], bool],
    ) -> None:
        self.logins = logins
        self._views = views
        self._consistency = consistency
        self._cache = cache
        self._throttle = throttle
        self._refuses_people = refuses_people
        self._local: tuple[object, CachedLookup[AccessState]] | None = None
        self._anonymous: Principal | None = None
        self._headers: dict[bytes, _Verified] = {}  # By their SHA-256, so that no secret stays in memory.
        self._principals: dict[bytes, Principal] = {}  # The callers of those headers, until the state changes.

    async def state(self) -> AccessState:
        """Return the state as of a linearizable read, or a stale one if the request allows that.

        Raises:
            StateUnconfirmed: neither is possible.
        """
        if local := self.try_state():
            return local
        state, applied = await self._consistency.read(lambda txn: (self._cache.load(txn), txn.applied))
        reuse_read_index(applied)
        return state

    def try_state(self) -> AccessState | None:
        """Return the state as of a linearizable read if that needs no waiting, or else None."""
        return self._consistency.try_fast_read(self._local_state)

    async def authenticate(
        self,
        header: bytes | None,
        address: str,
        *,
        is_blob_pull: bool = False,
        is_repeat: bool = False,
        continues_upload: bool = False,
        counts_anonymous: bool = True,
    ) -> Caller:
        """Return the caller. If the state cannot be confirmed, only the blobs of public repositories are served."""
        try:
            state = await self.state()
        except StateUnconfirmed as error:
            options = read_options.get()
            unconfirmed_state = self._local_state().value
            may_be_stale = is_blob_pull and options and not options.never_stale
            if not (may_be_stale and unconfirmed_state):
                raise
            return _Unconfirmed(unconfirmed_state, error)

        try:
            principal = self._identify(state, header, address, continues_upload=continues_upload)
            principal = principal or await self._log_in(state, header or b"", address)
            principal.check_address(address)
        except InvalidCredentials:
            if counts_anonymous:
                self.count(self.anonymous(state), address)
            raise
        if not is_repeat and (principal.account or counts_anonymous):
            self.count(principal, address)
        if principal.account and principal.account.is_user and self._refuses_people():
            return PublicOnlyPrincipal(principal.state, principal.login, principal.scope)
        return principal

    def try_authenticate(self, header: bytes | None, address: str) -> Caller | None:
        """Return the caller if the state is confirmed, no login is needed and no limit is exceeded."""
        state = self.try_state()
        try:
            principal = self._identify(state, header, address) if state else None
            if principal:
                principal.check_address(address)
        except InvalidCredentials:
            return None
        return None if principal and self.is_throttled(principal, address) else principal

    def is_throttled(self, principal: Principal, address: str) -> bool:
        """Return whether `count` would refuse a request."""
        if not principal.grants.limits:
            return False
        return any(self._throttle.delay(key, rate) for key, rate in _allowances(principal, address))

    def remember_issued(self, state: AccessState, issued: IssuedTokens) -> None:
        """Treat an access token as verified, because this gateway has just signed it with the active key of `state`.

        A client usually sends the token on the same connection, so this saves one signature check in each pull.
        """
        principal = Principal(state, issued.login, tokens.scope_of(issued.scopes))
        self._remember(sha256(b"Bearer " + issued.access.encode()).digest(), principal)

    def record_request(self, caller: Caller, address: str) -> None:
        """Count a request against the rate limits, and as a use of its key."""
        if isinstance(caller, Principal) and caller.credential and caller.credential.type == "key":
            self.logins.key_uses.record(caller.credential.id)
        if isinstance(caller, Principal) and caller.grants.limits:
            for allowance in _allowances(caller, address):
                self._throttle.charge(*allowance)

    def count(self, principal: Principal, address: str) -> None:
        """Count a request against the rate limits, or raise RateLimited."""
        self.check_rate_limits(principal, address)
        self.record_request(principal, address)

    def check_rate_limits(self, caller: Caller, address: str) -> None:
        """Raise RateLimited if a request would be refused now. This counts nothing."""
        if not isinstance(caller, Principal):
            return
        for key, rate in _allowances(caller, address):
            if seconds := self._throttle.delay(key, rate):
                limit_name = key.split()[1]
                raise RateLimited(f"too many requests: RateLimit {limit_name} is exceeded", seconds, caller)

    def anonymous(self, state: AccessState) -> Principal:
        """Return the caller of requests without credentials."""
        if self._anonymous is None or self._anonymous.state is not state:
            self._anonymous = Principal(state, Login(), has_credentials=False)
        return self._anonymous

    def _local_state(self) -> CachedLookup[AccessState]:
        version = self._views.version()  # Read this first, so that a commit during the load is detected next time.
        if self._local is None or self._local[0] != version:
            with self._views.snapshot() as txn:
                state = self._cache.load(txn)
            if self._local and self._local[1].value is not state:
                self._principals.clear()
            self._local = version, CachedLookup(state, txn.applied, txn.generation, txn.mod_index)
        return self._local[1]

    def _identify(
        self, state: AccessState, header: bytes | None, address: str, *, continues_upload: bool = False
    ) -> Principal | None:
        """Return the caller, or None if the header has Basic credentials that must be checked."""
        if not header or header == _EMPTY_BASIC:
            return self.anonymous(state)

        key = sha256(header).digest()
        cached = self._headers.get(key)
        if cached and cached.time_ms <= clock.cluster_ms() < cached.expires_ms:
            if cached.username and not self.logins.passwords.may_use_cache(cached.username, address):
                return None
            if principal := self._restore(state, key, cached):
                return principal

        scheme, _, token = header.partition(b" ")
        if scheme.lower() != b"bearer":
            return None
        if KEY_FORMAT.fullmatch(token.strip().decode("latin-1")):
            raise InvalidCredentials(
                "a key is not a Bearer token. Send it as the password of Basic authentication, with the user name "
                "that was shown with it, as in `curl --user NAME:KEY`."
            )

        extra_seconds = UPLOAD_SECONDS if continues_upload else 0
        principal = Principal(state, *tokens.decode(state, token.strip(), tokens.ACCESS, extra_seconds))
        if principal.expires_ms <= clock.cluster_ms():
            raise InvalidCredentials(f"the credentials of {principal.name} have expired")
        return principal if continues_upload else self._remember(key, principal)

    async def _log_in(self, state: AccessState, header: bytes, address: str) -> Principal:
        username, secret = parse_basic(header)
        principal = await self.logins.with_basic(state, username, secret, address)
        principal.expires_ms = min(principal.expires_ms, clock.cluster_ms() + BASIC_CACHE_MS)

        assert principal.credential
        is_user = principal.name.startswith("user:")
        has_password = is_user and principal.credential.type != "key" and not principal.login.session
        return self._remember(sha256(header).digest(), principal, username if has_password else "")

    def _remember(self, key: bytes, principal: Principal, username: str = "") -> Principal:
        self._headers.pop(key, None)
        make_room(self._headers, MAX_CACHED_HEADERS, lambda _, verified: verified.share)
        if len(self._principals) > len(self._headers):
            self._principals = {kept: self._principals[kept] for kept in self._principals.keys() & self._headers}

        self._headers[key] = _Verified(
            login=principal.login,
            scope=principal.scope,
            username=username,
            time_ms=clock.cluster_ms(),
            expires_ms=principal.expires_ms,
            basis=_basis(principal.state, principal.login, username),
            share=principal.account.share if principal.account else ANONYMOUS,
        )
        self._principals[key] = principal
        return principal

    def _restore(self, state: AccessState, key: bytes, verified: _Verified) -> Principal | None:
        """Return the caller of a verified header with its current permissions, or None if it needs a new check."""
        principal = self._principals.get(key)
        if principal and principal.state is state:
            return principal
        if verified.basis != _basis(state, verified.login, verified.username):
            return None

        principal = self._principals[key] = Principal(state, verified.login, verified.scope)
        principal.expires_ms = min(principal.expires_ms, verified.expires_ms)
        return principal


def _basis(state: AccessState, login: Login, username: str) -> object:
    """Return everything in the state on which the verification of a header depends."""
    local_user = state.accounts.get(f"user:{username}") if username else None  # It hides an LDAP user of that name.
    account = state.accounts.get(login.principal)
    credential = account.credentials.get(login.credential) if account else None
    expiry_ms = state.expiry_ms(account, credential) if account and credential else 0  # It depends on other keys.
    return state.login_version, account, local_user, expiry_ms


class _Unconfirmed(Principal):
    """An anonymous caller whose denials are reported as `error`, because logging in would not help."""

    def __init__(self, state: AccessState, error: StateUnconfirmed) -> None:
        super().__init__(state, Login())
        self._error = error

    def denial(self, action: object, repositories: str) -> AccessDenied:
        raise self._error


def parse_basic(header: bytes) -> tuple[str, str]:
    """Return the user name and the secret in an Authorization header (RFC 7617), or raise InvalidCredentials."""
    scheme, _, encoded = header.partition(b" ")
    with suppress(ValueError):
        username, secret = base64.b64decode(encoded.strip(), validate=True).decode().split(":", 1)
        if scheme.lower() == b"basic":
            return username, secret
    raise InvalidCredentials(
        "the Authorization header is malformed, or has a scheme that this endpoint does not accept"
    )


def _allowances(principal: Principal, address: str) -> Iterator[tuple[str, Rate]]:
    for name, limit in principal.grants.limits:
        owner = principal.account.share if principal.account and limit.per == "principal" else client_key(address)
        key = f"limit {name} {limit.requests_per_second} {limit.burst} {owner}"  # A changed limit starts afresh.
        yield key, Rate(1 / limit.requests_per_second, limit.burst)
