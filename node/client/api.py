"""The client of the management API."""

from __future__ import annotations

import base64
import contextlib
import functools
import os
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import quote

import click
import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.system import clock
from consensus.system.tls import verifying_context
from node.access import Action
from node.client.logins import SavedLogin, edit_logins, is_local_url, server_url
from node.client.output import warn
from node.config.loader import environment
from node.config.schema import Config
from node.schemas.api import MAX_PAGE_SIZE, ErrorDetail, ErrorResponse, Page

if TYPE_CHECKING:
    import httpx

    from node.management.operation import Operation, Q, R

NOT_READY = 3
REQUEST_TIMEOUT_SECONDS = 10.0
SLOW_TIMEOUT_SECONDS = 60.0  # For operations that scan the state, or wait until a change is in effect everywhere.
_LINEARIZABLE = {"meridian-consistency": "linearizable"}

T = TypeVar("T")


class RequestFailed(click.ClickException):
    """No complete response was received."""

    def __init__(self, message: str, *, timed_out: bool) -> None:
        super().__init__(message)
        self.timed_out = timed_out


class ApiError(click.ClickException):
    """An error response from the management API."""

    def __init__(self, *problems: ErrorDetail) -> None:
        super().__init__("; ".join(f"{each.field}: {each.message}".removeprefix(": ") for each in problems))
        self.problems = problems


class ApiUnavailable(ApiError):
    """A 429 or 503 response. Unlike other errors, the request may succeed if it is retried."""

    exit_code = NOT_READY


class NotLoggedIn(ApiError):
    """A 401 response: the credentials are missing, wrong or no longer valid."""


class _Tokens(msgspec.Struct):
    access_token: str
    expires_in: int
    refresh_token: str = ""


class ApiClient:
    """A client that sends the requests that `Operation` declarations describe.

    `server` is an http, https or unix URL, or host:port. `ca` is a CA file to trust instead of the system's CAs.
    `config` is the node's configuration, if the server was derived from it. Set `linearizable` to get an error instead
    of a stale response.

    The client sends `password`, a user name and a secret, or else the tokens of `login`, which it renews. A client of
    the local cluster also has the region's `socket`, for the requests that need no user or that `admin` cannot make.

    Every request can raise ApiError and RequestFailed.
    """

    def __init__(
        self,
        server: str,
        ca: str | None = None,
        config: Config | None = None,
        *,
        password: tuple[str, str] | None = None,
        login: SavedLogin | None = None,
        socket: ApiClient | None = None,
    ) -> None:
        import httpx

        self.server = server_url(server)
        self.ca = ca
        self.config = config
        self.password = password
        self.login = login
        self.socket = socket
        self.timeout = REQUEST_TIMEOUT_SECONDS
        self.linearizable = False
        self._is_stale = False
        scheme, _, location = self.server.partition("://")
        if scheme not in ("http", "https", "unix") or not location:
            raise click.UsageError(f"invalid server {server!r}: expected an http, https or unix URL, or HOST:PORT")
        try:
            # Loading the system's CAs takes tens of milliseconds, so it is done only when they are needed.
            self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            if scheme == "https":
                self.tls = verifying_context(cafile=ca, cadata=login.ca if login and login.ca else None)
            transport = httpx.HTTPTransport(verify=self.tls, uds=location if scheme == "unix" else None)
            base_url = "http://localhost" if scheme == "unix" else self.server
            self._http = httpx.Client(base_url=base_url, transport=transport, trust_env=False)
        except (httpx.InvalidURL, ssl.SSLError) as error:
            raise click.ClickException(f"{self.server}: {error}") from error

    def close(self) -> None:
        """Close the connections."""
        self._http.close()
        if self.socket:
            self.socket.close()

    def require_encryption(self) -> None:
        """Raise UsageError if a secret would cross the network in the clear, unless the user has allowed that."""
        is_allowed = environment().get("MERIDIAN_ALLOW_PLAINTEXT") in ("1", "true")
        if self.server.startswith("http:") and not is_local_url(self.server) and not is_allowed:
            raise click.UsageError(
                f"refusing to send credentials to {self.server} without TLS; use https, or set "
                "MERIDIAN_ALLOW_PLAINTEXT=1"
            )

    def credentials(self) -> dict[str, str]:
        """Return the Authorization header, if there is one. An access token that is about to expire is renewed."""
        if self.password:
            if not self.login:  # A saved login to an http URL was made with --allow-plaintext.
                self.require_encryption()
            return {"authorization": f"Basic {base64.b64encode(os.fsencode(':'.join(self.password))).decode()}"}
        if self.login and clock.wall_ms() >= self.login.refresh_ms:
            self._renew(self.login)
        return {"authorization": f"Bearer {self.login.access_token}"} if self.login else {}

    def request_tokens(self, grant_type: str, **fields: str) -> None:
        """Get tokens with an OAuth 2.0 grant, and put them in `login` without saving it."""
        assert self.login
        form = {"grant_type": grant_type, "scope": "registry:api:*", "access_type": "offline", **fields}
        with self._translate_errors("GET"):  # Getting a token changes nothing.
            response = self._http.post("/token", data=form, timeout=self.timeout)
        if response.status_code == 404:
            raise ApiError(ErrorDetail(code="UNKNOWN", message=f'{self.server} has no logins: its auth.mode is "none"'))
        self._check(response, is_login=grant_type != "refresh_token")
        tokens = self.decode(response.content, _Tokens)
        self.login.access_token = tokens.access_token
        self.login.refresh_token = tokens.refresh_token
        self.login.refresh_ms = clock.wall_ms() + 900 * tokens.expires_in  # After 90% of its lifetime.

    def _renew(self, login: SavedLogin) -> None:
        """Renew the tokens under the file's lock, because a provider may accept a refresh token only once."""
        with edit_logins() as logins:
            saved = logins.named(login.name)
            is_saved = saved is not None and (saved.server, saved.username) == (login.server, login.username)
            if login.token_file:
                token = Path(login.token_file).read_text().strip()
                self.request_tokens("password", username=login.username, password=token)
            else:
                self.request_tokens(
                    "refresh_token", refresh_token=(saved if saved and is_saved else login).refresh_token
                )
            if is_saved:
                logins.logins = [login if each is saved else each for each in logins.logins]

    def call(self, operation: Operation[Q, R], request: Q) -> R:
        """Send a request and return the decoded response."""
        with self._send(operation, request, "application/json") as response:
            return self.decode(response.read(), operation.response_type)

    def pages(self, operation: Operation[Q, R], request: Q) -> Iterator[R]:
        """Yield every page of a list. The request must have `after` and `limit`, and the response must have `next`."""
        while True:
            page: Any = self.call(operation, msgspec.structs.replace(request, limit=MAX_PAGE_SIZE))
            yield page
            if page.next is None:
                return
            request = msgspec.structs.replace(request, after=page.next)

    def items(self, operation: Operation[Q, Page[T]], request: Q) -> Iterator[T]:
        """Yield the items of every page of a list."""
        return (item for page in self.pages(operation, request) for item in page.items)

    def stream(self, operation: Operation[Q, Any], request: Q) -> Iterator[dict[bytes, bytes]]:
        """Yield the fields of each complete server-sent event, until the server ends the stream."""
        with self._send(operation, request, "text/event-stream") as response:
            pending = b""
            for chunk in response.iter_bytes():
                *messages, pending = (pending + chunk).split(b"\n\n")
                for message in messages:
                    yield dict(line.partition(b": ")[::2] for line in message.split(b"\n"))

    def decode(self, content: bytes, response_type: type[T]) -> T:
        """Decode JSON that the server sent. Raises ClickException if it does not have the expected type."""
        try:
            return msgspec.json.decode(content, type=response_type)
        except DECODE_ERRORS as error:
            raise click.ClickException(
                f"{self.server}: unexpected response; check that this is a Meridian node of the same version: {error}"
            ) from error

    @contextlib.contextmanager
    def _send(self, operation: Operation[Q, Any], request: Q, accept: str) -> Iterator[httpx.Response]:
        fields = msgspec.to_builtins(request)
        needs_user = operation.method != "GET" or operation.permission is Action.CONNECT
        sender = self.socket if self.socket and not (needs_user and self._is_admin_accepted) else self
        headers = {"accept": accept} | (_LINEARIZABLE if self.linearizable else {})
        with self._translate_errors(operation.method):
            path = operation.path.format_map({key: quote(fields.pop(key), "/:") for key in operation.path_parameters})
            for is_retry in (False, True):
                with sender._http.stream(
                    operation.method,
                    path,
                    params=None if operation.has_body else fields,
                    json=fields if operation.has_body else None,
                    headers=headers | ({} if operation.permission is Action.PUBLIC else sender.credentials()),
                    timeout=self.timeout,
                ) as response:
                    if response.status_code == 401 and self.login and not self.password and not is_retry:
                        self.login.refresh_ms = 0  # The token has expired early, or its key has been revoked.
                        continue
                    self._check(response)
                    yield response
                    return

    @functools.cached_property
    def _is_admin_accepted(self) -> bool:
        """Whether the local cluster accepts the password of `admin`. Without a quorum, it cannot check a password."""
        with contextlib.suppress(RequestFailed), self._translate_errors("GET"):
            headers = self.credentials() | _LINEARIZABLE
            response = self._http.get("/api/v1/auth/identity", headers=headers, timeout=self.timeout)
            if response.status_code == 401:
                warn("the local cluster refuses the password in admin-password, so the command uses the node's socket")
            return response.is_success
        return False

    @contextlib.contextmanager
    def _translate_errors(self, method: str) -> Iterator[None]:
        import httpx

        try:
            yield
        except (httpx.HTTPError, httpx.InvalidURL, UnicodeError) as error:
            was_sent = isinstance(error, httpx.ReadError | httpx.ReadTimeout | httpx.RemoteProtocolError)
            hint = "; a change may or may not have taken effect" if was_sent and method != "GET" else ""
            hint = "; give the server's CA with --ca" if "CERTIFICATE_VERIFY_FAILED" in str(error) else hint
            if was_sent and self.server.startswith("http:") and not isinstance(error, httpx.ReadTimeout):
                hint += "; if the server uses TLS, start its address with https://"
            message = f"{self.server}: request failed: {error}{hint}"
            raise RequestFailed(message, timed_out=isinstance(error, httpx.TimeoutException)) from error

    def _check(self, response: httpx.Response, *, is_login: bool = False) -> None:
        """Raise ApiError for an error response, and warn when the responses become stale."""
        age = response.headers.get("meridian-stale")
        if age is not None and not self._is_stale:
            warn(f"the node cannot confirm that it is up to date, so changes of the last {age} s may be missing")
        self._is_stale = age is not None
        if response.is_success:
            return
        status = f"{self.server}: {response.url.path} returned {response.status_code} {response.reason_phrase}"
        status += "; check that this is a node's registry address" if response.status_code == 404 else ""
        problems: tuple[ErrorDetail, ...] = (ErrorDetail(code="UNKNOWN", message=status),)
        with contextlib.suppress(*DECODE_ERRORS):  # The format of OAuth 2.0.
            code = msgspec.json.decode(response.read(), type=dict[str, str]).get("error", "UNKNOWN")
            problems = (ErrorDetail(code=code, message=status),)
        with contextlib.suppress(*DECODE_ERRORS):
            problems = msgspec.json.decode(response.read(), type=ErrorResponse).errors or problems
        code = problems[0].code
        message = problems[0].message.partition(". Log in")[0].rstrip(".")
        if response.status_code == 401 and not is_login:
            advice = f"Run `meridian login {self.login.name if self.login else self.server}`"
            advice = "Check the password, or $MERIDIAN_PASSWORD" if self.password else advice
            problems = (ErrorDetail(code=code, message=f"{message}. {advice}."),)
        elif (
            response.status_code == 403
            and (self.login or self.password)
            and response.url.path != "/api/v1/auth/permission"
            and " is blocked by AdmissionPolicy " not in message
        ):
            problems = (
                ErrorDetail(code=code, message=f"{message}. See `meridian auth whoami` and `meridian auth can-i`."),
            )
        raise _ERROR_TYPES.get(response.status_code, ApiError)(*problems)


_ERROR_TYPES = {401: NotLoggedIn, 429: ApiUnavailable, 503: ApiUnavailable}
