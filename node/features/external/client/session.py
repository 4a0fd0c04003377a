"""Authenticated HTTP requests to another registry.

The session answers Basic and Bearer challenges (https://distribution.github.io/distribution/spec/auth/token/). It sends
an Authorization header only to the registry's own origin, and the password only there or to a trusted token service.
Another origin to which the registry redirects gets only an anonymous token from its own token service.
"""

from __future__ import annotations

import asyncio
import base64
import math
import re
import ssl
from collections.abc import AsyncIterable, AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlencode
from weakref import WeakValueDictionary

import msgspec
from cachetools import LRUCache

from consensus.errors import DECODE_ERRORS
from consensus.system import clock
from consensus.system.backoff import retry_after_seconds
from consensus.version import RELEASE
from node.access import IDENTITY_TOKEN
from node.config.schema import Config
from node.features.external.client.pause import Pause
from node.features.external.client.spec import RemoteRegistry
from node.outbound import Outbound, OutboundError, translated_errors

if TYPE_CHECKING:
    import aiohttp
    from yarl import URL

MAX_REDIRECTS = 10  # As in Go's HTTP client, which Docker, skopeo and crane use.
BLOB_TIMEOUT_FACTOR = 6  # A proxy such as Nexus downloads a whole layer before it sends the first byte.
MAX_CONNECT_SECONDS = 10.0
MAX_TOKENS = 1024
MAX_SMALL_BODY_BYTES = 64 * 1024  # Of a token or an error.
ECR_SECONDS = 3600.0  # ECR's passwords last for twelve hours.
CREDENTIALS_SECONDS = 300.0  # How long one such password is used to request tokens.
ECR_PUBLIC_REGION = "us-east-1"  # The region that issues the passwords of ECR Public.
CATALOG_SCOPE = "registry:catalog:*"

# Harbor counts the GET of a manifest as a pull, on which its retention depends, unless the request has exactly the
# User-Agent of Harbor's own replication (src/server/registry/manifest.go in goharbor/harbor). Imports and mirrors send
# it to every registry, because any of them may be Harbor. A cache does not, because its reads are pulls.
REPLICATION_HEADERS = {"User-Agent": "harbor-registry-client"}

_REDIRECTS = (301, 302, 303, 307, 308)
_REDIRECTS_WITH_BODY = (307, 308)
_GITHUB_PAGES = "/-/v2/packages/"  # GHCR redirects the requests that it does not support to a web page there.
_SCHEME_OR_PARAMETER = re.compile(r'([\w-]+)(\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,]*)))?')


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

    @property
    def asks_for_pause(self) -> bool:
        """Whether the registry is too busy for any other request that could replace this one."""
        return self.status == 429 or (self.status == 503 and self.retry_seconds > 0)


class BlockedAtSource(RemoteError):
    """A registry that is a Meridian refuses a manifest because of `meridian image block`."""


class ResponseTooLarge(RemoteError):
    """A response exceeds the size that the caller accepts."""


class LoginRefused(RemoteError):
    """A token service has refused a request with `service_status`. `status` never suggests that content is missing."""

    def __init__(self, cause: RemoteError) -> None:
        status = cause.status if cause.is_transient or cause.status == 403 else 401
        super().__init__(str(cause), status, cause.retry_seconds)
        self.service_status = cause.status


class _Authorization(NamedTuple):
    header: str
    expires_at: float


class _TokenResponse(msgspec.Struct):
    token: str | None = None
    access_token: str | None = None
    expires_in: float | None = None


def parse_url(text: str, *, encoded: bool = False) -> URL:
    """Parse a URL for aiohttp. Only the extra `server` has the package, and the CLI loads this module without it."""
    from yarl import URL

    return URL(text, encoded=encoded)


def guarded_client(config: Config, spec: RemoteRegistry) -> aiohttp.ClientSession:
    """Return the HTTP client for a registry that a resource names, or raise RemoteError. The caller must close it."""
    try:
        return Outbound(config).streaming_client(spec.ca_certificate, (*spec.host_names, *spec.token_hosts))
    except OutboundError as error:
        raise _unavailable(error) from None


class RegistrySession:
    """The connections and tokens for one registry. `http` must not decompress bodies, and the caller closes it.

    `own_tls` replaces the CAs of `http` for the registry itself, but not for the hosts to which it redirects.

    With `rate_limit_seconds`, a 429 pauses all requests, and one without a body is then repeated. A request waits that
    long for the end of the pause, or BLOB_TIMEOUT_FACTOR times as long for a blob. Otherwise it fails with status 429.
    """

    def __init__(
        self,
        http: aiohttp.ClientSession,
        spec: RemoteRegistry,
        headers: Mapping[str, str] = {},
        own_tls: ssl.SSLContext | None = None,
        *,
        rate_limit_seconds: float = 0.0,
    ) -> None:
        self._rate_limit_seconds = rate_limit_seconds
        self._pause = Pause()
        self._pause_reason = "returned 429 Too Many Requests"  # With the registry's own message, once there is one.
        self._own_tls = own_tls
        self.spec = spec
        self.url = parse_url(spec.api_url)
        self._http = http
        self._headers = {"User-Agent": f"meridian/{RELEASE}", "Accept-Encoding": "identity", **headers}
        self._challenge: dict[str, str] | None = None  # The parameters of the last challenge, and its "scheme".
        self._authorizations = LRUCache[str, _Authorization](MAX_TOKENS)  # By scope.
        self._demanded_scopes = LRUCache[str, str](MAX_TOKENS)  # The scope that the registry has demanded instead.
        self._credentials: _Authorization | None = None  # For the token service, in base64 and without a scheme.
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

        A path is relative to the registry's URL. `scope` lists the token scopes, separated by spaces. A request whose
        body is a stream is neither redirected nor repeated after a challenge, so another request with the same scope
        must precede it. The caller must limit the time of a request that sends or commits a blob.

        Raises:
            RemoteError: the login or the exchange failed. Errors in reading the response are translated too.
        """
        with self._translated_errors(target):
            url = parse_url(self.spec.api_url + target if target.startswith("/") else target, encoded=True)
            for _ in range(MAX_REDIRECTS + 1):
                if isinstance(body, AsyncIterable):
                    authorization = await self._authorize(scope, None) if self._is_own(url) else ""
                    response = await self._send(method, url, _with_authorization(headers, authorization), body)
                elif self._is_own(url):
                    response = await self._send_with_login(method, url, scope, headers, body)
                else:
                    response = await self._send_anonymously(method, url, headers, body)

                async with response:
                    redirects = _REDIRECTS if method in ("GET", "HEAD") else _REDIRECTS_WITH_BODY
                    is_web_page = response.status == 303 and _GITHUB_PAGES in response.headers.get("Location", "")
                    if response.status not in redirects or is_web_page or isinstance(body, AsyncIterable):
                        yield response
                        return
                    url = self.location_of(response)
            raise RemoteError(f"redirects more than {MAX_REDIRECTS} times")

    def location_of(self, response: aiohttp.ClientResponse) -> URL:
        """Return the absolute URL in a response's Location header, or raise RemoteError if it has none."""
        location = response.headers.get("Location")
        if not location:
            raise RemoteError(f"returned {response.status} without a Location header")
        with self._translated_errors():
            return self._with_tls(response.url.join(parse_url(location, encoded=True)))

    async def read(self, response: aiohttp.ClientResponse, max_bytes: int) -> bytes:
        """Return a whole body, or raise RemoteError if it is too large. A slow one raises TimeoutError."""
        too_large = f"sent a response of more than {max_bytes} bytes"
        if (response.content_length or 0) > max_bytes:
            raise ResponseTooLarge(too_large)

        expected_mib = (response.content_length or max_bytes) / 2**20
        content = bytearray()
        async with asyncio.timeout(self.spec.timeout_seconds * (1 + expected_mib)):
            async for chunk in response.content.iter_any():
                content += chunk
                if len(content) > max_bytes:
                    raise ResponseTooLarge(too_large)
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
        if not self._rate_limit_seconds:
            return await self._send_once(method, url, headers, body)

        deadline = clock.monotonic() + self._rate_limit_seconds * _patience_factor(url.raw_path)
        while await self._pause.wait(deadline):
            response = await self._send_once(method, url, headers, body)
            if response.status != 429:
                self._pause.record_acceptance()
                return response

            self._pause.record_refusal(retry_after_seconds(response.headers))
            if body is not None:
                return response
            try:
                await self.require(response)
            except RemoteError as error:
                self._pause_reason = str(error)
            finally:
                response.release()

        seconds = math.ceil(self._pause.remaining_seconds)
        raise RemoteError(f"{self._pause_reason}, and gets no requests for another {seconds} s", 429, seconds)

    async def _send_once(self, method: str, url: URL, headers: Mapping[str, str], body: Any) -> aiohttp.ClientResponse:
        from aiohttp import ClientTimeout

        if url.scheme not in ("https", self.url.scheme):
            raise RemoteError("refers to a URL without TLS")

        seconds = self._timeout_seconds(url.raw_path)
        headers = {**self._headers, **headers}
        is_upload = method == "PATCH" or (method in ("PUT", "POST") and "digest" in url.query)
        timeout = ClientTimeout(
            sock_connect=min(seconds, MAX_CONNECT_SECONDS), sock_read=None if is_upload else seconds
        )
        async with asyncio.timeout(None if body or is_upload else 1.1 * seconds):  # Slow headers get no extra time.
            return await self._http.request(
                method, url, headers=headers, data=body, allow_redirects=False, timeout=timeout, ssl=self._tls_for(url)
            )

    def _timeout_seconds(self, target: str) -> float:
        return self.spec.timeout_seconds * _patience_factor(target)

    def _tls_for(self, url: URL) -> ssl.SSLContext | bool:
        return self._own_tls if self._own_tls and self._is_own(url) else True

    def _is_own(self, url: URL) -> bool:
        return (url.scheme, url.host, url.port) == (self.url.scheme, self.url.host, self.url.port)

    def _with_tls(self, url: URL) -> URL:
        """Correct a URL of the registry itself. Behind a proxy that terminates TLS, it may not know its own scheme."""
        has_lost_tls = (self.url.scheme, url.scheme) == ("https", "http")
        if has_lost_tls and url.host == self.url.host and url.port in (80, self.url.port):
            return self.url.origin().join(url.relative())
        return url

    async def _send_with_login(
        self, method: str, url: URL, scope: str, headers: Mapping[str, str], body: bytes | None
    ) -> aiohttp.ClientResponse:
        """Send a request to the registry. Repeat it once to log in, and once more if the registry rejects the token."""
        authorization = await self._authorize(scope, None)
        response = await self._send(method, url, _with_authorization(headers, authorization), body)
        if not authorization and await self._needs_login(response):
            response.release()
            authorization = await self._authorize(scope, "")
            response = await self._send(method, url, _with_authorization(headers, authorization), body)

        if authorization and response.status == 401 and self._read_challenge(response):
            response.release()
            if demanded := _challenges(response).get("bearer", {}).get("scope"):
                self._demanded_scopes[scope] = demanded
            authorization = await self._authorize(scope, authorization)
            response = await self._send(method, url, _with_authorization(headers, authorization), body)
        return response

    async def _send_anonymously(
        self, method: str, url: URL, headers: Mapping[str, str], body: bytes | None
    ) -> aiohttp.ClientResponse:
        """Send a request to another origin. If that is a registry too, it may demand a token of its own."""
        response = await self._send(method, url, headers, body)
        challenge = _challenges(response).get("bearer", {})
        if response.status != 401 or "realm" not in challenge:
            return response

        response.release()
        realm = url.join(parse_url(challenge["realm"]))
        token = await self._get_token(realm, challenge.get("service", ""), challenge.get("scope", ""), basic="")
        return await self._send(method, url, _with_authorization(headers, token.header), body)

    async def _needs_login(self, response: aiohttp.ClientResponse) -> bool:
        """Return whether a request that had no credentials should be repeated with them.

        Some registries hide private content behind 403 or 404, and send a challenge only for `/v2/`, with which other
        clients begin. If there is no challenge at all, the password is sent as Basic credentials, as crane does.
        """
        if response.status == 401 and self._read_challenge(response):
            return True
        has_password = bool(self.spec.username or self.spec.ecr_region)
        may_be_hidden = response.status in (401, 403) or (response.status == 404 and has_password)
        if not may_be_hidden:
            return False

        if self._challenge is None:
            try:
                await self._ask_for_challenge(has_password=has_password)
            except BaseException:
                response.release()
                raise
        return self._challenge is not None

    async def _ask_for_challenge(self, *, has_password: bool) -> None:
        async with await self._send("GET", parse_url(f"{self.spec.api_url}/v2/"), {}, None) as base:
            error = _status_error("returned", base)
            if error.is_transient:
                raise error
            has_challenge = self._read_challenge(base)
        if has_password and not has_challenge:
            self._challenge = {"scheme": "basic"}

    def _read_challenge(self, response: aiohttp.ClientResponse) -> bool:
        """Remember the response's challenge, and return whether logging in could help."""
        challenges = _challenges(response)
        is_registry_api = "/v2/" in response.url.path  # The other pages of a product can have another kind of login.
        if "realm" in challenges.get("bearer", ()) and (is_registry_api or self._challenge is None):
            self._challenge = challenges["bearer"] | {"scheme": "bearer"}
        elif "basic" in challenges and is_registry_api and (self.spec.username or self.spec.ecr_region):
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
                known = await self._log_in(self._challenge, scope)
                self._authorizations[scope] = known
        return known.header

    async def _log_in(self, challenge: Mapping[str, str], scope: str) -> _Authorization:
        now = clock.monotonic()
        if challenge["scheme"] == "basic":
            return _Authorization(f"Basic {await _basic_credentials(self.spec)}", now + ECR_SECONDS)

        if self._credentials is None or now > self._credentials.expires_at:  # ECR Public needs them for each token.
            self._credentials = _Authorization(await _basic_credentials(self.spec), now + CREDENTIALS_SECONDS)
        basic = self._credentials.header
        realm = self._with_tls(self.url.join(parse_url(challenge["realm"])))
        if basic and not self.spec.trusts_token_service(str(realm)):
            raise RemoteError(
                f"asks for the credentials to be sent to {realm.origin()}. If that is its token service, add the host "
                "to token_hosts",
                401,
            )

        service = challenge.get("service", "")
        demanded = self._demanded_scopes.get(scope, "")
        try:
            return await self._get_token(realm, service, f"{demanded} {scope}", basic)
        except LoginRefused as error:
            # Quay knows neither the scope of the catalog nor the action delete. Its challenge names what it accepts.
            is_unknown_scope = error.service_status == 400 or (scope == CATALOG_SCOPE and not error.is_transient)
            if scope == demanded or not is_unknown_scope:
                raise
        return await self._get_token(realm, service, demanded, basic)

    async def _get_token(self, realm: URL, service: str, scope: str, basic: str) -> _Authorization:
        now = clock.monotonic()
        query = [("service", service)] if service else []
        query += [("scope", name) for name in dict.fromkeys(scope.split())]
        body = None
        if basic and self.spec.username == IDENTITY_TOKEN:
            body = await self._redeem_refresh_token(realm, service, scope)
        if body is None:
            body = await self._read_token_response(realm.update_query(query), basic)

        try:
            issued = msgspec.json.decode(body, type=_TokenResponse, strict=False)
        except DECODE_ERRORS:
            raise RemoteError("sent an invalid token response") from None
        token = issued.token or issued.access_token
        if not token:
            raise RemoteError("sent a token response without a token")
        lifetime_seconds = issued.expires_in or 60
        return _Authorization(f"Bearer {token}", now + 0.8 * lifetime_seconds)

    async def _redeem_refresh_token(self, realm: URL, service: str, scope: str) -> bytes | None:
        """Use the identity token that `docker login` has saved. Return None if the token service lacks OAuth 2."""
        form = {
            "grant_type": "refresh_token",
            "refresh_token": self.spec.password,
            "client_id": "meridian",
            "service": service,
            "scope": scope.strip(),
        }
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        async with await self._send("POST", realm, headers, urlencode(form).encode()) as response:
            if response.status in (404, 405):
                return None
            if response.status != 200:
                raise LoginRefused(_status_error("refused the login with", response))
            return await self.read(response, MAX_SMALL_BODY_BYTES)

    async def _read_token_response(self, url: URL, basic: str) -> bytes:
        """Follow the redirects of a token service. Only a trusted one receives the credentials."""
        for _ in range(MAX_REDIRECTS + 1):
            is_trusted = basic and self.spec.trusts_token_service(str(url))
            headers = {"Authorization": f"Basic {basic}"} if is_trusted else {}
            async with await self._send("GET", url, headers, None) as response:
                if response.status == 200:
                    return await self.read(response, MAX_SMALL_BODY_BYTES)
                if response.status not in _REDIRECTS:
                    raise LoginRefused(_status_error("refused the login with", response))
                url = self.location_of(response)
        raise RemoteError(f"has a token service that redirects more than {MAX_REDIRECTS} times")

    @contextmanager
    def _translated_errors(self, target: str = "") -> Iterator[None]:
        try:
            with translated_errors():
                try:
                    yield
                except TimeoutError:
                    reason = f"did not respond within {self._timeout_seconds(target):g} s"
                    raise RemoteError(reason, is_transient=True) from None
        except OutboundError as error:
            raise _unavailable(error) from None


def _patience_factor(target: str) -> int:
    return BLOB_TIMEOUT_FACTOR if "/blobs/sha" in target else 1


def _unavailable(error: OutboundError) -> RemoteError:
    return RemoteError(f"is unavailable: {error}", is_transient=True)


def _with_authorization(headers: Mapping[str, str], authorization: str) -> Mapping[str, str]:
    return {**headers, "Authorization": authorization} if authorization else headers


def _challenges(response: aiohttp.ClientResponse) -> dict[str, dict[str, str]]:
    """Return the parameters of each challenge by its scheme. One header can have several (RFC 9110, section 11.6.1)."""
    challenges: dict[str, dict[str, str]] = {}
    for header in response.headers.getall("WWW-Authenticate", ()):
        parameters: dict[str, str] = {}
        for name, assignment, quoted, bare in _SCHEME_OR_PARAMETER.findall(header):
            if assignment:
                parameters[name.lower()] = re.sub(r"\\(.)", r"\1", quoted) or bare
            else:
                parameters = challenges.setdefault(name.lower(), {})
    return challenges


def _status_error(verb: str, response: aiohttp.ClientResponse, message: str = "") -> RemoteError:
    reason = f"{verb} {response.status}"
    with suppress(ValueError):  # The status may not be a standard one.
        reason += f" {HTTPStatus(response.status).phrase}"
    if message:
        printable = "".join(character if character.isprintable() else " " for character in message[:300])
        reason += f" ({printable})"
    return RemoteError(reason, response.status, retry_after_seconds(response.headers))


async def _basic_credentials(spec: RemoteRegistry) -> str:
    """Return the credentials for Basic authentication in base64, or "" if there are none."""
    if spec.ecr_region:
        return await _ecr_token(spec)
    if spec.username:
        return base64.b64encode(f"{spec.username}:{spec.password}".encode()).decode()
    return ""


async def _ecr_token(spec: RemoteRegistry) -> str:
    """Return the Basic credentials that Amazon ECR or ECR Public issues (GetAuthorizationToken), in base64."""
    import aioboto3
    from botocore.exceptions import BotoCoreError, ClientError, HTTPClientError
    from botocore.exceptions import ConnectionError as AwsConnectionError

    from node.storage.bucket.aws_session import AwsSession

    service, region = ("ecr-public", ECR_PUBLIC_REGION) if spec.is_ecr_public else ("ecr", spec.ecr_region)
    session = aioboto3.Session(
        spec.username or None, spec.password or None, region_name=region, botocore_session=AwsSession()
    )
    try:
        async with session.client(service) as ecr:
            response = await ecr.get_authorization_token()
    except ClientError as error:
        reason = error.response["Error"].get("Code")
        is_transient = reason == "ThrottlingException" or error.response["ResponseMetadata"]["HTTPStatusCode"] >= 500
    except BotoCoreError as error:
        reason = type(error).__name__
        is_transient = isinstance(error, AwsConnectionError | HTTPClientError)
    else:
        issued = response["authorizationData"] if spec.is_ecr_public else response["authorizationData"][0]
        return str(issued["authorizationToken"])
    raise RemoteError(f"needs a login to Amazon ECR, which failed with {reason}", 503 if is_transient else 401)
