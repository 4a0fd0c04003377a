"""Authenticated HTTP requests to another registry.

The session answers Basic and Bearer challenges (https://distribution.github.io/distribution/spec/auth/token/). It sends
an Authorization header only to the registry's own origin, and the password only there or to a trusted token service.
"""

from __future__ import annotations

import asyncio
import base64
import re
from collections.abc import AsyncIterable, AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakValueDictionary

import msgspec
from yarl import URL

from consensus.errors import DECODE_ERRORS
from consensus.system import clock
from consensus.version import RELEASE
from node.features.registries.distribution.spec import RemoteRegistry
from node.outbound import MAX_REDIRECTS, OutboundError, translated_errors

if TYPE_CHECKING:
    import aiohttp

MAX_TOKENS = 1024
MAX_SMALL_BODY_BYTES = 64 * 1024  # Of a token or an error.
ECR_SECONDS = 3600.0  # ECR's passwords last for twelve hours.

_REDIRECTS = (301, 302, 303, 307, 308)
_PARAMETER = re.compile(r'(\w+)=(?:"([^"]*)"|([^\s,]+))')


class RemoteError(Exception):
    """A request to another registry has failed. The message is a phrase whose subject is that registry.

    `status` is the HTTP status, or 0 if there was no valid response. `retry_seconds` is its Retry-After header, or 0.
    `is_transient` is true if the same request may succeed later. `code` is the OCI error code, or "".
    """

    code = ""

    def __init__(self, reason: str, status: int = 0, retry_seconds: int = 0, *, is_transient: bool = False) -> None:
        super().__init__(reason)
        self.status = status
        self.retry_seconds = retry_seconds
        self.is_transient = is_transient or status in (408, 429, 500, 502, 503, 504)


class ResponseTooLarge(RemoteError):
    """A response exceeds the size that the caller accepts."""


class _Authorization(NamedTuple):
    header: str
    expires_at: float


class _TokenResponse(msgspec.Struct):
    token: str | None = None
    access_token: str | None = None
    expires_in: float | None = None


class RegistrySession:
    """The connections and tokens for one registry. `http` must not decompress bodies, and the caller closes it."""

    def __init__(self, http: aiohttp.ClientSession, spec: RemoteRegistry, headers: Mapping[str, str] = {}) -> None:
        self.spec = spec
        self.url = URL(spec.api_url)
        self._http = http
        self._headers = {"User-Agent": f"meridian/{RELEASE}", "Accept-Encoding": "identity", **headers}
        self._challenge: dict[str, str] | None = None  # The parameters of the last challenge, and its "scheme".
        self._authorizations: dict[str, _Authorization] = {}  # By scope.
        self._locks = WeakValueDictionary[str, asyncio.Lock]()

    @asynccontextmanager
    async def request(
        self,
        method: str,
        target: str,
        scope: str = "",
        *,
        headers: Mapping[str, str] = {},
        body: bytes | AsyncIterable[bytes] | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request to an encoded path or URL, and yield the response, whatever its status.

        `scope` lists the token scopes, separated by spaces. GET and HEAD follow redirects. A request whose body is a
        stream is not repeated after a challenge, so another request with the same scope must precede it.

        Raises:
            RemoteError: the login or the exchange failed. Errors in reading the response are translated too.
        """
        with self._translated_errors():
            url = self.url.join(URL(target, encoded=True))
            rejected = None
            for _ in range(MAX_REDIRECTS + 2):
                is_own = (url.scheme, url.host, url.port) == (self.url.scheme, self.url.host, self.url.port)
                authorization = await self._authorize(scope, rejected) if is_own else ""
                sent = {**headers, "Authorization": authorization} if authorization else headers
                async with await self._send(method, url, sent, body) as response:
                    can_repeat = rejected is None and not isinstance(body, AsyncIterable)
                    if response.status == 401 and is_own and can_repeat and self._read_challenge(response):
                        rejected = authorization
                    elif response.status in _REDIRECTS and method in ("GET", "HEAD"):
                        url = url.join(URL(response.headers.get("Location", ""), encoded=True))
                    else:
                        yield response
                        return
            raise RemoteError(f"redirects more than {MAX_REDIRECTS} times")

    async def read(self, response: aiohttp.ClientResponse, max_bytes: int) -> bytes:
        """Return a whole body, or raise RemoteError if it is too large. A slow one raises TimeoutError."""
        expected_mib = (response.content_length or max_bytes) / 2**20
        content = bytearray()
        async with asyncio.timeout(self.spec.timeout_seconds * (1 + expected_mib)):
            async for chunk in response.content.iter_any():
                content += chunk
                if len(content) > max_bytes:
                    raise ResponseTooLarge(f"sent a response of more than {max_bytes} bytes")
        return bytes(content)

    async def require(self, response: aiohttp.ClientResponse, *statuses: int) -> None:
        """Raise RemoteError, with the registry's own message if there is one, unless the status is expected."""
        if response.status in statuses:
            return

        code = ""
        message = ""
        with suppress(*DECODE_ERRORS, LookupError, TypeError, RemoteError, TimeoutError):
            async with asyncio.timeout(1):
                body = await self.read(response, MAX_SMALL_BODY_BYTES)
            first_error = msgspec.json.decode(body)["errors"][0]
            details = {"code": "", "message": "", **first_error}
            code = str(details["code"])
            message = str(details["message"])

        _, _, credentials = response.request_info.headers.get("Authorization", "").partition(" ")
        for secret in (credentials, self.spec.password):
            if secret:
                message = message.replace(secret, "***")

        error = _status_error("returned", response, message)
        error.code = code
        raise error

    async def _send(self, method: str, url: URL, headers: Mapping[str, str], body: Any) -> aiohttp.ClientResponse:
        from aiohttp import ClientTimeout

        if url.scheme not in ("https", self.url.scheme):
            raise RemoteError("refers to a URL without TLS")

        seconds = self.spec.timeout_seconds
        headers = {**self._headers, **headers}
        timeout = ClientTimeout(sock_connect=seconds, sock_read=seconds)
        async with asyncio.timeout(None if body else 1.1 * seconds):  # Headers that arrive slowly get no extra time.
            return await self._http.request(
                method, url, headers=headers, data=body, allow_redirects=False, timeout=timeout
            )

    def _read_challenge(self, response: aiohttp.ClientResponse) -> bool:
        """Remember the response's challenge, and return whether logging in could help."""
        challenges = {}
        for header in response.headers.getall("WWW-Authenticate", ()):
            scheme, _, text = header.partition(" ")
            parameters = {name.lower(): quoted or bare for name, quoted, bare in _PARAMETER.findall(text)}
            challenges[scheme.lower()] = parameters

        if "realm" in challenges.get("bearer", ()):
            self._challenge = challenges["bearer"] | {"scheme": "bearer"}
        elif "basic" in challenges and (self.spec.username or self.spec.ecr_region):
            self._challenge = {"scheme": "basic"}
        return self._challenge is not None and not self.spec.token

    async def _authorize(self, scope: str, rejected: str | None) -> str:
        """Return the Authorization header for a scope, or "" if the registry has not asked for one."""
        if self.spec.token:
            return f"Bearer {self.spec.token}"
        if self._challenge is None:
            return ""

        if self._challenge["scheme"] != "bearer":
            scope = ""  # Basic credentials are the same for all scopes.
        async with asyncio.timeout(2 * self.spec.timeout_seconds), self._locks.setdefault(scope, asyncio.Lock()):
            known = self._authorizations.get(scope)
            if known is None or known.header == rejected or clock.monotonic() > known.expires_at:
                if len(self._authorizations) >= MAX_TOKENS:
                    self._authorizations.clear()
                known = await self._log_in(self._challenge, scope)
                self._authorizations[scope] = known
        return known.header

    async def _log_in(self, challenge: Mapping[str, str], scope: str) -> _Authorization:
        now = clock.monotonic()
        basic = await _basic_credentials(self.spec)
        if challenge["scheme"] == "basic":
            return _Authorization(f"Basic {basic}", now + ECR_SECONDS)

        realm = self.url.join(URL(challenge["realm"]))
        if basic and not self.spec.trusts_token_service(str(realm)):
            raise RemoteError(
                f"asks for the credentials to be sent to {realm.origin()}. If that is its token service, add the host "
                "to token_hosts",
                401,
            )

        query = [("service", challenge.get("service", ""))]
        query += [("scope", name) for name in scope.split()]
        headers = {"Authorization": f"Basic {basic}"} if basic else {}
        async with await self._send("GET", realm.update_query(query), headers, None) as response:
            if response.status != 200:
                raise _status_error("refused the login with", response)
            body = await self.read(response, MAX_SMALL_BODY_BYTES)

        try:
            issued = msgspec.json.decode(body, type=_TokenResponse)
        except DECODE_ERRORS:
            raise RemoteError("sent an invalid token response") from None
        lifetime_seconds = issued.expires_in or 60
        return _Authorization(f"Bearer {issued.token or issued.access_token}", now + 0.8 * lifetime_seconds)

    @contextmanager
    def _translated_errors(self) -> Iterator[None]:
        try:
            with translated_errors():
                try:
                    yield
                except TimeoutError:
                    reason = f"did not respond within {self.spec.timeout_seconds:g} s"
                    raise RemoteError(reason, is_transient=True) from None
        except OutboundError as error:
            raise RemoteError(f"is unavailable: {error}", is_transient=True) from None


def _status_error(verb: str, response: aiohttp.ClientResponse, message: str = "") -> RemoteError:
    reason = f"{verb} {response.status}"
    with suppress(ValueError):  # The status may not be a standard one.
        reason += f" {HTTPStatus(response.status).phrase}"
    if message:
        printable = "".join(character if character.isprintable() else " " for character in message[:300])
        reason += f" ({printable})"

    retry = response.headers.get("Retry-After", "")
    retry_seconds = int(retry) if re.fullmatch("[0-9]{1,6}", retry) else 0
    return RemoteError(reason, response.status, retry_seconds)


async def _basic_credentials(spec: RemoteRegistry) -> str:
    """Return the credentials for Basic authentication in base64, or "" if there are none."""
    if spec.ecr_region:
        return await _ecr_token(spec)
    if spec.username:
        return base64.b64encode(f"{spec.username}:{spec.password}".encode()).decode()
    return ""


async def _ecr_token(spec: RemoteRegistry) -> str:
    """Return the Basic credentials that Amazon ECR issues (GetAuthorizationToken), in base64."""
    import aioboto3
    from botocore.exceptions import BotoCoreError, ClientError

    session = aioboto3.Session(spec.username or None, spec.password or None, region_name=spec.ecr_region)
    try:
        async with session.client("ecr") as ecr:
            response = await ecr.get_authorization_token()
            token: str = response["authorizationData"][0]["authorizationToken"]
    except (BotoCoreError, ClientError) as error:
        reason = error.response["Error"].get("Code") if isinstance(error, ClientError) else type(error).__name__
        raise RemoteError(f"needs a login to Amazon ECR, which failed with {reason}", 401) from None
    return token
