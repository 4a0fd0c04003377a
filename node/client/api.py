"""The client of the management API."""

from __future__ import annotations

import base64
import contextlib
import functools
import os
import ssl
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import quote

import click
import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.system import clock
from consensus.system.text import ascii_pem, read, read_pem
from consensus.system.tls import verifying_context
from node import network
from node.access import Action, LoginTooOld
from node.client.logins import SavedLogin, edit_logins, require_encryption, server_url
from node.client.output import warn
from node.client.revocations import remember_unconfirmed
from node.config.schema import Config
from node.schemas.api import MAX_PAGE_SIZE, ErrorDetail, ErrorResponse, Page
from node.schemas.revocations import UNCONFIRMED_HEADER

if TYPE_CHECKING:
    import httpx

    from node.management.operation import Operation
    from node.schemas.api import ApiRequest
    from node.schemas.base import Schema

NOT_READY = 3
REQUEST_TIMEOUT_SECONDS = 10.0
SLOW_TIMEOUT_SECONDS = 60.0  # For operations that scan the state, or wait until a change is in effect everywhere.
_LINEARIZABLE = {"meridian-consistency": "linearizable"}


class RequestFailed(click.ClickException):
    """No complete response was received."""

    def __init__(self, message: str, *, timed_out: bool) -> None:
        super().__init__(message)
        self.timed_out = timed_out


class ApiError(click.ClickException):
    """An error response from the management API."""

    def __init__(self, *problems: ErrorDetail) -> None:
        super().__init__("; ".join(f"{problem.field}: {problem.message}".removeprefix(": ") for problem in problems))
        self.problems = problems


class ApiUnavailable(ApiError):
    """A 429 or 503 response. Unlike other errors, the request may succeed if it is retried."""

    exit_code = NOT_READY


class NotLoggedIn(ApiError):
    """A 401 response: the credentials are missing, wrong or no longer valid."""


class Password(NamedTuple):
    """A user name with its password, key or token, or a bearer token without a name.

    `source` names the file or the variable of a container tool that has them, if any.
    """

    username: str
    secret: str
    source: str = ""


class _Tokens(msgspec.Struct):
    access_token: str
    expires_in: int
    refresh_token: str = ""


class ApiClient:
    """A client that sends the requests that `Operation` declarations describe.

    `server` is an http, https or unix URL, or host:port. `ca` is a CA file to trust instead of the system's CAs.
    `config` is the node's configuration, if the server was derived from it. Set `linearizable` to get an error instead
    of a stale response. `tls` replaces all other settings for verifying the server. Clear `keep_alive` to resolve the
    server's name again for each request.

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
        password: Password | None = None,
        login: SavedLogin | None = None,
        socket: ApiClient | None = None,
        tls: ssl.SSLContext | None = None,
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
        self.keep_alive = True
        self._is_stale = False
        self._proxy_address = ""

        scheme, _, location = self.server.partition("://")
        if scheme not in ("http", "https", "unix") or not location:
            raise click.UsageError(f"invalid server {server!r}: expected an http, https or unix URL, or HOST:PORT")
        self.socket_path = location if scheme == "unix" else None

        try:
            # Loading the system's CAs takes tens of milliseconds, so it is done only when they are needed.
            self.tls = tls or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            if scheme == "https" and not tls:
                own_cas = self._own_cas()  # The credentials are then sent only to a server that these vouch for.
                self.tls = verifying_context(cadata=own_cas) if own_cas else network.new_client_context()
            base_url = httpx.URL("http://localhost" if scheme == "unix" else self.server)
            transport = httpx.HTTPTransport(verify=self.tls, uds=self.socket_path, proxy=self._choose_proxy())
            self._http = httpx.Client(base_url=base_url, transport=transport, trust_env=False)
        except (httpx.InvalidURL, ssl.SSLError, ValueError) as error:
            raise click.ClickException(f"{self.server}: {error}") from error

    def context_with_system_cas(self) -> ssl.SSLContext:
        """Return a TLS context that trusts the server's CA, if one was given, and the CAs of other hosts."""
        context = network.new_client_context()
        if own_cas := self._own_cas():
            context.load_verify_locations(cadata=own_cas)
        return context

    def _own_cas(self) -> str:
        """Return the PEM certificates of the option --ca and of the saved login, or "" if there are none."""
        given = read_pem(self.ca) if self.ca else ""
        saved = ascii_pem(self.login.ca) if self.login else ""
        return f"{given}\n{saved}".strip()

    def _choose_proxy(self) -> httpx.Proxy | None:
        import httpx

        proxy = network.proxy_for(self.server)
        if proxy is None:
            return None
        self._proxy_address, credentials = network.split_proxy(proxy)
        tls = network.client_context() if proxy.startswith("https:") else None
        return httpx.Proxy(self._proxy_address, headers=credentials, ssl_context=tls)

    def close(self) -> None:
        """Close the connections."""
        self._http.close()
        if self.socket:
            self.socket.close()

    def credentials(self) -> dict[str, str]:
        """Return the Authorization header, if there is one. An access token that is about to expire is renewed."""
        if self.password:
            if not self.login:  # A saved login to an http URL was made with --allow-plaintext.
                require_encryption(self.server)
            if not self.password.username:
                return {"authorization": f"Bearer {self.password.secret}"}
            encoded = base64.b64encode(os.fsencode(f"{self.password.username}:{self.password.secret}")).decode()
            return {"authorization": f"Basic {encoded}"}
        if not self.login:
            return {}

        if clock.wall_ms() >= self.login.refresh_ms:
            self._renew(self.login)
        return {"authorization": f"Bearer {self.login.access_token}"}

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
            if saved and (saved.server, saved.username) != (login.server, login.username):
                saved = None  # Another login has taken the name.

            if login.token_file:
                token = read(login.token_file).strip()
                self.request_tokens("password", username=login.username, password=token)
            else:
                newest = saved or login
                self.request_tokens("refresh_token", refresh_token=newest.refresh_token)

            if saved:
                logins.logins[logins.logins.index(saved)] = login

    def call[Q: ApiRequest, R: Schema](self, operation: Operation[Q, R], request: Q) -> R:
        """Send a request and return the decoded response."""
        with self._send(operation, request, "application/json") as response:
            return self.decode(response.read(), operation.response_type)

    def pages[Q: ApiRequest, R: Schema](self, operation: Operation[Q, R], request: Q) -> Iterator[R]:
        """Yield every page of a list. The request must have `after` and `limit`, and the response must have `next`."""
        request = msgspec.structs.replace(request, limit=_max_page_size(operation.request_type))
        while True:
            page: Any = self.call(operation, request)
            yield page
            if page.next is None:
                return
            request = msgspec.structs.replace(request, after=page.next)

    def items[Q: ApiRequest, T](self, operation: Operation[Q, Page[T]], request: Q) -> Iterator[T]:
        """Yield the items of every page of a list."""
        for page in self.pages(operation, request):
            yield from page.items

    def stream[Q: ApiRequest](self, operation: Operation[Q, Any], request: Q) -> Iterator[dict[bytes, bytes]]:
        """Yield the fields of each complete server-sent event, until the server ends the stream."""
        with self._send(operation, request, "text/event-stream") as response:
            pending = b""
            for chunk in response.iter_bytes():
                *messages, pending = (pending + chunk).split(b"\n\n")
                for message in messages:
                    fields = (line.partition(b": ") for line in message.split(b"\n"))
                    yield {name: value for name, _, value in fields}

    def first_repository(self, prefix: str) -> str:
        """Return the first name in the user's list of repositories that starts with a non-empty prefix, or "".

        A request for the repository itself would put a denial into the audit trail if the name is in no project.
        """
        sender = self.socket or self
        preceding_name = prefix[:-1] + chr(ord(prefix[-1]) - 1) + "~"
        with self._translate_errors("GET"):
            query = {"after": preceding_name, "limit": "1"}
            response = sender._http.get(
                "/api/v1/repositories", params=query, headers=sender.credentials(), timeout=self.timeout
            )
        if response.status_code in (401, 403):
            return ""

        self._check(response)
        page = self.decode(response.content, Page[dict[str, Any]])
        name = str(page.items[0].get("name")) if page.items else ""
        return name if name.startswith(prefix) else ""

    def decode[T](self, content: bytes, response_type: type[T]) -> T:
        """Decode JSON that the server sent. Raises ClickException if it does not have the expected type."""
        try:
            return msgspec.json.decode(content, type=response_type)
        except DECODE_ERRORS as error:
            raise click.ClickException(
                f"{self.server}: unexpected response; check that this is a Meridian node of the same version: {error}"
            ) from error

    def request(self, method: str, path: str, query: Sequence[tuple[str, str]], body: object) -> bytes:
        """Send any request to a `path` below /api/v1/, and return the response. A `body` is sent as JSON."""
        sender = self.socket if self.socket and not self._is_admin_accepted else self
        with self._exchange(sender, method, f"/api/v1/{path}", params=query, json=body) as response:
            return response.read()

    @contextlib.contextmanager
    def _send[Q: ApiRequest](self, operation: Operation[Q, Any], request: Q, accept: str) -> Iterator[httpx.Response]:
        fields = msgspec.to_builtins(request)
        with self._translate_errors(operation.method):
            path_values = {name: quote(fields.pop(name), "/:") for name in operation.path_parameters}

        with self._exchange(
            self._sender_of(operation),
            operation.method,
            operation.path.format_map(path_values),
            accept=accept,
            is_public=operation.permission is Action.PUBLIC,
            params=None if operation.has_body else fields,
            json=fields if operation.has_body else None,
        ) as response:
            yield response

    @contextlib.contextmanager
    def _exchange(
        self,
        sender: ApiClient,
        method: str,
        path: str,
        *,
        accept: str = "application/json",
        is_public: bool = False,
        **content: Any,
    ) -> Iterator[httpx.Response]:
        headers = {"accept": accept}
        if self.linearizable:
            headers |= _LINEARIZABLE
        if not self.keep_alive:
            headers["connection"] = "close"

        with self._translate_errors(method):
            for is_retry in (False, True):
                if not is_public:
                    headers |= sender.credentials()
                with sender._http.stream(method, path, headers=headers, timeout=self.timeout, **content) as response:
                    if response.status_code == 401 and self.login and not self.password and not is_retry:
                        self.login.refresh_ms = 0  # The token has expired early, or its key has been revoked.
                        continue
                    self._check(response)
                    yield response
                    return

    def _sender_of[Q: ApiRequest](self, operation: Operation[Q, Any]) -> ApiClient:
        """Return the local cluster's socket, unless the request should be made as `admin` and that is possible."""
        if self.socket is None:
            return self
        needs_user = operation.method != "GET" or operation.permission is Action.CONNECT
        return self if needs_user and self._is_admin_accepted else self.socket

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
            hint = ""
            if "CERTIFICATE_VERIFY_FAILED" in str(error):
                hint = "; give the server's CA with --ca"
            elif isinstance(error, httpx.ConnectError) and self.config and not self.login:
                hint = "; start the node on this machine, or choose a server with `meridian login` or --server"
            elif was_sent and method != "GET":
                hint = "; a change may or may not have taken effect"
            if was_sent and self.server.startswith("http:") and not isinstance(error, httpx.ReadTimeout):
                hint += "; if the server uses TLS, start its address with https://"
            route = f" through the proxy {self._proxy_address}" if self._proxy_address else ""
            message = f"{self.server}: request{route} failed: {error}{hint}"
            raise RequestFailed(message, timed_out=isinstance(error, httpx.TimeoutException)) from error

    def _check(self, response: httpx.Response, *, is_login: bool = False) -> None:
        """Raise ApiError for an error response, and warn when the responses become stale."""
        age = response.headers.get("meridian-stale")
        if age is not None and not self._is_stale:
            warn(f"the node cannot confirm that it is up to date, so changes of the last {age} s may be missing")

        self._is_stale = age is not None
        if response.is_success:
            remember_unconfirmed(response.headers.get(UNCONFIRMED_HEADER, ""))
            return

        problems = self._problems_in(response)
        message = problems[0].message.partition(". Log in")[0].rstrip(".")
        advice = self._advice_for(response, message, is_login=is_login)
        if advice and problems[0].code != LoginTooOld.code:
            problems = (ErrorDetail(code=problems[0].code, message=f"{message}. {advice}."),)
        raise _ERROR_TYPES.get(response.status_code, ApiError)(*problems)

    def _problems_in(self, response: httpx.Response) -> tuple[ErrorDetail, ...]:
        """Return the errors in the body, or else one that describes the status."""
        with contextlib.suppress(*DECODE_ERRORS):
            problems = msgspec.json.decode(response.read(), type=ErrorResponse).errors
            if problems:
                return problems

        code = "UNKNOWN"
        with contextlib.suppress(*DECODE_ERRORS):  # The format of OAuth 2.0.
            code = msgspec.json.decode(response.read(), type=dict[str, str]).get("error", code)

        message = f"{self.server}: {response.url.path} returned {response.status_code} {response.reason_phrase}"
        if response.status_code == 404:
            message += "; check that this is a node's registry address"
        return (ErrorDetail(code=code, message=message),)

    def _advice_for(self, response: httpx.Response, message: str, *, is_login: bool) -> str:
        """Return the next step after refused credentials or a missing permission, or "" for other errors."""
        if response.status_code == 401 and not is_login:
            if self.password and self.password.source:
                return f"The credentials are from {self.password.source}. Run `meridian login {self.server}`"
            if self.password:
                return "Check the password, or $MERIDIAN_PASSWORD"
            return f"Run `meridian login {self.login.name if self.login else self.server}`"

        lacks_permission = response.status_code == 403 and " is blocked by AdmissionPolicy " not in message
        is_permission_check = response.url.path == "/api/v1/auth/permission"
        if lacks_permission and not is_permission_check and (self.login or self.password):
            return "See `meridian whoami` and `meridian auth can-i`"
        return ""


_ERROR_TYPES = {401: NotLoggedIn, 429: ApiUnavailable, 503: ApiUnavailable}


def _max_page_size(request_type: type[msgspec.Struct]) -> int:
    (limit,) = (field for field in msgspec.structs.fields(request_type) if field.name == "limit")
    maximum: int = msgspec.json.schema(limit.type).get("maximum", MAX_PAGE_SIZE)
    return min(maximum, MAX_PAGE_SIZE)
