"""Tests for `/healthz` on the registry address."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, cast
from unittest.mock import Mock

import apsw
import httpx
import pytest

from consensus.system import sqlite
from node.access import UNRESTRICTED, NoAuthentication
from node.api.health import READ_WAIT_SECONDS, HealthProbe
from node.api.node_health import OK
from node.api.oci.app import create_app
from node.api.oci.context import AccessControl
from node.config.schema import Config, RegistryConfig
from node.errors import StateUnconfirmed
from node.metadata.lease_reads import read_options
from node.metadata.rpc import MetadataStatus
from node.schemas.status import CheckResult
from tests.support.virtual_time import on_virtual_time


@dataclass
class FakeNode:
    """The gateway's health and its reads. `unhealthy` is None if the metadata server does not respond."""

    registry: str = OK
    unhealthy: str | None = ""
    maintenance: str = ""
    read_error: Exception | None = None
    read_seconds: float = 0.0
    reads: int = 0
    checks: tuple[CheckResult, ...] = ()
    withdrawal: str = ""
    has_peers: bool = True
    launch = Mock(config=Config(registry=RegistryConfig(max_staleness_seconds=60)))

    def reported_checks(self) -> tuple[CheckResult, ...]:
        return self.checks

    async def metadata_status(self, *, fresh: bool) -> MetadataStatus | None:
        assert fresh
        return None if self.unhealthy is None else MetadataStatus(1, 1, 1, 1, 1, "eu", False, unhealthy=self.unhealthy)

    def read_state(self, query: object) -> str:
        if isinstance(self.read_error, sqlite.Error):
            raise self.read_error
        return self.maintenance

    async def read(self, query: object) -> None:
        options = read_options.get()
        assert options
        assert not options.never_stale
        self.reads += 1
        await asyncio.sleep(self.read_seconds)
        if self.read_error:
            raise self.read_error


@asynccontextmanager
async def client_of(node: FakeNode) -> AsyncIterator[httpx.AsyncClient]:
    probe = HealthProbe(
        cast(Any, node),
        cast(Any, node),
        Mock(read_blocking=node.read_state),
        withdrawal=lambda: node.withdrawal,
        has_peers=lambda: node.has_peers,
    )
    app = create_app(
        Mock(), config=Config(), access_control=AccessControl(NoAuthentication(UNRESTRICTED)), health=probe
    )
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://registry") as client:
        yield client


@pytest.mark.parametrize(
    ("node", "cluster", "local"),
    [
        (FakeNode(), 200, 200),
        (FakeNode(unhealthy="no quorum"), 503, 200),
        (FakeNode(unhealthy=None), 503, 200),
        (FakeNode(maintenance="drained"), 503, 200),
        (FakeNode(read_seconds=8.0), 200, 200),  # The gateway's first probe arrives during an election.
        (FakeNode(read_seconds=8.0, unhealthy="no quorum"), 503, 503),
        (FakeNode(read_error=StateUnconfirmed("secret")), 200, 503),  # A long election, without stale reads.
        (FakeNode(read_error=StateUnconfirmed("secret"), unhealthy="no quorum"), 503, 503),
        (FakeNode(read_error=apsw.IOError("secret")), 503, 503),
        (FakeNode(registry="draining"), 503, 503),
        (FakeNode(withdrawal="the store check has failed"), 503, 200),
        (FakeNode(checks=(CheckResult("store", "failed", "secret"),)), 200, 200),  # No other member is well.
        (FakeNode(checks=(CheckResult("store", "failed", "secret"),), has_peers=False), 503, 503),
        (FakeNode(checks=(CheckResult("store", "degraded", "secret"),), has_peers=False), 200, 200),
        (FakeNode(checks=(CheckResult("state", "failed", "secret"),)), 503, 503),
    ],
)
@on_virtual_time
async def test_only_the_default_scope_needs_a_quorum(node: FakeNode, cluster: int, local: int) -> None:
    async with client_of(node) as client:
        for query, status in (("", cluster), ("?scope=cluster", cluster), ("?scope=local", local)):
            response = await client.get(f"/healthz{query}", headers={"meridian-consistency": "linearizable"})
            assert (response.status_code, response.headers["cache-control"]) == (status, "no-store")
            assert response.json().keys() == ({"status"} if status == 200 else {"status", "reason"})
            assert response.headers["meridian-region"] == "local"
            assert "secret" not in response.text
            assert (await client.head(f"/healthz{query}")).status_code == status
        assert (await client.get("/healthz?scope=region")).status_code == 400


@on_virtual_time
async def test_probes_share_a_slow_read_and_do_not_wait_for_it() -> None:
    node, loop = FakeNode(), asyncio.get_running_loop()
    async with client_of(node) as client:

        async def statuses() -> set[int]:
            started_at = loop.time()
            responses = await asyncio.gather(*(client.get("/healthz?scope=local") for _ in range(10)))
            assert loop.time() - started_at <= READ_WAIT_SECONDS + 0.01 < 1
            return {response.status_code for response in responses}

        assert await statuses() == {200}
        node.reads, node.read_seconds, node.read_error = 0, 8.0, StateUnconfirmed("no leader")
        assert (await statuses(), await statuses(), node.reads) == ({200}, {200}, 1)
        await asyncio.sleep(8)
        assert await statuses() == {503}
        node.read_seconds, node.read_error = 0.0, None
        await asyncio.sleep(8)
        assert await statuses() == {200}


@pytest.mark.parametrize(("pause_seconds", "status"), [(10, 200), (70, 503)])
@on_virtual_time
async def test_earlier_read_counts_only_while_stale_reads_are_allowed(pause_seconds: int, status: int) -> None:
    node = FakeNode()
    async with client_of(node) as client:
        assert (await client.get("/healthz?scope=local")).status_code == 200
        await asyncio.sleep(pause_seconds)
        node.unhealthy = None
        node.read_seconds = 8.0
        assert (await client.get("/healthz?scope=local")).status_code == status
