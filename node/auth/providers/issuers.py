"""HTTP requests to OpenID Connect issuers, and the cache of their discovery documents and keys."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

import msgspec

from consensus.system import clock
from node.auth.providers import breaker
from node.auth.providers.breaker import CircuitBreaker, busy, unavailable
from node.auth.providers.claims import Claims, ForeignToken, PublicKeys, import_keys
from node.auth.providers.kinds import GOOGLE_ISSUER, OFFLINE_SCOPE, check_https
from node.errors import ProviderUnavailable
from node.outbound import Outbound, OutboundError

CACHE_SECONDS = 300.0
OVERLAP_SECONDS = 60.0  # How long after a fetch became due other callers use the old value instead of waiting for it.

_GOOGLE_SCOPES = frozenset({"openid", "email", "profile"})
_DEX_SCOPES = _GOOGLE_SCOPES | {"groups", OFFLINE_SCOPE}


log = logging.getLogger(__name__)


class IssuerMetadata(msgspec.Struct, frozen=True):
    """An issuer's metadata (OpenID Connect Discovery 1.0, section 3). Workload issuers have no endpoints."""

    issuer: str
    jwks_uri: str
    authorization_endpoint: str | None = None
    device_authorization_endpoint: str | None = None
    token_endpoint: str | None = None
    userinfo_endpoint: str | None = None
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)
    authorization_response_iss_parameter_supported: object = False
    scopes_supported: frozenset[str] | None = None

    @property
    def is_like_google(self) -> bool:
        """Whether the issuer is Google, or offers the same scopes: none for groups, and none for a refresh token."""
        return self.issuer == GOOGLE_ISSUER or self.scopes_supported == _GOOGLE_SCOPES

    @property
    def is_like_dex(self) -> bool:
        """Whether the issuer offers exactly the scopes of Dex, which has no fixed URL by which to recognize it."""
        return self.scopes_supported == _DEX_SCOPES


class _Cached[T]:
    """A value that one caller at a time fetches, at most once in `RETRY_SECONDS`. It outlasts failed fetches."""

    def __init__(self, fetch: Callable[[], Awaitable[T]]) -> None:
        self._fetch = fetch
        self._lock = asyncio.Lock()
        self._value: T | None = None
        self._error: ProviderUnavailable | None = None
        self._fetched_at = self._tried_at = float("-inf")

    async def get(self, *, refetch: bool = False) -> T:
        now = clock.monotonic()
        may_skip_fetch = self._lock.locked() and now < self._tried_at + CACHE_SECONDS + OVERLAP_SECONDS
        is_due = now >= self._fetched_at + CACHE_SECONDS and not may_skip_fetch
        if self._value is None or refetch or is_due:
            async with self._lock:
                if clock.monotonic() >= self._tried_at + breaker.RETRY_SECONDS:
                    await self._update()
        if self._error and (self._value is None or refetch):
            raise type(self._error)(str(self._error))
        assert self._value is not None
        return self._value

    async def _update(self) -> None:
        try:
            self._value = await self._fetch()
            self._error = None
            self._fetched_at = clock.monotonic()
        except ProviderUnavailable as error:
            self._error = error
            log.warning("issuer_fetch_failed", extra={"reason": str(error)})
        self._tried_at = clock.monotonic()


class Issuer:
    """The connection to one issuer. Its methods raise ProviderUnavailable if the issuer is down or misbehaves.

    The keys are `jwks` if that is given. Otherwise they come from `jwks_url` or from discovery.
    """

    def __init__(
        self, outbound: Outbound, url: str, ca_certificate: str, *, jwks: str = "", jwks_url: str = "", bearer: str = ""
    ) -> None:
        self.url = url
        self._outbound = outbound
        self._ca_certificate = ca_certificate
        self._jwks = jwks
        self._jwks_url = jwks_url
        self._bearer = bearer
        self._breaker = CircuitBreaker()
        self._discovery = _Cached(self._fetch_discovery)
        self._keys = _Cached(self._fetch_keys)

    async def discover(self) -> IssuerMetadata:
        """Return the discovery document."""
        return await self._discovery.get()

    async def verify(self, text: str, audience: str) -> Claims:
        """Return the claims of one of the issuer's tokens, or raise InvalidCredentials."""
        token = ForeignToken(text)
        keys = await self._keys.get()
        if not token.candidates(keys):
            keys = await self._keys.get(refetch=True)
        return token.verify(keys, issuer=self.url, audience=audience)

    def checked_url(self, name: str, url: str | None) -> str:
        """Return a URL that the issuer has provided, unless it is missing or unsafe."""
        if not (url and url.isascii() and url.isprintable()):
            raise unavailable(self.url, f"it has no {name}")
        try:
            check_https(name, url)
        except ValueError:
            raise unavailable(self.url, f"its {name} is not an https URL") from None
        return url

    async def get(self, name: str, url: str | None, bearer: str = "") -> Claims:
        """Fetch the JSON object at the endpoint `name`."""
        status, document = await self.send(name, url, {"Authorization": f"Bearer {bearer}"} if bearer else {})
        if status != 200:
            raise self.failure(name, status)
        return document

    def failure(self, name: str, status: int, detail: str = "") -> ProviderUnavailable:
        """Return the error for an unexpected status of the endpoint `name`."""
        if status == 429:
            return busy(self.url)
        return unavailable(self.url, f"its {name} responded with status {status}{detail}")

    async def send(
        self, name: str, url: str | None, headers: dict[str, str], body: bytes | None = None
    ) -> tuple[int, Claims]:
        """Send a GET, or a POST if there is a body. Return the status and the JSON object, or else an empty one."""
        url = self.checked_url(name, url)
        try:
            async with self._breaker.call(self.url):
                response = await self._outbound.request(
                    "GET" if body is None else "POST",
                    url,
                    seconds=breaker.TIMEOUT_SECONDS,
                    headers={"Accept": "application/json, application/jwk-set+json", **headers},
                    body=body,
                    ca_certificate=self._ca_certificate,
                )
        except OutboundError as error:
            raise unavailable(self.url, str(error)) from None
        return response.status, _json_object(response.body)

    def parse[T](self, name: str, document: Claims, schema: type[T]) -> T:
        """Convert a response of the endpoint `name`."""
        try:
            return msgspec.convert(document, schema)
        except msgspec.ValidationError as error:  # The message names fields and types, and no values.
            raise unavailable(self.url, f"the response of its {name} is not valid: {error}") from None

    async def _fetch_discovery(self) -> IssuerMetadata:
        name = "discovery endpoint"
        url = f"{self.url.rstrip('/')}/.well-known/openid-configuration"
        discovery = self.parse(name, await self.get(name, url), IssuerMetadata)
        if discovery.issuer != self.url:
            raise unavailable(self.url, f"its discovery document names the issuer {discovery.issuer[:200]!r}")
        return discovery

    async def _fetch_keys(self) -> PublicKeys:
        if self._jwks:
            key_set = _json_object(self._jwks.encode())
        elif self._jwks_url:
            key_set = await self.get("jwks_url", self._jwks_url, self._bearer.strip())
        else:
            key_set = await self.get("jwks_uri", (await self.discover()).jwks_uri)
        if not (keys := import_keys(key_set)):
            raise unavailable(self.url, "its key set has no usable signature key")
        return keys


def _json_object(data: bytes) -> Claims:
    try:
        return msgspec.json.decode(data, type=Claims)
    except msgspec.DecodeError, ValueError, RecursionError:
        return {}
