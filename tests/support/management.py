"""Runs a standalone node with its management API inside the test process, on a real log and state."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import httpx

from node.access import UNRESTRICTED, Caller, NoAuthentication
from node.api.management.app import ManagementApp, with_management
from node.features.loaded import KINDS, OPERATIONS
from node.management.operation import PREFIX
from node.management.services import Services
from node.resources.keys import Keyring
from node.resources.kinds import ResourceKind
from node.resources.singletons import with_resets
from node.telemetry.audit import Auditor, no_audit
from tests.support.gateway.node import InProcessNode, healthy, in_process_node

BASE_URL = f"http://localhost{PREFIX}"

Json = dict[str, Any]


@dataclass
class ManagedNode:
    """An in-process node and its management API.

    Attributes:
        node: The registry, through which a test pushes images.
        app: The application of the registry address. `socket_app` is that of the Unix socket.
        client: A loopback client of `app`. Its paths are relative to /api/v1.
    """

    node: InProcessNode
    services: Services
    keyring: Keyring
    app: ManagementApp
    socket_app: ManagementApp
    client: httpx.AsyncClient

    async def get(self, path: str, **parameters: Any) -> Json:
        """Send a GET request, which must succeed, and return the response body."""
        return _body(await self.client.get(path, params=parameters))

    async def post(self, path: str, **fields: Any) -> Json:
        """Send a POST request, which must succeed, and return the response body."""
        return _body(await self.client.post(path, json=fields))

    async def apply(self, *documents: Json, **options: Any) -> Json:
        """Apply resources, which must succeed, and return the result."""
        return _body(await self.try_apply(*documents, **options))

    async def change_settings(self, **fields: Any) -> Json:
        """Replace some fields or whole sections of ClusterSettings, keep the others, and return the result."""
        response = await self.client.get("/resources/ClusterSettings/default")
        current = response.json().get("spec", {})
        return await self.apply(document("ClusterSettings", "default", with_resets(current, current | fields)))

    async def try_apply(self, *documents: Json, **options: Any) -> httpx.Response:
        """Apply resources and return the response, whatever its status."""
        return await self.client.post("/apply", json={"resources": documents, **options})

    async def pages(self, path: str, **parameters: Any) -> list[list[Json]]:
        """Follow the `next` cursors of a list to its end, and return the items of each page."""
        pages = [await self.get(path, **parameters)]
        while pages[-1]["next"] is not None:
            pages.append(await self.get(path, **parameters | {"after": pages[-1]["next"]}))
        return [page["items"] for page in pages]

    async def items(self, path: str, **parameters: Any) -> list[Json]:
        """Return the items on all pages of a list."""
        return [item for page in await self.pages(path, **parameters) for item in page]


@asynccontextmanager
async def managed_node(
    directory: Path,
    *,
    kinds: Sequence[ResourceKind[Any]] = (),
    auditor: Auditor = no_audit,
    caller: Caller = UNRESTRICTED,
    **sections: dict[str, Any],
) -> AsyncIterator[ManagedNode]:
    """Run the node `eu-1` in the region `eu`, without controllers, for the duration of the block.

    `kinds` are added to the resource kinds of the product. `caller` applies to the management API only. `sections`
    overrides keys of the default configuration.
    """
    sections["node"] = {"name": "eu-1", "region": "eu", "data_dir": str(directory), **sections.get("node", {})}
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(
            in_process_node(
                directory,
                caller=UNRESTRICTED,
                auditor=auditor,
                kinds=(*KINDS, *kinds),
                deadline_seconds=10,
                **sections,
            )
        )
        services = replace(
            node.gateway.services,
            authenticator=NoAuthentication(caller),
            logins=None,
            audit=no_audit,
            check_health=healthy,
        )
        app = ManagementApp(services, OPERATIONS, node.recorder)
        socket_app = ManagementApp(services, OPERATIONS, node.recorder, trusted=True)
        client = await stack.enter_async_context(api_client(with_management(node.app, app)))
        yield ManagedNode(node, services, services.keyring, app, socket_app, client)


def api_client(app: Any, address: str = "127.0.0.1") -> httpx.AsyncClient:
    """Return a client of an ASGI application that appears to connect from `address`. It cannot read endless streams."""
    return httpx.AsyncClient(transport=httpx.ASGITransport(app=app, client=(address, 50_000)), base_url=BASE_URL)


def document(kind: str, name: str, spec: Json | None = None, **fields: Any) -> Json:
    """Return a resource document."""
    return {"kind": kind, "name": name, "spec": spec or {}, **fields}


def drill_summary(**fields: Any) -> Json:
    """Return the summary of a drill that passed, as the `report` of its progress. `fields` replace its fields."""
    return {
        "drill": "region-loss",
        "passed": True,
        "started": "2026-01-01T00:00:00.000Z",
        "seconds": 40.5,
        "pull_rto_seconds": 1.5,
        "push_rto_seconds": 4.5,
        "acknowledged_pushes": 120,
        "lost_tags": 0,
        "unavailable_blobs": 0,
        "objectives": [{"name": "Push recovery time (RTO)", "measured": "4.5 s", "limit": "15 s", "passed": True}],
        "faults": [{"title": "kill eu", "phases": {"detection": 2.0, "lease expiry": 2.5}}],
        "errors": [],
        "rpo_seconds": 0.0,
        "file_digest": None,
        "uses_dns": False,
    } | fields


def drill_progress(**fields: Any) -> Json:
    """Return the progress of a running drill, as `PUT /drill-runs/{id}` takes it. `fields` replace its fields."""
    timeline = [
        {"seconds": 8, "type": "fault", "text": "fault: kill eu"},
        {"seconds": 8, "type": "failing", "text": "pushes of the client eu fail or hang", "probe": "eu pushes"},
        {"seconds": 10, "type": "leader", "text": "the new leader is us-1 in region us"},
        {"seconds": 12.5, "type": "recovered", "text": "pushes of the client eu succeed again", "probe": "eu pushes"},
    ]
    progress = {"drill": "region-loss", "regions": ["eu"], "seconds": 20, "probes": ["eu pushes"], "timeline": timeline}
    return progress | fields


def problems(response: httpx.Response, status: int = 400) -> dict[str, str]:
    """Check that a response is an error with this status, and return its messages, keyed by their fields."""
    assert (response.status_code, response.headers["content-type"]) == (status, "application/json"), response.text
    return {error.get("field", ""): error["message"] for error in response.json()["errors"]}


def _body(response: httpx.Response) -> Json:
    assert response.is_success, response.text
    return dict(response.json())
