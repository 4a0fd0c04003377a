"""The client of the management API, and the options with which a command selects its node."""

from __future__ import annotations

import base64
import contextlib
import functools
import os
import ssl
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar
from urllib.parse import quote

import click
import msgspec

from consensus.errors import DECODE_ERRORS, InvalidName
from consensus.model.names import Digest, Reference, RepositoryName, parse_reference
from consensus.system import clock
from consensus.system.tls import verifying_context
from node.access import ANONYMOUS, Action
from node.cli.auth.store import SavedLogin, edit_logins, is_local_url, read_logins, server_url
from node.cli.main import config_option, find_config
from node.cli.output import warn
from node.config.addresses import split_address
from node.config.loader import ConfigError, environment, load
from node.config.schema import Config
from node.schemas.api import MAX_PAGE_SIZE, ErrorDetail, ErrorResponse, Page

if TYPE_CHECKING:
    import httpx

    from node.local.cluster import RegionDirectory
    from node.management.operation import Operation, Q, R

NOT_READY = 3
REQUEST_TIMEOUT_SECONDS = 10.0
SLOW_TIMEOUT_SECONDS = 60.0  # For operations that scan the state, or wait until a change is in effect everywhere.
_LINEARIZABLE = {"meridian-consistency": "linearizable"}

P = ParamSpec("P")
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
            problems = (ErrorDetail(code=code, message=f"{message}. See `meridian whoami` and `meridian auth can-i`."),)
        raise _ERROR_TYPES.get(response.status_code, ApiError)(*problems)


_ERROR_TYPES = {401: NotLoggedIn, 429: ApiUnavailable, 503: ApiUnavailable}


def _remember(ctx: click.Context, parameter: click.Parameter, value: object) -> None:
    ctx.meta[f"{__name__}.{parameter.name}"] = value


_REMEMBERED: dict[str, Any] = {"expose_value": False, "callback": _remember}
registry_option = click.option("--registry", metavar="URL", help="An alias of --server.", **_REMEMBERED)
ca_option = functools.partial(
    click.option,
    "--ca",
    envvar="MERIDIAN_CA",
    type=click.Path(exists=True, dir_okay=False),
    help="PEM file of the CA that signed the server's TLS certificate. Defaults to $MERIDIAN_CA.",
)


def pass_client(command: Callable[Concatenate[ApiClient, P], None]) -> Callable[P, None]:
    """Add `--server`, `--ca` and `--config` to a command, which receives an ApiClient as its first argument."""

    @click.option(
        "--server",
        metavar="URL",
        help="The node to connect to: an http, https or unix:///PATH URL, HOST:PORT, or the name of a saved login. "
        "For the default and for credentials, see `meridian auth --help`.",
        **_REMEMBERED,
    )
    @ca_option(**_REMEMBERED)
    @functools.wraps(command)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        with contextlib.closing(connect(click.get_current_context())) as client:
            command(client, *args, **kwargs)

    return config_option(run, **_REMEMBERED)


def connect(ctx: click.Context) -> ApiClient:
    """Create a client for the node that the options of `pass_client` select."""
    server, alias, ca, path = (ctx.meta.get(f"{__name__}.{name}") for name in ("server", "registry", "ca", "path"))
    return open_client(alias if server is None else server, ca, path)


def open_client(server: str | None = None, ca: str | None = None, path: Path | None = None) -> ApiClient:
    """Create a client with the server and the credentials that `meridian auth --help` lists, in that order."""
    password = _password_from_environment()
    config = None
    server = _chosen_server(path) if server is None else server
    if server is None:
        config = load_config(path)
        server = _registry_url(config)
        is_local = not find_config(path) and _local_admin(server)
        if (socket := _socket_url(config)) and (path or not (password or is_local)):
            return ApiClient(socket, ca, config)
        login = None if is_local else read_logins().find(server)
    elif server.startswith("unix:"):
        return ApiClient(server, ca)
    else:
        login = read_logins().find(server)
    url = login.server if login else server_url(server, ca)
    if not (password or login) and (local := _local_admin(url)):
        return ApiClient(_as_address(url), ca, config, password=local[0], socket=ApiClient(local[1]))
    return ApiClient(url, ca, config, password=password, login=login)


def open_registry_client(client: ApiClient) -> contextlib.AbstractContextManager[ApiClient]:
    """Return a client of the same node with the address and credentials for the OCI API, which a socket lacks."""
    if not client.server.startswith("unix:"):
        return contextlib.nullcontext(client)
    if client.config is None:
        raise click.UsageError("a node's socket does not serve images; give the registry's address with --server")
    return contextlib.closing(open_client(_registry_url(client.config), client.ca))


def default_server() -> str:
    """Return the server, or the name of the saved login, that commands use without options. It is never a socket."""
    return _chosen_server(None) or _registry_url(load_config(None))


def _password_from_environment() -> tuple[str, str] | None:
    username, password = (environment().get(f"MERIDIAN_{name}", "") for name in ("USERNAME", "PASSWORD"))
    if bool(username) != bool(password):
        raise ConfigError("MERIDIAN_USERNAME and MERIDIAN_PASSWORD: expected both or neither")
    return (username, password) if username else None


def _chosen_server(path: Path | None) -> str | None:
    """Return $MERIDIAN_SERVER or the name of the current login, unless a node on this machine takes precedence."""
    if not path and (server := environment().get("MERIDIAN_SERVER")):
        return server
    if find_config(path) or not (current := (logins := read_logins()).named(logins.current)):
        return None
    regions = _local_regions()
    is_running = any(each.supervisor_pid() for each in regions.values())
    return current.name if _as_address(current.server) in regions or not is_running else None


def _local_regions() -> dict[str, RegionDirectory]:
    """Return the regions of the local cluster by their URLs."""
    from node.local.cluster import LocalCluster, LocalClusterError

    with contextlib.suppress(LocalClusterError, OSError):
        return {each.url(): each for each in LocalCluster.from_environment(environment()).directories()}
    return {}


def _local_admin(url: str) -> tuple[tuple[str, str], str] | None:
    """Return the credentials of `admin` and the URL of the socket, if a running local region serves `url`."""
    from node.local.cluster import ADMIN, LocalCluster

    region = _local_regions().get(_as_address(url)) if is_local_url(url) else None
    if not (region and region.supervisor_pid()):
        return None
    password = LocalCluster(region.path.parent, ()).admin_password()
    socket = _socket_url(load(region.config_file, {}))
    return ((ADMIN, password), socket) if password and socket else None


def _as_address(url: str) -> str:
    """Replace the name localhost, which may also lead to another program on the IPv6 loopback address."""
    return url.replace("http://localhost:", "http://127.0.0.1:")


def _socket_url(config: Config) -> str | None:
    """Return the URL of a node's Unix socket, if this user can access it."""
    from node.runtime.launch import API_SOCKET
    from node.supervisor.handles import runtime_directory

    socket = runtime_directory(config) / API_SOCKET
    with contextlib.suppress(OSError):  # The directory may be under /tmp, where another user could have created it.
        if os.access(socket, os.W_OK) and socket.parent.lstat().st_uid in (os.geteuid(), config.data.stat().st_uid):
            return f"unix://{socket}"
    return None


def _registry_url(config: Config) -> str:
    host, port = split_address(config.listen.address)
    host = "localhost" if host in ("0.0.0.0", "::") else f"[{host}]" if ":" in host else host  # noqa: S104
    return f"{'https' if config.listen.tls_certificate else 'http'}://{host}:{port}"


def load_config(path: Path | None) -> Config:
    """Load the configuration as `meridian serve` would.

    If there is no configuration file, use that of the local cluster's first running region, or else its first region.
    A halted region is used only if no other one is running.
    """
    config_file = find_config(path)
    if config_file is None:
        from node.local.cluster import LocalCluster, LocalClusterError
        from node.runtime.alarm import read_alarm

        with contextlib.suppress(LocalClusterError):
            cluster = LocalCluster.from_environment(environment())
            directories = [*(region.directory for region in cluster.regions), *cluster.directories()]
            running = [each for each in directories if each.supervisor_pid()] or directories[:1]
            first = min(running, key=lambda each: read_alarm(each.path / "data") is not None).config_file
            config_file = first if first.is_file() else None
    return load(config_file, environment())


def parse_principal(text: str) -> str:
    """Return the principal for a login name, such as `bob` or `robot+ci`. A principal is returned as it is."""
    if ":" in text or text in ("", ANONYMOUS, "unknown"):
        return text
    return text.replace("+", ":", 1) if text.startswith(("robot+", "workload+")) else f"user:{text}"


def parse_image(text: str) -> tuple[RepositoryName, Reference]:
    """Parse an image reference of the form REPOSITORY:TAG or REPOSITORY@DIGEST.

    Raises:
        BadParameter: the reference is malformed.
    """
    try:
        if "@" in text:
            name, _, reference = text.partition("@")
            return RepositoryName.parse(name), Digest.parse(reference)
        name, _, tag = text.partition(":")
        return RepositoryName.parse(name), parse_reference(tag or "latest")
    except InvalidName as error:
        raise click.BadParameter(
            f"{error}; expected REPOSITORY:TAG or REPOSITORY@DIGEST, without the registry's host", param_hint="'REF'"
        ) from error
