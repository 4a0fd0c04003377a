"""Decides where each probe client sends its requests: to the answer of DNS, or to the first healthy region."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
import ssl
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import aiohttp
import dns.edns
import dns.exception
import dns.resolver

from chaos.drills.spec import ClusterNotReady
from chaos.lab.namespaces import in_namespace
from consensus.system.clock import monotonic

DNS_SECONDS = 0.2  # The interval between DNS queries. See `DnsCache`.
HEALTH_SECONDS = 0.5  # The interval between health checks where there is no DNS.
TIMEOUT_SECONDS = 2.0


class Route(NamedTuple):
    """The base URL of a registry listener, and its region. The region is "" while it is unknown."""

    url: str
    region: str


class Move(NamedTuple):
    """The monotonic time at which a client was sent to another region."""

    time: float
    region: str


class _Health(NamedTuple):
    passed: bool
    region: str


class DnsAnswer(NamedTuple):
    """The addresses of a name. `ttl_seconds` is 0 for the system's resolver, which has its own cache."""

    addresses: Sequence[str]
    ttl_seconds: float


class DnsCache:
    """The worst case of a cache that honours the TTL: one that was refreshed just before the answer changed.

    A client keeps its address until the last answer that contained the address has expired. A measured time therefore
    does not depend on the moment at which a cache happened to be filled, and holds for every such cache.
    """

    def __init__(self) -> None:
        self._address = ""
        self._expires_at = 0.0

    def choose(self, answer: DnsAnswer, now: float) -> str:
        """Return the address to use, given the answer that DNS has returned at the monotonic time `now`."""
        if self._address not in answer.addresses and now >= self._expires_at:
            self._address = answer.addresses[0]
        if self._address in answer.addresses:
            self._expires_at = now + answer.ttl_seconds
        return self._address


@dataclass(frozen=True, slots=True)
class ClientSite:
    """The location of one probe client.

    Attributes:
        name: The client's name, which is usually its nearest region.
        global_url: The URL with the global name, if the client uses DNS.
        routes: Without DNS, the listeners that the client may use, in order of preference.
        nameserver: The HOST or HOST:PORT of the DNS server, or "" for the system's resolver.
        subnet: The network that DNS queries name as their origin (RFC 7871), or "".
        namespace: The path of the network namespace from which the client connects, or "".
    """

    name: str
    global_url: str = ""
    routes: tuple[Route, ...] = ()
    nameserver: str = ""
    subnet: str = ""
    namespace: str = ""


class RoutedClient:
    """An HTTP client at one site. `route` is its current destination, and `moves` lists its changes of region."""

    def __init__(self, site: ClientSite, tls: ssl.SSLContext) -> None:
        self.site = site
        self.route = Route("", "")
        self.moves: list[Move] = []
        self.problem = ""  # The reason why the last lookup failed.
        self._is_pinned = False
        self._regions: dict[str, str] = {}
        self._dns_cache = DnsCache()
        connector = aiohttp.TCPConnector(limit=0, ssl=tls, socket_factory=partial(_open_socket, site.namespace))
        cookies = aiohttp.DummyCookieJar()
        self.session = aiohttp.ClientSession(connector=connector, cookie_jar=cookies, middlewares=[_send_writes_once])

    def request(self, route: Route, method: str, path: str, **options: Any) -> Any:
        """Return the context manager of a request to `route`. With DNS, the request names the global host."""
        if self.site.global_url and route.url in self._regions:
            name = urlsplit(self.site.global_url)
            options["headers"] = {**options.get("headers", {}), "host": name.netloc}
            options["server_hostname"] = name.hostname if name.scheme == "https" else None
        return self.session.request(method, route.url + path, allow_redirects=False, **options)

    def pin(self, route: Route | None) -> None:
        """Send all requests to `route`, as after a manual change to DNS. None ends that with the next lookup."""
        self._is_pinned = route is not None
        self._move(route or self.route)

    async def follow(self) -> None:
        """Keep `route` up to date until cancelled."""
        while True:
            await asyncio.sleep(DNS_SECONDS if self.site.global_url else HEALTH_SECONDS)
            await self.update()

    async def update(self) -> None:
        """Look up the route once. If the lookup fails, the client keeps its route."""
        try:
            route = await (self._resolve() if self.site.global_url else self._first_healthy(self.site.routes))
        except (OSError, dns.exception.DNSException) as error:
            self.problem = f"cannot resolve {urlsplit(self.site.global_url).hostname}: {error}"
            return
        if route and not self._is_pinned:
            self._move(route)

    def _move(self, route: Route) -> None:
        if route.region and (not self.moves or self.moves[-1].region != route.region):
            self.moves.append(Move(monotonic(), route.region))
        self.route = route

    async def _first_healthy(self, routes: Sequence[Route]) -> Route | None:
        """Apply the same rule as the DNS records: prefer a region with a quorum, and then one that can serve pulls."""
        for query in ("", "?scope=local"):
            for route in routes:
                health = await self._check(route, query)
                if health.passed and health.region == route.region:
                    return route
                if health.passed:
                    self.problem = f"{route.url} is not the region {route.region}"
        return None

    async def _resolve(self) -> Route:
        name = urlsplit(self.site.global_url)
        port = name.port or (443 if name.scheme == "https" else 80)
        answer = await asyncio.to_thread(_query, self.site, name.hostname or "")
        address = self._dns_cache.choose(answer, monotonic())
        host = f"[{address}]" if ":" in address else address
        url = f"{name.scheme}://{host}:{port}"

        if not self._regions.get(url):
            self._regions[url] = ""  # This makes the health check name the global host.
            health = await self._check(Route(url, ""), "?scope=local")
            self._regions[url] = health.region
        return Route(url, self._regions[url])

    async def _check(self, route: Route, query: str) -> _Health:
        """Return whether /healthz passes, and the region that answered."""
        with contextlib.suppress(TimeoutError):
            try:
                async with asyncio.timeout(TIMEOUT_SECONDS), self.request(route, "GET", f"/healthz{query}") as response:
                    self.problem = "" if response.ok else f"{route.url}/healthz: {(await response.text()).strip()}"
                    return _Health(response.ok, response.headers.get("meridian-region", ""))
            except aiohttp.ClientError as error:
                self.problem = f"{route.url}: {error}"
        return _Health(passed=False, region="")


@contextlib.asynccontextmanager
async def open_clients(sites: Sequence[ClientSite], tls: ssl.SSLContext) -> AsyncIterator[list[RoutedClient]]:
    """Yield a client with a route for each site. Raises ClusterNotReady if one reaches no region."""
    async with contextlib.AsyncExitStack() as stack:
        clients = [RoutedClient(site, tls) for site in sites]
        for client in clients:
            stack.push_async_callback(client.session.close)
        await asyncio.gather(*(client.update() for client in clients))
        for client in clients:
            if not client.route.region:
                reason = client.problem or "no response"
                raise ClusterNotReady(f"the client {client.site.name} reaches no region: {reason}")
        yield clients


async def _send_writes_once(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Prevent aiohttp from repeating a PUT whose connection broke, because the first one may have been applied."""
    try:
        return await send(request)
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        if request.method != "PUT" or isinstance(error, aiohttp.ClientConnectorError):
            raise
        raise aiohttp.ClientConnectionError(str(error)) from error


def _open_socket(namespace: str, address: aiohttp.AddrInfoType) -> socket.socket:
    family, socket_type, protocol, *_ = address
    with in_namespace(namespace):
        return socket.socket(family, socket_type, protocol)


def _query(site: ClientSite, host: str) -> DnsAnswer:
    with in_namespace(site.namespace):
        if not (site.nameserver or site.subnet):
            results = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            return DnsAnswer([str(socket_address[0]) for *_, socket_address in results], ttl_seconds=0)

        resolver = dns.resolver.Resolver(configure=not site.nameserver)
        if site.nameserver:
            server = urlsplit(f"//{site.nameserver}")
            resolver.nameservers = [socket.gethostbyname(server.hostname or "")]
            resolver.port = server.port or 53
        if site.subnet:
            network = ipaddress.ip_network(site.subnet)
            resolver.use_edns(options=[dns.edns.ECSOption(str(network.network_address), network.prefixlen)])

        answer = resolver.resolve(host, "A", lifetime=TIMEOUT_SECONDS, raise_on_no_answer=False)
        if not answer.rrset:
            answer = resolver.resolve(host, "AAAA", lifetime=TIMEOUT_SECONDS)
        return DnsAnswer([str(record) for record in answer], answer.chaining_result.minimum_ttl)
