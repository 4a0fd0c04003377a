"""Draining a region of a real cluster, and `/healthz` during an election and without a quorum."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import IMAGE_MANIFEST, build_manifest, descriptor_of, digest_of
from chaos.harness.node import NodeProcess
from tests.support.cli import meridian
from tests.support.nodes import running_cluster
from tests.support.oci_client import push_layers, stream_blob
from tests.support.runbooks import runbook
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

MEMBERS = ("eu-1", "us-1", "ap-1")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    settings = {"eu-1": {"node.gateways": 2}}
    with running_cluster(tmp_path, *MEMBERS, gateways=1, settings=settings, relayed=()) as running:
        yield running


def health(node: NodeProcess, query: str = "") -> int:
    with node.client() as client:
        response = client.get(f"/healthz{query}")
    assert response.headers["meridian-region"] == node.directory.name[:2]
    return response.status_code


def waiting_for(node: NodeProcess) -> str:
    return "; ".join(node.api("/regions/eu/drain").json()["waiting_for"])


def push_until(node: NodeProcess, stop: threading.Event) -> list[bytes]:
    """Push and pull images without any retry, and return their blobs."""
    blobs: list[bytes] = []
    with node.client() as client:
        while not blobs or not stop.wait(0.02):
            blobs.append(blob := b"load %d" % len(blobs))
            client.post(
                "/v2/team/app/blobs/uploads/", params={"digest": digest_of(blob)}, content=blob
            ).raise_for_status()
            assert client.get(f"/v2/team/app/blobs/{digest_of(blob)}").content == blob
            url, manifest = "/v2/team/app/manifests/load", build_manifest(descriptor_of(blob), [])
            client.put(url, content=manifest, headers={"content-type": IMAGE_MANIFEST}).raise_for_status()
            assert client.get(url).content == manifest
    return blobs


@pytest.mark.timeout(300)
def test_drained_region_serves_its_clients_and_can_then_be_stopped(cluster: ProcessCluster) -> None:
    eu, us, ap = (cluster[name] for name in MEMBERS)
    asyncio.run(cluster.move_leader("eu-1"))
    with runbook("manage-members.md", "Drain a region") as book, eu.client() as client, ThreadPoolExecutor(1) as pool:
        listing = meridian(*book.arguments("status"), cwd=eu.directory).stdout
        assert ["eu-1", "eu", "leader", "up", "ok"] in [line.split()[:5] for line in listing.splitlines()]
        push_layers(client, "v1", b"single")
        upload = client.patch(client.post("/v2/team/app/blobs/uploads/").headers["location"], content=b"slow")
        load = pool.submit(push_until, eu, stop := threading.Event())
        try:
            early = meridian("region", "drain", "eu", "--timeout", "0", cwd=eu.directory)
            assert (early.returncode, "without a client request" in early.stdout) == (3, True), early
            assert "upload" in early.stdout
            eventually(lambda: health(eu) == 503 and "leader" not in waiting_for(us))
            assert health(eu, "?scope=local") == 200
        finally:
            stop.set()
        blobs = [b"single", b"slow", *load.result()]
        with us.client() as moved:  # DNS has sent the client to another region in the middle of its upload.
            location = upload.headers["location"].replace(eu.address, us.address)
            moved.put(location, params={"digest": digest_of(b"slow")}).raise_for_status()
        us.api("/cluster/leader", {"member": "eu-1"})
        assert us.api("/regions/eu/drain", {"seconds": 1}).status_code == 409
        assert "region eu is drained" in meridian("status", cwd=us.directory).stdout
        result = meridian(*book.arguments("region drain"), cwd=eu.directory)
        assert (result.returncode, "safe to stop" in result.stdout) == (0, True), result
        assert eu.api("/status").json()["leader"] != "eu-1"
        eu.kill()
        assert [b"".join(stream_blob(ap, digest_of(each))) for each in blobs] == blobs
        assert not json.loads(meridian(*book.arguments("region undrain"), "--json", cwd=us.directory).stdout)["drained"]


@pytest.mark.timeout(300)
def test_last_region_is_refused_in_a_race_and_drains_expire(cluster: ProcessCluster) -> None:
    def drain(name: str) -> int:
        return cluster[name].api(f"/regions/{name[:2]}/drain", {"seconds": 8}).status_code

    def events() -> list[tuple[str, str]]:
        items = cluster["us-1"].api("/events?types=resource.*").json()["items"]
        return [(each["type"], each["actor"]) for each in items if each["resource"].startswith("RegionDrain/")]

    with ThreadPoolExecutor(3) as pool:
        assert sorted(pool.map(drain, MEMBERS)) == [200, 200, 409]
    eventually(lambda: sorted(map(health, cluster.nodes.values())) == [200, 503, 503])
    eventually(lambda: events()[2:] == [("resource.deleted", "system:drain")] * 2)
    assert [actor for _, actor in events()[:2]] == ["system:socket"] * 2
    assert {*map(health, cluster.nodes.values())} == {200}


@pytest.mark.timeout(300)
@pytest.mark.raft_only
def test_health_is_steady_through_an_election_and_fails_without_a_quorum(cluster: ProcessCluster) -> None:
    eu, us, ap = (cluster[name] for name in MEMBERS)
    assert {*map(health, (eu, us, ap))} == {200}
    asyncio.run(cluster.move_leader("ap-1"))
    ap.kill()

    def has_new_leader() -> bool:
        assert {health(node, query) for node in (eu, us) for query in ("", "?scope=local")} == {200}
        return all(node.api("/status").json()["leader"] in ("eu-1", "us-1") for node in (eu, us))

    eventually(has_new_leader)
    eu.api("/regions/eu/drain", {}).raise_for_status()
    assert "a quorum without eu" in waiting_for(eu)
    eu.api("/regions/eu/drain", method="DELETE").raise_for_status()
    us.kill()
    eventually(lambda: health(eu) == 503)
    assert {health(eu) for _ in range(10)} == {503}
    members = [each["members"][0] for each in eu.api("/regions").json()["regions"]]
    assert [(each["member"], each["healthy"]) for each in members] == [(name, False) for name in sorted(MEMBERS)]
    us.start()
    with eu.client() as client:
        eventually(lambda: "only a few seconds" in client.get("/healthz").text)
    eventually(lambda: health(eu) == 200)
