"""Tests for request smuggling and response desynchronization, directly and behind real nginx and HAProxy.

An attack has succeeded if the registry records a request from the forged address, or if the next client does not get
the responses to its own requests. The controls break the server on purpose, to show that both checks can fail.
"""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from chaos.harness.images import digest_of
from chaos.harness.ports import free_addresses
from node.config.addresses import split_address
from node.config.schema import HttpConfig
from node.http.connection import HttpConnection
from node.http.forwarded import TrustedProxies
from node.http.server import HttpServer
from node.http.writer import SocketWriter
from tests.support.certificates import make_certificate
from tests.support.deploy.load_balancers import HAPROXY, HAPROXY_FORWARDED, NGINX, localize, running_proxy
from tests.support.gateway import smuggling
from tests.support.gateway.node import InProcessNode, in_process_node
from tests.support.gateway.smuggling import ATTACKS, FORGED_ADDRESS, HTTP2_ATTACKS, MANIFEST, Attack, head
from tests.support.http_server import RawHttpClient, on_uvloop
from tests.support.waiting import until

TIMEOUT_SECONDS = 20
SETUPS = {
    "direct": "",
    "nginx": NGINX,
    "haproxy": HAPROXY,
    "haproxy-forwarded": HAPROXY_FORWARDED,
    "nginx-h2": NGINX.replace("443 ssl", "443 ssl http2"),
    # By default, HAProxy does not send the first request of a client on a connection that another client has used.
    "haproxy-h2": HAPROXY.replace("443 ssl", "443 ssl alpn h2,http/1.1") + "    http-reuse always\n",
}
CLOSED = (OSError, asyncio.IncompleteReadError)
SMUGGLED = "the hidden request was served"
DESYNCHRONIZED = "the next client got a wrong response"


@dataclass
class Site:
    """A registry with the image `digest`, and the address at which clients reach it. Only a proxy has TLS."""

    node: InProcessNode
    server: HttpServer
    digest: str
    address: str
    tls: ssl.SSLContext | None = None

    async def connect(self, protocol: str = "http/1.1") -> RawHttpClient:
        source = "127.0.0.1"  # Without a proxy, the client takes its place and is trusted.
        if self.tls:
            source = "127.0.0.2"
            self.tls.set_alpn_protocols([protocol])
        streams = await asyncio.open_connection(*split_address(self.address), ssl=self.tls, local_addr=(source, 0))
        return RawHttpClient(*streams)

    async def attack(self, attack: Attack | bytes) -> str:
        """Send an attack, which uses HTTP/2 if it is bytes. Return its effect, or "" if it had none."""
        self.node.recorder.finished.clear()
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await (self._send_http2(attack) if isinstance(attack, bytes) else self._send(attack))
            is_synchronized = await self.serves_another_client()
        await until(lambda: not self.server.cycles)

        records = self.node.recorder.finished
        assert all(record.status < 500 for record in records)
        if any(record.client == FORGED_ADDRESS for record in records):
            return SMUGGLED
        return "" if is_synchronized else DESYNCHRONIZED

    async def serves_another_client(self) -> bool:
        """Return whether a new client gets exactly the responses to its requests."""
        with closing(await self.connect()) as client:
            for number, method in enumerate((b"GET", b"HEAD", b"GET")):
                await client.send(head(method + b" " + MANIFEST, b"X-Request-Id: %d" % number))
                response = await client.read_response(skip_body=method == b"HEAD")
                if (response.status, response.headers.get("x-request-id")) != (200, str(number)):
                    return False
                if method == b"GET" and digest_of(response.body) != self.digest:
                    return False
        return True

    async def _send(self, attack: Attack) -> None:
        with closing(await self.connect()) as client, suppress(*CLOSED):
            last_request = head(b"GET /v2/", b"Connection: close")
            await client.send(attack.first)
            if attack.later:
                await client.reader.readuntil(b"\r\n\r\n")
            await client.send(attack.later + last_request)
            await client.read_until_closed()

    async def _send_http2(self, request: bytes) -> None:
        with closing(await self.connect("h2")) as client, suppress(*CLOSED):
            assert client.writer.get_extra_info("ssl_object").selected_alpn_protocol() == "h2"
            await client.send(request)
            while True:
                frame = await client.reader.readexactly(9)
                await client.reader.readexactly(int.from_bytes(frame[:3]))
                if frame[3] in (1, 3, 7):  # HEADERS, RST_STREAM or GOAWAY.
                    return


@asynccontextmanager
async def running_site(setup: str, directory: Path) -> AsyncIterator[Site]:
    async with in_process_node(directory / "data") as node, AsyncExitStack() as stack:
        http = HttpConfig(trusted_proxies=("127.0.0.1",))
        if setup == "haproxy-forwarded":
            http = HttpConfig(trusted_proxies=("127.0.0.1",), forwarded_headers="forwarded")
        server = HttpServer(node.app, node.config.limits, fast_path=node.app.fast_path, proxies=TrustedProxies(http))
        listener = socket.create_server(("127.0.0.1", 0))
        backend = f"127.0.0.1:{listener.getsockname()[1]}"
        await server.start(listener)
        stack.push_async_callback(server.drain, 0)
        site = Site(node, server, await node.push_image("a", "v1"), backend)

        if setup != "direct":
            (site.address,) = free_addresses(1)
            make_certificate(directory / "registry.pem", directory / "registry.pem.key")
            site.tls = ssl.create_default_context(cafile=directory / "registry.pem")
            # With one backend, the next client gets the attacker's connection. This backend has no health endpoint.
            config = re.sub(r".*10\.0\.1\.2.*\n|(?<=:5000) check", "", SETUPS[setup])
            config = localize(config, site.address, backend, directory)
            stack.enter_context(running_proxy(setup.partition("-")[0], config, site.address, directory))
        yield site


@pytest.mark.parametrize("setup", SETUPS)
@on_uvloop
async def test_no_attack_hides_a_request_or_affects_the_next_client(setup: str, tmp_path: Path) -> None:
    attacks: dict[str, Attack | bytes] = {}
    if setup not in ("nginx-h2", "haproxy-forwarded"):  # These frame HTTP/1.1 as "nginx" and "haproxy" do.
        attacks.update(ATTACKS)
    if setup != "direct":
        attacks.update(smuggling.FORGERIES)
    if setup.endswith("h2"):
        attacks.update(HTTP2_ATTACKS)

    async with running_site(setup, tmp_path) as site:
        effects = {}
        for name, attack in attacks.items():
            try:
                effects[name] = await site.attack(attack)
            except TimeoutError:
                effects[name] = "the connection hung"
    assert {name: effect for name, effect in effects.items() if effect} == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "ignored_header", "attack"),
    [
        ("direct", b"content-length", f"CL.TE {smuggling.CHUNKED!r}"),
        ("direct", b"transfer-encoding", f"TE.CL {smuggling.CHUNKED!r}"),
        ("direct", b"content-length", "late body POST /v2/"),
        ("nginx", b"content-length", "CL.0 POST /v2/"),
        ("haproxy", b"content-length", "CL.0 POST /v2/"),
        ("haproxy-forwarded", b"content-length", "CL.0 POST /v2/"),
        ("nginx-h2", b"content-length", "H2.0"),
        ("haproxy-h2", b"content-length", "H2.0"),
    ],
)
@on_uvloop
async def test_server_that_ignores_a_framing_header_is_detected(
    setup: str, ignored_header: bytes, attack: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    parse = HttpConnection._parse

    def parse_without_header(connection: HttpConnection, data: bytes) -> None:
        parse(connection, re.sub(ignored_header, b"ignored", bytes(data), flags=re.IGNORECASE))

    monkeypatch.setattr(HttpConnection, "_parse", parse_without_header)
    async with running_site(setup, tmp_path) as site:
        # A proxy drops the hidden request if it gets the response before it has sent the body.
        effects = [await site.attack(ATTACKS.get(attack) or HTTP2_ATTACKS[attack]) for _ in range(5)]
    assert SMUGGLED in effects


@pytest.mark.slow
@pytest.mark.parametrize("setup", ["nginx", "haproxy-h2"])
@on_uvloop
async def test_server_that_leaves_a_response_for_the_next_client_is_detected(
    setup: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This also shows that the proxy reuses the attacker's connection for the next client."""
    write = SocketWriter.write
    attacked: set[SocketWriter] = set()

    def write_leftover(writer: SocketWriter, response: bytes) -> None:
        write(writer, b"HTTP/1.1 204 No Content\r\n\r\n" if writer in attacked else response)
        if b"attacker" in response:
            attacked.add(writer)

    monkeypatch.setattr(SocketWriter, "write", write_leftover)
    attack = Attack(head(b"HEAD " + MANIFEST, b"X-Request-Id: attacker"))
    async with running_site(setup, tmp_path) as site:
        effects = [await site.attack(attack) for _ in range(5)]
    assert DESYNCHRONIZED in effects
