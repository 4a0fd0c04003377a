"""Starts real registries for the tests of upstreams, mirrors and imports."""

from __future__ import annotations

import base64
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
from joserfc import jwt
from joserfc.jwk import ECKey
from joserfc.jws import JWSRegistry

from bench.harness import servers
from consensus.system import clock
from tests.support.certificates import make_certificate

USERNAME, PASSWORD = "puller", "upstream-secret"
BASIC = "Basic " + base64.b64encode(f"{USERNAME}:{PASSWORD}".encode()).decode()


class QuietHandler(BaseHTTPRequestHandler):
    """A request handler that keeps connections open and logs nothing."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def read_body(self) -> bytes:
        if self.headers["Transfer-Encoding"] != "chunked":
            return self.rfile.read(int(self.headers["Content-Length"] or 0))
        body = b""
        while chunk := self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2]:
            body += chunk
        return body

    def respond(self, status: int, body: bytes = b"", **headers: str) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002
        pass


class _Server(ThreadingHTTPServer):
    request_queue_size = 256

    def handle_error(self, *_: Any) -> None:
        """Ignore clients that disconnect."""


@contextmanager
def serving(handler: type[BaseHTTPRequestHandler], host: str = "127.0.0.1") -> Iterator[str]:
    """Serve HTTP on a free port, and yield `host:port`."""
    with _Server((host, 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"{host}:{server.server_port}"
        finally:
            server.shutdown()


@contextmanager
def running_registry(spec: servers.ServerSpec, directory: Path) -> Iterator[str]:
    """Start a registry such as `servers.DOCKER_REGISTRY` or `servers.ZOT`, and yield its `host:port`."""
    if not spec.installed:
        pytest.skip(f"{spec.program} is not installed")
    directory.mkdir(parents=True, exist_ok=True)
    with servers.start(spec, directory) as server:
        yield server.address


@contextmanager
def distribution_with_tokens(directory: Path) -> Iterator[str]:
    """Start CNCF Distribution with a token service that grants every scope to USERNAME, and nothing to others."""
    directory.mkdir(parents=True, exist_ok=True)
    certificate, key_file = directory / "token.crt", directory / "token.key"
    make_certificate(certificate, key_file)
    key = ECKey.import_key(key_file.read_text())
    header = {"alg": "ES256", "x5c": ["".join(certificate.read_text().splitlines()[1:-1])]}
    registry = JWSRegistry()
    registry.max_header_length = 4096

    class TokenService(QuietHandler):
        def do_GET(self) -> None:
            if self.headers["Authorization"] not in (BASIC, None):
                self.respond(401)
                return
            requested = " ".join(parse_qs(urlsplit(self.path).query).get("scope", ())).split()
            scopes = [each.split(":") for each in requested if self.headers["Authorization"]]
            access = [{"type": kind, "name": name, "actions": actions.split(",")} for kind, name, actions in scopes]
            now = clock.wall_ms() // 1000
            claims = {"iss": "test", "aud": "test", "sub": USERNAME, "exp": now + 300, "nbf": now - 5, "access": access}
            token = jwt.encode(header, claims, key, registry=registry)
            self.respond(200, json.dumps({"token": token, "expires_in": 300}).encode())

    with serving(TokenService) as tokens:
        settings = f'realm: "http://{tokens}/token", service: test, issuer: test, rootcertbundle: {certificate}'
        config = f"{servers.DISTRIBUTION}  relativeurls: true\nauth:\n  token: {{{settings}}}\n"
        spec = replace(servers.DOCKER_REGISTRY, config=config, ready_url="http://127.0.0.1:$port/")
        with running_registry(spec, directory) as address:
            yield address
