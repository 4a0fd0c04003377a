"""The client of the management API, and the options with which a command selects its node."""

from __future__ import annotations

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
from node.cli.main import config_option, find_config
from node.cli.output import warn
from node.config.addresses import split_address
from node.config.loader import environment, load
from node.config.schema import Config
from node.schemas.api import MAX_PAGE_SIZE, ErrorDetail, ErrorResponse, Page

if TYPE_CHECKING:
    import httpx

    from node.management.operation import Operation, Q, R

NOT_READY = 3
REQUEST_TIMEOUT_SECONDS = 10.0
SLOW_TIMEOUT_SECONDS = 60.0  # For operations that scan the state, or wait until a change is in effect everywhere.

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


class ApiClient:
    """A client that sends the requests that `Operation` declarations describe.

    `server` is an http, https or unix URL, or host:port. `ca` is a CA file to trust instead of the system's CAs.
    `config` is the node's configuration, if the server was derived from it. Set `linearizable` to get an error instead
    of a stale response.

    Every request can raise ApiError and RequestFailed.
    """

    def __init__(self, server: str, ca: str | None = None, config: Config | None = None) -> None:
        import httpx

        self.server = server if "://" in server else f"http://{server}"
        self.config = config
        self.timeout = REQUEST_TIMEOUT_SECONDS
        self.linearizable = False
        self._is_stale = False
        scheme, _, location = self.server.partition("://")
        if scheme not in ("http", "https", "unix") or not location:
            raise click.UsageError(f"invalid server {server!r}: expected an http, https or unix URL, or HOST:PORT")
        try:
            # Loading the system's CAs takes tens of milliseconds, so it is done only when they are needed.
            tls = (
                ssl.create_default_context(cafile=ca) if scheme == "https" else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            )
            transport = httpx.HTTPTransport(verify=tls, uds=location if scheme == "unix" else None)
            base_url = "http://localhost" if scheme == "unix" else self.server
            self._http = httpx.Client(base_url=base_url, transport=transport, trust_env=False)
        except (httpx.InvalidURL, ssl.SSLError) as error:
            raise click.ClickException(f"{self.server}: {error}") from error

    def close(self) -> None:
        """Close the connections."""
        self._http.close()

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
        import httpx

        fields = msgspec.to_builtins(request)
        try:
            path = operation.path.format_map({key: quote(fields.pop(key), "/:") for key in operation.path_parameters})
            with self._http.stream(
                operation.method,
                path,
                params=None if operation.has_body else fields,
                json=fields if operation.has_body else None,
                headers={"accept": accept} | ({"meridian-consistency": "linearizable"} if self.linearizable else {}),
                timeout=self.timeout,
            ) as response:
                self._check(response)
                yield response
        except (httpx.HTTPError, httpx.InvalidURL, UnicodeError) as error:
            was_sent = isinstance(error, httpx.ReadError | httpx.ReadTimeout | httpx.RemoteProtocolError)
            hint = "; a change may or may not have taken effect" if was_sent and operation.method != "GET" else ""
            message = f"{self.server}: request failed: {error}{hint}"
            raise RequestFailed(message, timed_out=isinstance(error, httpx.TimeoutException)) from error

    def _check(self, response: httpx.Response) -> None:
        """Raise ApiError for an error response, and warn when the responses become stale."""
        age = response.headers.get("meridian-stale")
        if age is not None and not self._is_stale:
            warn(f"the node cannot confirm that it is up to date, so changes of the last {age} s may be missing")
        self._is_stale = age is not None
        if response.is_success:
            return
        problems: tuple[ErrorDetail, ...] = ()
        with contextlib.suppress(*DECODE_ERRORS):
            problems = msgspec.json.decode(response.read(), type=ErrorResponse).errors
        status = f"{self.server}: {response.url.path} returned {response.status_code} {response.reason_phrase}"
        status += "; check that this is a node's registry address" if response.status_code == 404 else ""
        error_type = ApiUnavailable if response.status_code in (429, 503) else ApiError
        raise error_type(*problems or [ErrorDetail(code="UNKNOWN", message=status)])


def _remember(ctx: click.Context, parameter: click.Parameter, value: object) -> None:
    ctx.meta[f"{__name__}.{parameter.name}"] = value


_REMEMBERED: dict[str, Any] = {"expose_value": False, "callback": _remember}
registry_option = click.option("--registry", metavar="URL", help="An alias of --server.", **_REMEMBERED)


def pass_client(command: Callable[Concatenate[ApiClient, P], None]) -> Callable[P, None]:
    """Add `--server`, `--ca` and `--config` to a command, which receives an ApiClient as its first argument."""

    @click.option(
        "--server",
        metavar="URL",
        help="The node to connect to: an http, https or unix:///PATH URL, or HOST:PORT. Defaults to $MERIDIAN_SERVER "
        "unless --config is given, and then to the configured node.",
        **_REMEMBERED,
    )
    @click.option(
        "--ca",
        type=click.Path(exists=True, dir_okay=False),
        help="PEM file of the CA that signed the server's TLS certificate.",
        **_REMEMBERED,
    )
    @functools.wraps(command)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        with contextlib.closing(connect(click.get_current_context())) as client:
            command(client, *args, **kwargs)

    return config_option(run, **_REMEMBERED)


def connect(ctx: click.Context) -> ApiClient:
    """Create a client for the node that the options of `pass_client` select."""
    server, alias, ca, path = (ctx.meta.get(f"{__name__}.{name}") for name in ("server", "registry", "ca", "path"))
    if server is None:
        server = alias or (None if path else environment().get("MERIDIAN_SERVER") or None)
    if server is not None:
        return ApiClient(server, ca)
    config = load_config(path)
    return ApiClient(_server_of(config), ca, config)


def _server_of(config: Config) -> str:
    """Return the URL of a node's Unix socket, or of its registry address if this user cannot access the socket."""
    from node.runtime.launch import API_SOCKET
    from node.supervisor.resources import runtime_directory

    socket = runtime_directory(config) / API_SOCKET
    with contextlib.suppress(OSError):  # The directory may be under /tmp, where another user could have created it.
        if os.access(socket, os.W_OK) and socket.parent.lstat().st_uid in (os.geteuid(), config.data.stat().st_uid):
            return f"unix://{socket}"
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
            f"{error}; expected REPOSITORY:TAG or REPOSITORY@DIGEST", param_hint="'REF'"
        ) from error
