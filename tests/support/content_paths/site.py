"""A node with everything around it that content can come from or go to."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

import httpx
from click.testing import CliRunner

from node.cli.main import cli
from node.management.controllers import ControllerContext
from tests.support.access import Credentials, RealServer, SecuredNode, headers_of
from tests.support.console.client import console_node
from tests.support.gateway.controllers import controller_context
from tests.support.gateway.node import serving
from tests.support.management import Json, ManagedNode, document, managed_node
from tests.support.security.images import Pushable
from tests.support.security.node import ScanningNode


@dataclass
class Site:
    """A node in the region `eu`, with authentication and the production HTTP server.

    Attributes:
        robot: The credentials with which the methods send requests, except for `push`.
        restrictions: The resources that `restrict` applies.
        first_cursor: The cursor of the last event before `restrict`.
    """

    directory: Path
    node: SecuredNode
    server: RealServer
    stack: AsyncExitStack
    robot: Credentials
    restrictions: list[Json] = field(default_factory=list)
    first_cursor: str = "0"

    async def restrict(self) -> None:
        """End the preparations: apply the restrictions, and forget the audit records so far."""
        await self.node.admin.node.commit_pending()
        if self.restrictions:
            await self.node.admin.apply(*self.restrictions)
        self.node.audited.clear()
        self.first_cursor = (await self.node.admin.get("/events", after="latest"))["cursor"]

    async def recorded(self) -> set[tuple[str, str]]:
        """Return the type and the repository of each audit record and event since `restrict`."""
        events = await self.node.admin.items("/events", after=self.first_cursor)
        requests = {(str(record.type), record.repository) for record in self.node.audited}
        return requests | {(event["type"], event.get("repository", "")) for event in events}

    async def push(self, repository: str, image: Pushable, tag: str = "v1") -> None:
        await ScanningNode(self.node.admin).push(repository, image, tag)

    async def has_tag(self, repository: str, tag: str = "v1") -> bool:
        response = await self.node.admin.client.get(f"/repositories/{repository}/tags")
        return response.is_success and tag in [item["name"] for item in response.json()["items"]]

    async def send(self, method: str, path: str, content: bytes = b"", media_type: str = "") -> httpx.Response:
        """Send a request to the OCI API. It must succeed or be denied."""
        headers = headers_of(self.robot) | ({"content-type": media_type} if media_type else {})
        response = await self.server.send(path, headers, method, content)
        assert response.is_success or response.status_code in (401, 403), response.text
        return response

    async def call(self, method: str, path: str, **fields: object) -> httpx.Response:
        """Send a request to the management API. It must be valid."""
        response = await self.node.call(self.robot, method, path, **fields)
        assert response.is_success or response.status_code in (403, 404, 409), response.text
        return response

    async def configure(self, kind: str, **spec: object) -> bool:
        """Create the resource `test`, and return whether the robot may do that."""
        return (await self.call("POST", "/apply", resources=[document(kind, "test", spec)])).is_success

    async def command(self, *arguments: str) -> bool:
        """Run a CLI command, and return whether it succeeded."""
        variables = {
            "MERIDIAN_SERVER": str(self.server.client.base_url),
            "MERIDIAN_USERNAME": self.robot[0],
            "MERIDIAN_PASSWORD": self.robot[1],
            "XDG_CONFIG_HOME": str(self.directory / "config"),
            "DOCKER_CONFIG": str(self.directory / "docker"),
        }
        result = await asyncio.to_thread(CliRunner().invoke, cli, arguments, env=variables, catch_exceptions=False)
        assert result.exit_code in (0, 1), result.output
        return result.exit_code == 0

    def context(self, controller: str) -> ControllerContext:
        services = self.node.services
        context = controller_context(self.node.admin, controller)
        return replace(context, audit=services.audit, artifacts=services.registry.artifacts)

    async def other_registry(self) -> tuple[ManagedNode, str]:
        """Start a second registry without authentication, and return it with its URL."""
        directory = self.directory / "other"
        (directory / "state").mkdir(parents=True)
        (directory / "blobs").symlink_to(self.node.admin.node.directory / "blobs")  # A new store is slow to create.
        other = await self.stack.enter_async_context(managed_node(directory))
        port = await self.stack.enter_async_context(serving(other.node))
        return other, f"http://127.0.0.1:{port}"

    async def cache(self, url: str) -> None:
        """Make every repository a cache of the registry at `url`."""
        await self.node.admin.apply(document("Upstream", "other", {"url": url, "prefix": ""}))


@asynccontextmanager
async def open_site(data_dir: Path) -> AsyncIterator[Site]:
    """Run a site whose robot is an administrator."""
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(console_node(data_dir))
        server = await stack.enter_async_context(node.real_server())
        yield Site(data_dir.parent, node, server, stack, await node.robot("client", "admin", "**"))
