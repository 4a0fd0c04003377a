"""A forward proxy on loopback that requires a password, and servers that only it can find by name."""

from __future__ import annotations

import base64
import selectors
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from socketserver import StreamRequestHandler, TCPServer, ThreadingTCPServer
from urllib.parse import urlsplit

import pytest

from node import network, outbound
from node.config.outbound import OutboundConfig
from tests.support.certificates import make_certificate

PASSWORD = "hunter2"
AUTHORIZATION = "Basic " + base64.b64encode(f"me:{PASSWORD}".encode()).decode()


class ForwardProxy(ThreadingTCPServer):
    """A proxy for which every host is 127.0.0.1. `requests` has the method and the target of each request."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.url = f"http://me:{PASSWORD}@{self.address}"
        self.requests: list[str] = []


class _Handler(StreamRequestHandler):
    server: ForwardProxy
    rbufsize = 0

    def handle(self) -> None:
        method, target, _ = self.rfile.readline().decode().split()
        headers = list(iter(lambda: self.rfile.readline().decode().strip(), ""))
        self.server.requests.append(f"{method} {target}")
        if f"Proxy-Authorization: {AUTHORIZATION}" not in headers:
            self.wfile.write(b"HTTP/1.1 407 No\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            return

        url = urlsplit(f"//{target}" if method == "CONNECT" else target)
        if url.port in (None, 443):
            self.wfile.write(b"HTTP/1.1 502 No\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            return

        with socket.create_connection(("127.0.0.1", url.port)) as origin, suppress(ConnectionError):
            if method == "CONNECT":
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            else:
                kept = [line for line in headers if not line.lower().startswith(("proxy-", "connection:"))]
                first_line = f"{method} {url.path}{'?' if url.query else ''}{url.query} HTTP/1.1"
                origin.sendall("\r\n".join([first_line, *kept, "Connection: close", "", ""]).encode())
            _relay(self.connection, origin)


def _relay(client: socket.socket, origin: socket.socket) -> None:
    with selectors.DefaultSelector() as selector:  # select.select fails for descriptors above 1023.
        selector.register(client, selectors.EVENT_READ, data=(client, origin))
        selector.register(origin, selectors.EVENT_READ, data=(origin, client))
        while True:
            for key, _ in selector.select():
                source, destination = key.data
                data = source.recv(65536)
                if not data:
                    return
                destination.sendall(data)


@contextmanager
def serving[Server: TCPServer](server: Server) -> Iterator[Server]:
    """Run a server in a thread for the duration of the block."""
    with server:
        threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def use_tls(server: TCPServer, directory: Path, name: str) -> Path:
    """Give a server that has not started a certificate for a name, and return the file of its CA."""
    certificate = directory / f"{name}.crt"
    key = directory / f"{name}.key"
    make_certificate(certificate, key, name=name, hosts=[name])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    return certificate


@pytest.fixture
def direct_network(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Start a test without a proxy, and undo its calls of `network.configure`."""
    for name in ("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.lower(), raising=False)
    outbound._lookups.clear()
    network.configure(OutboundConfig())
    yield
    network.configure(OutboundConfig())
