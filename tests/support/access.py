"""Runs a standalone node with authentication inside the test process. `chaos.harness.access` is for real nodes."""

from __future__ import annotations

import base64
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import httpx
import pytest
from starlette.types import ASGIApp, Receive, Scope, Send

from chaos.harness.access import binding
from consensus.system import clock
from node.api.management.app import ManagementApp, with_management
from node.api.oci.app import OciApp, create_app
from node.features.loaded import OPERATIONS
from node.http.forwarded import TrustedProxies
from node.http.server import HttpServer
from node.management.services import Services
from node.telemetry.audit import AuditType
from tests.support.gateway.node import healthy
from tests.support.management import ManagedNode, document, managed_node

Credentials = tuple[str, str]
Sender = Credentials | dict[str, str] | None  # Basic credentials, headers, or an anonymous client.


class Audited(NamedTuple):
    type: AuditType
    principal: str
    address: str
    repository: str
    fields: dict[str, str]


@dataclass
class RealServer:
    """A client of the production HTTP server. `app_requests` counts the requests that the fast path did not serve."""

    app: ASGIApp
    client: httpx.AsyncClient
    app_requests: int = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.app_requests += 1
        await self.app(scope, receive, send)

    async def send(self, target: str, sender: Sender, method: str = "GET", content: bytes = b"") -> httpx.Response:
        """Send a request whose path and query are not normalized."""
        return await self.client.request(
            method, "/", headers=headers_of(sender), content=content, extensions={"target": target.encode()}
        )

    async def send_on_both_paths(self, target: str, sender: Sender, method: str = "GET") -> httpx.Response:
        """Send a request with and without a header that disables the fast path, and check that the results agree."""
        slow = await self.send(target, {**headers_of(sender), "meridian-explain": "1"}, method)
        before, fast = self.app_requests, await self.send(target, sender, method)
        assert (fast.status_code, fast.content) == (slow.status_code, slow.content), target
        assert fast.status_code != 200 or self.app_requests == before, "the fast path was not used"
        return fast


@dataclass
class SecuredNode:
    """A node with auth.mode "rbac".

    Attributes:
        admin: The same node without authentication, through which a test applies resources and pushes images.
        client: A client of both authenticated APIs, without credentials. Its paths are absolute.
        audited: The records that would be written to the audit files.
    """

    admin: ManagedNode
    services: Services
    registry_app: OciApp
    app: ASGIApp
    client: httpx.AsyncClient
    audited: list[Audited]

    async def robot(self, name: str, role: str = "", *repositories: str, **spec: Any) -> Credentials:
        """Create a robot, with the binding `robot-NAME` if it has a role."""
        bindings = [binding(f"robot-{name}", f"robot:{name}", role, *repositories)] if role else []
        await self.admin.apply(document("Robot", name, spec), *bindings)
        key = await self.admin.post(f"/robots/{name}/keys")
        return key["username"], key["secret"]

    async def user(self, name: str, role: str = "", *repositories: str) -> Credentials:
        """Create a local user, with the binding `user-NAME` if it has a role."""
        bindings = [binding(f"user-{name}", f"user:{name}", role, *repositories)] if role else []
        await self.admin.apply(document("User", name), *bindings)
        password = f"the password of {name}"
        (await self.admin.client.put(f"/users/{name}/password", json={"password": password})).raise_for_status()
        return name, password

    async def bearer(self, credentials: Credentials | None, *scopes: str) -> dict[str, str]:
        """Get a token, and return the headers that send it."""
        response = await self.client.get("/token", params={"scope": scopes}, auth=credentials or httpx.Auth())
        assert response.status_code == 200, response.text
        return {"authorization": f"Bearer {response.json()['token']}"}

    async def pull(self, repository: str, sender: Sender) -> int:
        """Request the manifest with the tag v1, and return the status."""
        return (await self.client.get(f"/v2/{repository}/manifests/v1", headers=headers_of(sender))).status_code

    async def call(self, sender: Sender, method: str, path: str, **fields: Any) -> httpx.Response:
        """Send a management request. `path` is relative to /api/v1, and `fields` form the body or the query."""
        arguments: dict[str, Any] = {"json" if method in ("POST", "PUT") else "params": fields}
        return await self.client.request(method, f"/api/v1{path}", headers=headers_of(sender), **arguments)

    async def log_in(self, credentials: Credentials) -> tuple[dict[str, str], str]:
        """Start a session, and return the headers that send its unlimited access token, and its refresh token."""
        parameters = {"scope": "registry:api:*", "offline_token": "true"}
        body = (await self.client.get("/token", params=parameters, auth=credentials)).raise_for_status().json()
        return {"authorization": f"Bearer {body['token']}"}, body["refresh_token"]

    async def refresh(self, token: str, scope: str = "") -> httpx.Response:
        """Exchange a refresh token."""
        form = {"grant_type": "refresh_token", "refresh_token": token, "scope": scope}
        return await self.client.post("/token", data=form)

    def client_at(self, address: str) -> httpx.AsyncClient:
        """Return a client that appears to connect from an IP address."""
        return _client(self.app, address)

    @asynccontextmanager
    async def real_server(self) -> AsyncIterator[RealServer]:
        """Serve the node as `serving` does, and yield a client of it."""
        async with AsyncExitStack() as stack:
            server = RealServer(self.app, httpx.AsyncClient(verify=False, trust_env=False, timeout=60))
            server.client.base_url = httpx.URL(await stack.enter_async_context(replace(self, app=server).serving()))
            await stack.enter_async_context(server.client)
            yield server

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[str]:
        """Serve the node with the production HTTP server and its fast path, and yield its URL."""
        listener = socket.create_server(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        config = self.services.config
        proxies = TrustedProxies(config.http)
        server = HttpServer(self.app, config.limits, fast_path=self.registry_app.fast_path, proxies=proxies)
        await server.start(listener)
        try:
            yield url
        finally:
            await server.drain(1)


@asynccontextmanager
async def secured_node(directory: Path, **sections: Any) -> AsyncIterator[SecuredNode]:
    """Run the node for the duration of the block. `sections` overrides keys of the default configuration."""
    audited: list[Audited] = []

    def audit(type_: AuditType, principal: str, address: str, repository: str = "", **fields: str) -> None:
        audited.append(Audited(type_, principal, address, repository, fields))

    sections["auth"] = {"mode": "rbac", **sections.get("auth", {})}
    async with AsyncExitStack() as stack:
        admin = await stack.enter_async_context(managed_node(directory, auditor=audit, **sections))
        node = admin.node
        services = replace(node.gateway.services, check_health=healthy)
        control = node.gateway.access_control
        registry = create_app(node.registry, config=node.config, access_control=control, observe=node.recorder)
        app = with_management(registry, ManagementApp(services, OPERATIONS, node.recorder))
        client = await stack.enter_async_context(_client(app, "192.0.2.1"))
        yield SecuredNode(admin, services, registry, app, client, audited)


def headers_of(sender: Sender) -> dict[str, str]:
    """Return the headers with which a sender authenticates."""
    if isinstance(sender, tuple):
        return {"authorization": f"Basic {base64.b64encode(':'.join(sender).encode()).decode()}"}
    return sender or {}


def advance_wall_clock(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Move the time by which credentials expire."""
    current = clock.wall_ms
    monkeypatch.setattr(clock, "wall_ms", lambda: current() + int(1000 * seconds))


def set_throttle_clock(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Stop the clock of rate limits at a time, so that no allowance is regained on a slow machine."""
    monkeypatch.setattr("node.auth.throttle.clock", SimpleNamespace(monotonic=lambda: 1000.0 + seconds))


def _client(app: ASGIApp, address: str) -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(app, client=(address, 50_000)), base_url="http://registry")
