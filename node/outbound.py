"""Connections to hosts that resources name, such as identity providers and webhooks.

A resource must not make the node reach services that trust its network position. Only public addresses and those in
`outbound.allowed_networks` are allowed. The check applies to the address of each socket, so DNS cannot get around it.
A resource of a project is limited to `outbound.allowed_networks_for_projects` instead.
A proxy opens the socket itself, so the host of a proxied request is checked before it is sent (decision 64).

The HTTP client library is imported on first use, because many nodes and commands never need it.
"""

from __future__ import annotations

import asyncio
import errno
import re
import socket
import ssl
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache, lru_cache, partial
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address, ip_network
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urljoin, urlsplit
from weakref import WeakValueDictionary

from cachetools import TTLCache

from consensus.system import clock
from node import network
from node.config.addresses import is_loopback, parse_ip
from node.config.loader import ConfigError
from node.config.schema import Config
from node.network import client_context as client_context  # noqa: PLC0414
from node.partial_download import PartialDownload, conditions_for

if TYPE_CHECKING:
    import aiohttp
    from yarl import URL

# The effort that keeping a connection open is worth.
MAX_DISCARDED_BYTES = 64 * 1024
MAX_DISCARD_SECONDS = 0.1

MAX_OVERHEAD_BYTES = 128 * 1024  # What a host may send for one request besides the expected body.
MAX_FIRST_READ_BYTES = 8 * 1024 * 1024  # The part of a body that can be received together with the headers.
MAX_REDIRECTS = 5  # Of a download.
MAX_SILENCE_SECONDS = 60.0  # Of a download.
LOOKUP_SECONDS = 2.0  # For a proxied request. Behind a proxy, queries for public names often get no response.
LOOKUP_CACHE_SECONDS = 30.0
MAX_CACHED_LOOKUPS = 1024
SHARED_LOOKUP_THREADS = 16  # For the proxied requests of resources without a project.

_NAT64 = IPv6Network("64:ff9b::/96")
_GLOBAL_UNICAST = IPv6Network("2000::/3")
_AZURE_PLATFORM = IPv4Address("168.63.129.16")  # A metadata service with a public address.
_INTERNAL_DOMAINS = ("internal", "local", "localdomain", "localhost", "home.arpa", "svc")
# Some resolvers take a name that ends in a number for an address, as in 0x7f.1 (WHATWG URL, section 3.5).
_HOST_NAME = re.compile(r"([a-z0-9_-]+\.)*(?!([0-9]+|0x[0-9a-f]*)\Z)[a-z0-9_-]+")

# A project learns neither whether an internal name exists, nor its address.
_PROJECT_REFUSAL = (
    "the host has no public address. An administrator can add a private one to outbound.allowed_networks_for_projects"
)
_PROJECT_PROXY_REFUSAL = f"{_PROJECT_REFUSAL}, or the name to outbound.allowed_hosts_for_projects"
_DOCTOR_ADVICE = "An administrator can run `meridian doctor` for the reason"
_CA_FILE_FAILURE = f"[outbound] ca_file: cannot load the file. {_DOCTOR_ADVICE}"  # Clients must not see its path.
_lookup_threads = WeakValueDictionary[str, ThreadPoolExecutor]()  # By project.
# The addresses, by project and name.
_lookups = TTLCache[tuple[str, str], list[str]](MAX_CACHED_LOOKUPS, LOOKUP_CACHE_SECONDS, clock.monotonic)
_is_proxied = ContextVar("is_proxied", default=False)  # The sockets of this task's request lead to the proxy.


class OutboundError(Exception):
    """A request was refused or has failed. The message contains nothing from the request or response but the host."""


class UnexpectedStatus(OutboundError):
    """The host has responded to a download with an error `status`."""

    def __init__(self, status: int) -> None:
        super().__init__(f"the host returned status {status}")
        self.status = status


class ProxyFailed(OutboundError):
    """A request has failed at the proxy. `public_message` does not name the proxy, so clients may see it."""

    def __init__(self, message: str, public_message: str) -> None:
        super().__init__(message)
        self.public_message = public_message


class ProxyRefused(ProxyFailed):
    """The proxy has responded to a request with an error `status` of its own."""

    def __init__(self, proxy_address: str, request: aiohttp.ClientRequest, status: int) -> None:
        advice = ". Check its user name and password" if status in (401, 407) else ""
        refusal = f"returned status {status} for {request.host}:{request.port}{advice}"
        super().__init__(f"the proxy {proxy_address} {refusal}", f"the proxy {refusal}")
        self.status = status


class OutboundResponse(NamedTuple):
    """The status, the complete body and the headers of a response. Header names are case-insensitive."""

    status: int
    body: bytes
    headers: Mapping[str, str]


def is_valid_url(text: str) -> bool:
    """Return whether a URL has a valid host and port, and no credentials."""
    with suppress(ValueError):
        url = urlsplit(text)
        return bool(url.hostname) and url.port != 0 and "@" not in url.netloc
    return False


class Outbound:
    """The guard for outbound connections, with an HTTP client that uses it. `project` is that of the resource."""

    def __init__(self, config: Config, project: str = "") -> None:
        networks = config.outbound.allowed_networks_for_projects if project else config.outbound.allowed_networks
        self._allowed = [ip_network(text) for text in networks]
        self._hosts = config.outbound.allowed_hosts_for_projects if project else config.outbound.allowed_hosts
        self._project = project

    def check(self, text: str) -> None:
        """Raise PermissionError unless the node may connect to the IP address."""
        address = _unwrap(ip_address(text))
        is_public = address.is_global and not address.is_multicast and address != _AZURE_PLATFORM
        if is_public and (address.version == 4 or address in _GLOBAL_UNICAST):
            return
        if not any(address in allowed for allowed in self._allowed):
            reason = f"{address} is not a public address. To allow it, add it to outbound.allowed_networks"
            raise PermissionError(errno.EACCES, _PROJECT_REFUSAL if self._project else reason)

    async def request(
        self,
        method: str,
        url: str,
        *,
        seconds: float,
        headers: Mapping[str, str],
        body: bytes | None = None,
        ca_certificate: str = "",
        max_bytes: int = 1 << 20,
    ) -> OutboundResponse:
        """Send a request on a new connection. A redirect is returned, not followed.

        Raises:
            OutboundError: the address is not allowed, the exchange failed, or the body exceeds `max_bytes`.
            TimeoutError: the response was not complete after `seconds`.
        """
        headers = {"Accept-Encoding": "identity", **headers}
        with translated_errors():
            async with (
                self._open_client(network.pinned_context(ca_certificate), 2 * max_bytes) as client,
                asyncio.timeout(seconds),
                client.request(method, url, headers=headers, data=body, allow_redirects=False) as response,
            ):
                content = bytearray()
                async for chunk in response.content.iter_any():
                    content += chunk
                    if len(content) > max_bytes:
                        raise OutboundError(f"the response is larger than {max_bytes} bytes")
                return OutboundResponse(response.status, bytes(content), response.headers)

    async def download(
        self, url: str, path: Path, conditions: Mapping[str, str], seconds: float, max_bytes: int
    ) -> dict[str, str] | None:
        """Download a file, following redirects, and raise OutboundError if that fails or exceeds a limit.

        Return the headers to pass as `conditions` next time, or None if the file has not changed since then.
        A call continues where an interrupted one for the same path has ended, if the host supports that.
        """

        def open_client() -> aiohttp.ClientSession:
            return self._open_client(client_context(), 2 * max_bytes, [_verbatim(url).raw_host or ""])

        return await _download(open_client, url, path, conditions, seconds=seconds, max_bytes=max_bytes)

    def session(self, ca_certificate: str = "") -> OutboundSession:
        """Return a client that reuses its connection. The caller must close it."""
        return OutboundSession(lambda: self._open_client(network.pinned_context(ca_certificate), MAX_DISCARDED_BYTES))

    def streaming_client(self, ca_certificate: str = "", named_hosts: Collection[str] = ()) -> aiohttp.ClientSession:
        """Return a client that does not limit the size of bodies. The caller must limit its reads, and close it.

        `ca_certificate` adds to the system's CAs, because a registry can redirect to storage with a public certificate.
        `named_hosts` are those of the resource, with optional ports. Without TLS, a proxy resolves only these for it.

        Raises:
            OutboundError: `outbound.ca_file` is unreadable or invalid.
        """
        with translated_errors():
            return self._open_client(client_context(ca_certificate), None, named_hosts)

    def _open_client(
        self, tls: ssl.SSLContext, body_bytes: int | None, named_hosts: Collection[str] | None = None
    ) -> aiohttp.ClientSession:
        """Return a guarded client. `named_hosts` is None if the caller follows no redirects."""
        import aiohttp

        resolver = _project_resolver()(self._project) if self._project else None
        connector = aiohttp.TCPConnector(socket_factory=self._open_socket, ssl=tls, resolver=resolver)
        connector._factory = partial(_limited_protocol(body_bytes), asyncio.get_running_loop())
        return _new_session(connector, partial(self._use_proxy, named_hosts))

    async def _use_proxy(
        self, named_hosts: Collection[str] | None, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        proxy = _proxy_of(request)
        if proxy is None:
            return await send(request)

        name = request.url.raw_host or ""
        port = request.port or 0
        is_named = named_hosts is None or name in named_hosts or f"{name}:{port}" in named_hosts
        # A project, or a server that redirects, may run the name server and give the proxy another answer.
        needs_address = bool(self._project) or not (is_named or request.is_ssl())
        try:
            host = await self._check_proxied_host(name, port, proxy, needs_address=needs_address)
        except PermissionError as error:
            reason = _PROJECT_PROXY_REFUSAL if self._project else error.strerror
            raise OutboundError(f"cannot connect to {name}:{port}: {reason}") from None

        if host != name:
            request.server_hostname = name.rstrip(".")
            request.url = request.url.with_host(host)
        try:
            return await _send_to_proxy(proxy, request, send)
        except ProxyFailed as error:  # Pull clients, users who log in and a project's maintainers get these errors.
            raise OutboundError(error.public_message) from None

    async def _check_proxied_host(self, host: str, port: int, proxy: str, *, needs_address: bool) -> str:
        """Return the name or the address to ask the proxy for, or raise PermissionError."""
        name = host.lower().removesuffix(".")
        if not (parse_ip(name) or _HOST_NAME.fullmatch(name)):
            raise PermissionError(errno.EACCES, "the host is neither a name nor an IP address in its usual form")

        addresses = await self._look_up(name)
        for address in addresses:
            self.check(address)
        await self._check_not_the_proxy(name, addresses, port, proxy)

        if network.matches_host(self._hosts, name, port):
            return host
        if addresses:
            return addresses[0] if needs_address else host
        if needs_address or "." not in name or network.matches_host(_INTERNAL_DOMAINS, name, port):
            reason = "this node cannot resolve the name. To allow it, add it to outbound.allowed_hosts"
            raise PermissionError(errno.EACCES, reason)
        return host

    async def _check_not_the_proxy(self, name: str, addresses: list[str], port: int, proxy: str) -> None:
        """Raise PermissionError if a request would reach the proxy itself, its machine or its metadata service."""
        proxy_url = urlsplit(proxy)
        proxy_name = (proxy_url.hostname or "").removesuffix(".")
        if port == proxy_url.port and {name, *addresses} & {proxy_name, *await self._look_up(proxy_name)}:
            raise PermissionError(errno.EACCES, "this is the address of the proxy")

        shares_machine = is_loopback(f"{proxy_name}:{proxy_url.port}")
        for address in (_unwrap(ip_address(text)) for text in addresses):
            is_local = network.matches_host(network.NEVER_PROXIED, str(address), port)
            if is_local and not (address.is_loopback and shares_machine):
                raise PermissionError(errno.EACCES, f"{address} is a local address. Add the host to outbound.no_proxy")

    async def _look_up(self, host: str) -> list[str]:
        """Return the addresses of a host, IPv4 first, or none if the node cannot resolve it in time."""
        if literal := parse_ip(host):
            return [str(literal)]

        key = (self._project, host)
        addresses = _lookups.get(key)
        if addresses is not None:
            return addresses

        try:
            async with asyncio.timeout(LOOKUP_SECONDS):
                results = await _project_resolver()(self._project).resolve(host, 0, socket.AF_UNSPEC)
        except OSError:
            results = []
        addresses = sorted((result["host"] for result in results), key=lambda address: ":" in address)
        _lookups[key] = addresses
        return addresses

    def _open_socket(self, address_info: tuple[Any, ...]) -> socket.socket:
        family, kind, protocol, _, address = address_info
        if not _is_proxied.get():
            self.check(address[0])
        return socket.socket(family, kind, protocol)


def unguarded_client(tls: ssl.SSLContext | None = None) -> aiohttp.ClientSession:
    """Return a client for hosts that the command line or the configuration file names. The caller must close it."""
    import aiohttp

    return _new_session(aiohttp.TCPConnector(ssl=tls or client_context()), use_proxy)


def socket_client(path: str) -> aiohttp.ClientSession:
    """Return a client that sends every request to a node's Unix socket. The caller must close it."""
    import aiohttp

    return _new_session(aiohttp.UnixConnector(path))


async def download_unguarded(
    url: str, path: Path, conditions: Mapping[str, str], seconds: float, max_bytes: int
) -> dict[str, str] | None:
    """Download a file as `Outbound.download` does, from a host that the command line names."""
    return await _download(unguarded_client, url, path, conditions, seconds=seconds, max_bytes=max_bytes)


async def _download(  # noqa: PLR0913
    open_client: Callable[[], aiohttp.ClientSession],
    url: str,
    path: Path,
    conditions: Mapping[str, str],
    *,
    seconds: float,
    max_bytes: int,
) -> dict[str, str] | None:
    from aiohttp import ClientTimeout

    deadline = asyncio.get_running_loop().time() + seconds
    target = PartialDownload(path)
    timeout = ClientTimeout(connect=MAX_SILENCE_SECONDS, sock_read=MAX_SILENCE_SECONDS)
    with suppress(TimeoutError), translated_errors():
        for _ in range(MAX_REDIRECTS + 1):
            headers = {"Accept-Encoding": "identity", **conditions, **target.range_headers()}
            async with (
                open_client() as client,
                asyncio.timeout_at(deadline),
                client.get(_verbatim(url), headers=headers, allow_redirects=False, timeout=timeout) as response,
            ):
                if response.status in (301, 302, 303, 307, 308):
                    url = urljoin(url, response.headers.get("Location", ""))
                    if response.url.scheme == "https" and not url.startswith("https:"):
                        raise OutboundError("the host redirects to a URL without TLS")
                    continue
                if response.status == 304 and conditions:
                    return None
                is_rest = response.status == 206 and target.is_continued_by(response.headers)
                if response.status in (206, 416) and "Range" in headers and not is_rest:
                    target.end()
                    continue
                if response.status != 200 and not is_rest:
                    raise UnexpectedStatus(response.status)

                with target.open(response.status, response.headers) as file:
                    async for chunk in response.content.iter_any():
                        if file.tell() + len(chunk) > max_bytes:
                            target.end()
                            raise OutboundError(f"the response is larger than {max_bytes} bytes")
                        await asyncio.to_thread(file.write, chunk)
                target.end()
                return conditions_for(response.headers)
        raise OutboundError(f"the host redirects more than {MAX_REDIRECTS} times")
    raise OutboundError(f"the download took longer than {seconds:g} s")


async def use_proxy(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Send a request through its proxy, if it has one. This is a middleware for aiohttp.

    Raises:
        OutboundError: the proxy is invalid or unreachable, or has refused the request.
    """
    proxy = _proxy_of(request)
    return await (_send_to_proxy(proxy, request, send) if proxy else send(request))


def _new_session(connector: aiohttp.BaseConnector, *middlewares: aiohttp.ClientMiddlewareType) -> aiohttp.ClientSession:
    import aiohttp

    return aiohttp.ClientSession(
        connector=connector, auto_decompress=False, cookie_jar=aiohttp.DummyCookieJar(), middlewares=middlewares
    )


def _proxy_of(request: aiohttp.ClientRequest) -> str | None:
    try:
        return network.proxy_for(str(request.url))
    except ConfigError as error:
        raise OutboundError(str(error)) from None


async def _send_to_proxy(
    proxy: str, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    import aiohttp
    from yarl import URL

    # aiohttp quotes the proxy's URL in its errors, so the credentials are passed as a header.
    address, credentials = network.split_proxy(proxy)
    request.update_proxy(URL(address), None, credentials)  # These headers are sent only with CONNECT.
    if not request.is_ssl():
        request.headers.update(credentials)

    previous = _is_proxied.set(True)
    try:
        response = await send(request)
    except aiohttp.ClientHttpProxyError as error:
        raise ProxyRefused(address, request, error.status) from None
    except aiohttp.ClientConnectorError as error:
        if URL(address).port != error.port or URL(address).raw_host != error.host:
            raise
        reason = error.os_error.strerror or type(error.os_error).__name__
        if isinstance(error, aiohttp.ClientConnectorDNSError):
            reason = "its name does not resolve"
        message = f"cannot connect to the proxy {address}: {reason}"  # The reason can have the address too.
        raise ProxyFailed(message, f"cannot connect to the proxy. {_DOCTOR_ADVICE}") from None
    finally:
        _is_proxied.reset(previous)

    if response.status == 407 or (not request.is_ssl() and _is_401_of_proxy(response)):
        response.close()
        raise ProxyRefused(address, request, response.status)
    return response


def _is_401_of_proxy(response: aiohttp.ClientResponse) -> bool:
    """Return whether a proxy has refused its credentials with 401 instead of 407.

    tinyproxy does so with an ordinary `WWW-Authenticate` challenge. It names itself as the server only in its own
    responses.
    """
    is_tinyproxy = response.headers.get("Server", "").startswith("tinyproxy")
    return response.status == 401 and (is_tinyproxy or "Proxy-Authenticate" in response.headers)


class OutboundSession:
    """A client for a series of requests whose response bodies do not matter."""

    def __init__(self, open_client: Callable[[], aiohttp.ClientSession]) -> None:
        self._open_client = open_client
        self._client: aiohttp.ClientSession | None = None

    async def post(self, url: str, headers: Mapping[str, str], body: bytes, *, seconds: float) -> OutboundResponse:
        """Send a POST request, and return the response with an empty body. Redirects are not followed.

        Raises:
            OutboundError: the address is not allowed, or the exchange failed.
            TimeoutError: there was no status after `seconds`.
        """
        with translated_errors():
            self._client = self._client or self._open_client()
            async with asyncio.timeout(seconds):
                response = await self._client.post(_verbatim(url), headers=headers, data=body, allow_redirects=False)

        with suppress(OutboundError, OSError), translated_errors():
            async with response, asyncio.timeout(MAX_DISCARD_SECONDS):  # An unfinished response closes the connection.
                while await response.content.readany() and response.content.total_bytes < MAX_DISCARDED_BYTES:
                    pass
        return OutboundResponse(response.status, b"", response.headers)

    async def close(self) -> None:
        """Close the connection. A later request opens another."""
        client = self._client
        self._client = None
        if client:
            await client.close()


@cache
def _project_resolver() -> Any:
    """Return a resolver class that gives each project one thread of its own.

    A lookup cannot be cancelled, so a name server that never responds would otherwise occupy the shared threads.
    """
    from aiohttp.abc import AbstractResolver, ResolveResult

    class ProjectResolver(AbstractResolver):
        def __init__(self, project: str) -> None:
            threads = ThreadPoolExecutor(1 if project else SHARED_LOOKUP_THREADS, thread_name_prefix="lookup")
            self._thread = _lookup_threads.setdefault(project, threads)

        async def resolve(self, host: str, port: int = 0, family: int = socket.AF_INET) -> list[ResolveResult]:
            return await asyncio.get_running_loop().run_in_executor(self._thread, self._look_up, host, port, family)

        def _look_up(self, host: str, port: int, family: int) -> list[ResolveResult]:
            try:
                found = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM)
            except socket.gaierror:
                raise PermissionError(errno.EACCES, _PROJECT_REFUSAL) from None

            flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
            return [
                ResolveResult(hostname=host, host=str(address[0]), port=port, family=kind, proto=protocol, flags=flags)
                for kind, _, protocol, _, address in found
            ]

        async def close(self) -> None:
            """Do nothing. The thread ends when no client and no lookup of the project is left."""

    return ProjectResolver


@lru_cache(maxsize=16)
def _limited_protocol(body_bytes: int | None) -> Any:
    """Return a protocol class that drops its connection once it has received too much for one request.

    If `body_bytes` is None, only the data outside the response's body counts.

    aiohttp limits neither informational (1xx) nor unrequested responses, and has no public way to do so. Without this,
    a host could fill the memory and occupy the event loop.
    """
    from aiohttp.client_proto import ResponseHandler

    max_bytes = MAX_OVERHEAD_BYTES + (MAX_FIRST_READ_BYTES if body_bytes is None else body_bytes)

    class LimitedProtocol(ResponseHandler):
        _received_bytes = 0

        def set_response_params(self, **parameters: Any) -> None:
            self._received_bytes = 0
            super().set_response_params(**parameters)

        def data_received(self, data: bytes) -> None:
            if body_bytes is None and self._payload is not None and not self._payload.is_eof():
                self._received_bytes -= len(data)
            remaining = max_bytes - self._received_bytes
            self._received_bytes += len(data)
            super().data_received(data[: max(remaining, 0)])
            if len(data) > remaining and self.transport:
                self.transport.abort()

    return LimitedProtocol


@contextmanager
def translated_errors() -> Iterator[None]:
    """Turn the errors of the HTTP client library into OutboundError."""
    import aiohttp

    try:
        yield
    except ConfigError:  # The file with the CAs is read on first use, and may have been removed by then.
        raise OutboundError(_CA_FILE_FAILURE) from None
    except aiohttp.ClientConnectorError as error:
        reason = error.os_error.strerror or type(error.os_error).__name__
        raise OutboundError(f"cannot connect to {error.host}:{error.port}: {reason}") from None
    except aiohttp.ClientPayloadError, aiohttp.ServerDisconnectedError:
        raise OutboundError("the connection was closed before the response was complete") from None
    except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, ValueError) as error:
        raise OutboundError(f"the request failed with {type(error).__name__}") from None


def _verbatim(url: str) -> URL:
    """Parse a URL without changing the escapes in its path and query, which a signature may cover."""
    from yarl import URL

    parsed = URL(url)
    _, _, path, query, _ = urlsplit(url)
    if not re.fullmatch(r"[!-~]*", path + query):
        return parsed
    return URL.build(scheme=parsed.scheme, authority=parsed.raw_authority, path=path, query_string=query, encoded=True)


def _unwrap(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    """Return the IPv4 address that an IPv6 address stands for, or else the address itself."""
    if isinstance(address, IPv4Address):
        return address
    if address in _NAT64:
        return IPv4Address(address.packed[-4:])
    return address.ipv4_mapped or address.sixtofour or address
