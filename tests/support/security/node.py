"""Runs the controllers of scanning on an in-process node."""

from __future__ import annotations

import asyncio
import importlib
import io
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest

from consensus.db import files
from node.features.security.advisories import matching
from node.features.security.inspection.sandbox import IsolatedCall, ProcessLimits
from node.features.security.scanning import planner, worker
from tests.support.gateway.node import CLUSTER_ID
from tests.support.management import Json, ManagedNode, managed_node
from tests.support.security.catalog import use_recordings
from tests.support.security.feeds import import_records, is_matched, running_controller
from tests.support.security.images import Pushable
from tests.support.waiting import until

CONTROLLERS = (planner.CONTROLLER, worker.CONTROLLER, matching.CONTROLLER)


@dataclass
class ScanningNode:
    """The operations of tests on a node, whether or not its controllers run."""

    api: ManagedNode

    async def push(self, repository: str, item: Pushable, tag: str = "") -> str:
        """Push an image, index or attachment, and return its digest."""
        for child in item.children:
            await self.push(repository, child)
        for blob in item.blobs:
            await self.api.node.push_blob(repository, blob)
        reference = tag or item.tag or item.digest
        response = await self.api.node.push_manifest(repository, reference, item.manifest, media_type=item.media_type)
        assert response.status_code == 201, response.text
        return item.digest

    async def pull(self, repository: str, reference: str, method: str = "GET") -> httpx.Response:
        """Request a manifest."""
        return await self.api.node.client.request(method, f"/v2/{repository}/manifests/{reference}")

    async def refusal(self, repository: str, reference: str) -> str:
        """Pull a manifest, and return the message of the 403, or "" if it is served."""
        response = await self.pull(repository, reference)
        assert response.status_code in (200, 403), response.text
        return "" if response.status_code == 200 else str(response.json()["errors"][0]["message"])

    async def advise(self, *records: dict[str, Any]) -> None:
        """Import OSV records, and wait until all packages have been matched against them."""
        await import_records(self.api, *records)
        await until(lambda: self.api.services.read(is_matched))

    async def report(self, repository: str, reference: str) -> Json:
        """Wait until an image's scans have ended, without requesting any, and return its report."""
        reports: list[Json] = []

        async def is_final() -> bool:
            reports.append(await self.api.get(f"/scans/{repository}", reference=reference))
            return reports[-1]["status"] != "pending" and not reports[-1]["in_progress"]

        await until(is_final)
        return reports[-1]

    async def scan(self, repository: str, reference: str, *, rescan: bool = False) -> Json:
        """Request a scan, and return its report."""
        await self.api.post(f"/scans/{repository}", reference=reference, rescan=rescan)
        return await self.report(repository, reference)

    @asynccontextmanager
    async def controllers(self) -> AsyncIterator[None]:
        """Run the controllers. The block ends with the error of one that fails."""
        async with AsyncExitStack() as stack:
            for each in CONTROLLERS:
                await stack.enter_async_context(running_controller(self.api, each))
            yield


def speed_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inspect content in this process instead of starting one for each call, and use syft's recorded reports."""

    async def run(
        call: IsolatedCall[Any, Any],
        request: Any,
        scratch: Path,
        limits: ProcessLimits,
        stream: AsyncIterable[bytes] | None = None,
    ) -> Any:
        content = b"".join([chunk async for chunk in stream]) if stream else b""
        module, _, name = call.target.partition(":")
        function = getattr(importlib.import_module(f"node.features.security.inspection.{module}"), name)
        return await asyncio.to_thread(function, request, io.BufferedReader(io.BytesIO(content)))

    monkeypatch.setattr(IsolatedCall, "run", run)
    use_recordings(monkeypatch)


@asynccontextmanager
async def scanning_node(
    directory: Path, monkeypatch: pytest.MonkeyPatch, *, is_upgraded: bool = True
) -> AsyncIterator[ScanningNode]:
    """Run a node with its controllers and `speed_up`. An asynchronous fixture can yield it.

    The node starts at the highest cluster version, or without `is_upgraded` at the lowest.
    """
    speed_up(monkeypatch)
    if not is_upgraded:
        files.create(directory / "state", CLUSTER_ID)
    async with managed_node(directory) as api:
        started, stopping = asyncio.Event(), asyncio.Event()

        async def run() -> None:  # A fixture's two halves run in different tasks, which a TaskGroup does not allow.
            async with ScanningNode(api).controllers():
                started.set()
                await stopping.wait()

        task = asyncio.create_task(run())
        await started.wait()
        try:
            yield ScanningNode(api)
        finally:
            stopping.set()
            await task
