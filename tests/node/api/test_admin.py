"""Tests for the admin API's liveness, readiness and status endpoints."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import msgspec
import pytest
from starlette.routing import Route

from consensus.errors import LogUnavailable
from consensus.log.standalone import StandaloneLog
from consensus.model.names import StoreId
from consensus.replica import Replica
from consensus.state.machine import StateMachine
from consensus.state.read.view import StateReader
from node.api.admin import create_admin_app
from node.api.node_health import OK, UNHEALTHY_CACHE_SECONDS, GatewayStorage, Health
from node.config.schema import ClusterConfig
from node.features.loaded import OPERATIONS
from node.health.checks import PASSED, Check, Outcome
from node.metadata.rpc import MetadataClient, MetadataStatus, serve_metadata
from node.metadata.service import MetadataService
from node.runtime.launch import ProcessSpec
from tests.support.gateway.node import gateway_spec
from tests.support.storage.memory_store import MemoryStore, MemoryUploads
from tests.support.virtual_time import on_virtual_time


@asynccontextmanager
async def admin_client(spec: ProcessSpec) -> AsyncIterator[tuple[Health, httpx.AsyncClient]]:
    """Yield a gateway's health and a client for its admin API. This starts no metadata server."""
    metadata = MetadataClient(spec.metadata_socket)
    health = Health(spec, metadata)
    transport = httpx.ASGITransport(create_admin_app(health))
    async with httpx.AsyncClient(transport=transport, base_url="http://admin") as client:
        yield health, client
    await metadata.close()


def open_storage(directory: Path) -> GatewayStorage:
    StateMachine.open(directory / "state", "c" * 32).close()
    return GatewayStorage(StateReader(directory / "state"), MemoryUploads(MemoryStore(StoreId("0" * 32))))


async def test_node_without_state_or_metadata_server_is_live_but_not_ready(tmp_path: Path) -> None:
    async with admin_client(gateway_spec(tmp_path)) as (_, client):
        assert (await client.get("/livez")).status_code == 200
        response = await client.get("/readyz")
        assert response.status_code == 503
        assert response.json() == {
            "registry": "not serving yet",
            "state": "cannot be read",
            "metadata": "not responding",
            "load": "ok",
            "clock": "ok",
        }
        report = (await client.get("/status")).json()
        assert (report["region"], report["applied"], report["metadata_pid"], report["uploads"]) == (
            "eu",
            None,
            None,
            None,
        )


async def test_node_with_full_disk_is_still_ready(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    spec = gateway_spec(tmp_path)
    ready = asyncio.Event()
    log = StandaloneLog.open(tmp_path / "wal")
    storage = open_storage(tmp_path)
    state = StateMachine.open(tmp_path / "state", "c" * 32)
    try:
        async with (
            Replica.open(log, state) as replica,
            serve_metadata(service := MetadataService(replica), spec.metadata_socket),
            service.track_caught_up(ready.set),
            admin_client(spec) as (health, client),
        ):
            health.storage = storage
            await ready.wait()
            response = await client.get("/readyz")
            assert (response.status_code, response.json()["registry"]) == (503, "not serving yet")
            assert (await client.get("/readyz?exclude=state&exclude=registry")).status_code == 200
            health.registry = OK
            health.table.report(Check.DISK, Outcome("degraded", "uploads are rejected"), valid_seconds=600)
            response = await client.get("/readyz")
            assert response.status_code == 200
            assert "uploads are rejected" in response.json()["disk"]
            assert (await client.get("/livez")).status_code == 200
            report = (await client.get("/status")).json()
            assert (report["applied"], report["commit"], report["uploads"]) == (0, 0, 0)
            assert (report["term"], report["leader"]) == (1, "standalone")
            assert report["metadata_pid"] > 0
            metrics = await client.get("/metrics")
            assert metrics.status_code == 200
            assert metrics.headers["content-type"].startswith("text/plain")
            assert 'meridian_health_check{check="disk",state="degraded"} 1.0' in metrics.text
            assert 'meridian_health_check{check="disk",state="ok"} 0.0' in metrics.text
    finally:
        storage.reader.close()
        state.close()
        await log.close()


async def test_readyz_reports_unreadable_state(tmp_path: Path) -> None:
    async with admin_client(gateway_spec(tmp_path)) as (health, client):
        health.storage = open_storage(tmp_path)
        health.storage.reader.close()
        assert (await client.get("/readyz")).json()["state"] == "cannot be read"


async def test_unknown_path_is_404_and_wrong_method_is_405(tmp_path: Path) -> None:
    async with admin_client(gateway_spec(tmp_path)) as (_, client):
        assert (await client.get("/")).status_code == 404
        assert (await client.post("/livez")).status_code == 405


async def test_admin_address_is_read_only(tmp_path: Path) -> None:
    async with admin_client(gateway_spec(tmp_path)) as (health, client):
        routes = [
            (each.path, each.methods) if isinstance(each, Route) else each for each in create_admin_app(health).routes
        ]
        assert routes == [(path, {"GET", "HEAD"}) for path in ("/livez", "/readyz", "/metrics", "/status")]
        requests = [("PUT", "/meridian/v1/replication/policy"), ("POST", "/meridian/v1/cluster/leader")]
        for method, path in (*requests, *((each.method, each.path) for each in OPERATIONS)):
            assert (await client.request(method, path, json={})).status_code == 404, path


async def test_readyz_reports_why_metadata_server_stopped(tmp_path: Path) -> None:
    spec = gateway_spec(tmp_path)
    spec.unsupported_file.write_text("upgrade this node")
    async with admin_client(spec) as (_, client):
        response = await client.get("/readyz")
        assert (response.status_code, response.json()["metadata"]) == (503, "stopped: upgrade this node")


async def test_silent_supervisor_fails_livez_and_hides_its_expired_reports(tmp_path: Path) -> None:
    async with admin_client(gateway_spec(tmp_path)) as (health, client):
        health.table.report(Check.SUPERVISOR, PASSED, valid_seconds=600)
        health.table.report(Check.MAINTENANCE, Outcome("failed", "it hangs"), valid_seconds=600)
        assert (await client.get("/livez")).status_code == 200
        assert (await client.get("/readyz")).json()["maintenance"] == "it hangs"

        health.table.report(Check.SUPERVISOR, PASSED, valid_seconds=-1)
        assert (await client.get("/livez")).status_code == 503
        assert "maintenance" not in (await client.get("/readyz")).json()


async def test_readyz_prefers_the_cause_that_the_supervisor_reports(tmp_path: Path) -> None:
    async with admin_client(gateway_spec(tmp_path)) as (health, client):
        health.table.report(Check.METADATA, Outcome("failed", "its WAL is corrupt", "Rejoin."), valid_seconds=600)
        assert (await client.get("/readyz")).json()["metadata"] == "its WAL is corrupt. Rejoin."
        health.table.report(Check.METADATA, PASSED, valid_seconds=600)
        assert (await client.get("/readyz")).json()["metadata"] == "not responding"


def make_status(**changes: object) -> MetadataStatus:
    defaults = {"pid": 1, "applied": 5, "commit": 7, "first": 1, "term": 2, "leader": "us-1", "caught_up": True}
    return MetadataStatus(**{**defaults, **changes})  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("metadata", "ready", "cluster"),
    [
        (make_status(), True, "ok"),
        (make_status(caught_up=False, leader=None), False, "no leader: this member is not in contact with one"),
        (
            make_status(caught_up=False),
            False,
            "applied index 5, but the leader us-1 has not confirmed that it is the latest",
        ),
        (None, False, None),
    ],
)
async def test_cluster_check_reports_whether_member_is_caught_up(
    tmp_path: Path, metadata: MetadataStatus | None, ready: bool, cluster: str | None
) -> None:
    spec = gateway_spec(tmp_path)
    members = ClusterConfig(id="c" * 32, members=("a=127.0.0.1:1",))
    spec = msgspec.structs.replace(spec, config=msgspec.structs.replace(spec.config, cluster=members))
    health = Health(spec, FakeMetadataClient(metadata))
    health.registry = OK
    health.storage = open_storage(tmp_path)
    try:
        is_ready, checks = await health.readiness()
        assert (is_ready, checks.get("cluster")) == (ready, cluster)
        assert checks["metadata"] == ("ok" if metadata else "not responding")
        ready_for_pulls, _ = await health.readiness(["cluster"])
        assert ready_for_pulls == bool(metadata), "a partitioned region must keep serving pulls"
    finally:
        health.storage.reader.close()


async def test_standalone_node_is_not_ready_while_replaying_log(tmp_path: Path) -> None:
    health = Health(gateway_spec(tmp_path), FakeMetadataClient(make_status(caught_up=False)))
    ready, checks = await health.readiness()
    assert (ready, checks["metadata"]) == (False, "replaying the log: applied 5 of 7 entries")
    assert "cluster" not in checks


@on_virtual_time
async def test_unhealthy_status_is_cached_more_briefly_than_healthy_status(tmp_path: Path) -> None:
    """Each gateway has its own cache, and must not keep reporting "not ready" after another has reported "ready"."""
    metadata = FakeMetadataClient(make_status(caught_up=False))
    health = Health(gateway_spec(tmp_path), metadata)
    assert await health.metadata_status() == make_status(caught_up=False)
    metadata.preset_status = make_status()
    await asyncio.sleep(2 * UNHEALTHY_CACHE_SECONDS)
    assert await health.metadata_status() == make_status()
    metadata.preset_status = make_status(caught_up=False)
    assert await health.metadata_status() == make_status()


class FakeMetadataClient(MetadataClient):
    """A metadata client that returns a preset status, or fails if the status is None."""

    def __init__(self, preset_status: MetadataStatus | None) -> None:
        self.preset_status = preset_status

    async def status(self) -> MetadataStatus:
        if self.preset_status is None:
            raise LogUnavailable("the metadata server is not running")
        return self.preset_status
