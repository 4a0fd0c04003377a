"""The faults of live drills in three real regions, and the transitions that the members report after a failure."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest

from chaos.harness import procfs
from chaos.harness.cluster import ProcessCluster
from chaos.harness.node import NodeProcess
from consensus.leases import LEASE_SECONDS
from consensus.system import clock
from tests.support.consensus.etcd import ENGINE
from tests.support.nodes import blobs_at, running_cluster, wait_until_ready
from tests.support.oci_client import push_blob_to, push_image, retry_on_503, stream_blob
from tests.support.waiting import eventually

MANIFEST = "/v2/team/app/manifests/v1"
MIB = 1024 * 1024


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with running_cluster(tmp_path_factory.mktemp("faults"), "eu", "us", "ap", gateways=1) as running:
        yield running


@pytest.fixture
def cluster(shared_cluster: ProcessCluster) -> Iterator[ProcessCluster]:
    """The shared cluster, without faults, led by eu, and with a lease on every member."""
    nodes = shared_cluster.nodes
    for node in nodes.values():
        if not node.is_running:
            node.start()
    wait_until_ready(*nodes.values())
    eventually(lambda: nodes["eu"].api("/cluster/leader", {"member": "eu"}).is_success)
    eventually(
        lambda: all(leases(node)["lease_seconds"] and status(node, "/healthz") == 200 for node in nodes.values())
    )
    yield shared_cluster
    for name, node in nodes.items():
        if node.is_running and (node.runtime_dir / "fault").exists():
            clear(node, name)


def inject(node: NodeProcess, region: str, *faults: str, seconds: float = 600, delay_ms: int = 0) -> httpx.Response:
    return node.api(f"/regions/{region}/fault", {"faults": faults, "seconds": seconds, "delay_ms": delay_ms})


def clear(node: NodeProcess, region: str) -> Any:
    return node.api(f"/regions/{region}/fault", method="DELETE").raise_for_status().json()


def refusal(response: httpx.Response) -> str:
    assert response.status_code == 409, response.text
    return str(response.json()["errors"][0]["message"])


def status(node: NodeProcess, path: str) -> int:
    with node.client() as client:
        return client.get(path).status_code


def leases(node: NodeProcess) -> Any:
    return node.api("/leases").json()["members"][0]["leases"]


def push(node: NodeProcess, tag: str) -> bytes:
    with node.client() as client:
        return push_image(client, tag)


def audited(node: NodeProcess, region: str) -> list[tuple[str, str, str]]:
    records = node.api("/audit/records?types=fault.*").json()["items"]
    return [(each["type"], each["principal"], each["detail"]) for each in records if f" {region}:" in each["detail"]]


@pytest.mark.slow
def test_region_refuses_clients_until_the_fault_is_cleared_or_expires(cluster: ProcessCluster) -> None:
    eu, us, ap = cluster["eu"], cluster["us"], cluster["ap"]
    push(us, "v1")
    assert status(us, MANIFEST) == 200
    (fault,) = inject(eu, "us", "refuse-clients").raise_for_status().json()["faults"]
    assert (fault["member"], fault["faults"], fault["actor"]) == ("us", ["refuse-clients"], "system:socket")
    assert 0 < fault["remaining_seconds"] < 600
    with us.client() as client:
        for path in ("/healthz", "/healthz?scope=local", "/v2/", MANIFEST):
            response = client.get(path)
            assert (response.status_code, "failover drill" in response.text) == (503, True), path
        assert client.get("/api/v1/faults").json()["faults"][0]["member"] == "us"
    assert us.admin("/livez").is_success
    assert "region us has a fault" in refusal(inject(ap, "eu", "refuse-clients"))
    assert clear(ap, "us") == clear(ap, "us") == {"faults": [], "unreachable": []}
    assert status(us, MANIFEST) == 200

    inject(eu, "us", "refuse-clients").raise_for_status()
    inject(us, "us", "refuse-clients", "delay", seconds=1, delay_ms=5).raise_for_status()
    eventually(lambda: status(us, MANIFEST) == 200)
    first, second = "region us: refuse-clients for 600 s", "region us: refuse-clients, delay of 5 ms for 1 s"
    steps = [("injected", first), ("cleared", first), ("injected", first), ("injected", second), ("expired", second)]
    eventually(lambda: audited(ap, "us") == [(f"fault.{kind}", "system:socket", detail) for kind, detail in steps])
    assert [us.count_events(f"fault_{kind}") for kind in ("injected", "cleared", "expired")] == [3, 1, 1]


@pytest.mark.slow
def test_region_leaves_clients_unanswered_until_the_fault_is_cleared(cluster: ProcessCluster) -> None:
    us = cluster["us"]
    push(us, "v1")
    assert status(us, MANIFEST) == 200
    inject(cluster["eu"], "us", "ignore-clients").raise_for_status()
    with us.client() as client:
        for path in ("/healthz", MANIFEST):
            with pytest.raises(httpx.ReadTimeout):
                client.get(path, timeout=0.7)
        client.delete("/api/v1/regions/us/fault").raise_for_status()
    assert status(us, MANIFEST) == 200


@pytest.mark.slow
def test_region_with_a_full_disk_refuses_uploads_and_leaves_dns_but_serves_pulls(cluster: ProcessCluster) -> None:
    us = cluster["us"]
    push(us, "v1")
    inject(cluster["eu"], "us", "disk-full").raise_for_status()
    with us.client() as client:
        assert client.post("/v2/team/app/blobs/uploads/").status_code == 507
    eventually(lambda: "fault disk-full" in us.admin("/readyz").json()["disk"])
    eventually(lambda: status(us, "/healthz") == 503)
    assert status(us, MANIFEST) == 200

    clear(cluster["ap"], "us")
    push(us, "v2")
    eventually(lambda: status(us, "/healthz") == 200)


@pytest.mark.slow
@pytest.mark.parametrize("process", ["replicator", "maintenance"])
def test_stopped_process_continues_when_the_fault_is_cleared_or_expires(cluster: ProcessCluster, process: str) -> None:
    def hang(seconds: float) -> None:
        request = {"faults": ["hang"], "process": process, "seconds": seconds}
        cluster["eu"].api("/regions/us/fault", request).raise_for_status()

    def stopped_pids() -> list[int]:
        pids = [pid for node in cluster.nodes.values() for pid in node.pids()]
        return [pid for pid in pids if procfs.stat(pid)[:1] == ["T"]]

    us = cluster["us"]
    (pid,) = eventually(lambda: us.pids_of(process))
    hang(600)
    eventually(lambda: stopped_pids() == [pid])
    clear(cluster["ap"], "us")
    eventually(lambda: not stopped_pids())

    expiries = us.count_events("fault_expired")
    hang(1)
    eventually(lambda: us.count_events("fault_expired") > expiries)
    eventually(lambda: not stopped_pids())
    assert us.pids_of(process) == [pid]  # The supervisor has not had to replace it.


@pytest.mark.slow
@pytest.mark.raft_only
def test_delay_slows_log_entries_and_peer_calls(cluster: ProcessCluster) -> None:
    eu, ap = cluster["eu"], cluster["ap"]
    assert inject(eu, "ap", "delay").status_code == 400
    inject(eu, "ap", "delay", delay_ms=300).raise_for_status()
    # These need a peer request from ap, a peer response from ap, and a Raft message from ap.
    assert ap.api("/cluster/version").elapsed.total_seconds() >= 0.3
    assert eu.api("/cluster/version").elapsed.total_seconds() >= 0.3
    assert ap.api("/cluster/leader", {"member": "eu"}).raise_for_status().elapsed.total_seconds() >= 0.3


@pytest.mark.slow
def test_concurrent_requests_leave_at_most_one_region_with_a_fault(cluster: ProcessCluster) -> None:
    with ThreadPoolExecutor() as pool:
        responses = list(pool.map(lambda name: inject(cluster[name], name, "refuse-clients"), ("eu", "ap")))
    faults = cluster["us"].api("/faults").json()["faults"]
    assert sorted(each.status_code for each in responses) == [200 if faults else 409, 409]
    assert len(faults) <= 1


@pytest.mark.slow
def test_fault_needs_another_region_that_is_not_drained(cluster: ProcessCluster) -> None:
    eu = cluster["eu"]
    try:
        for region in ("us", "ap"):
            eu.api(f"/regions/{region}/drain", {}).raise_for_status()
        assert "no other region is healthy and undrained" in refusal(inject(eu, "eu", "refuse-clients"))
    finally:
        for region in ("us", "ap"):
            eu.api(f"/regions/{region}/drain", method="DELETE").raise_for_status()


@pytest.mark.slow
@pytest.mark.raft_only
def test_faults_and_drains_together_leave_a_quorum_and_a_healthy_region(cluster: ProcessCluster) -> None:
    eu, us = cluster["eu"], cluster["us"]
    try:
        eu.api("/regions/ap/drain", {}).raise_for_status()
        assert "would lose its quorum" in refusal(inject(eu, "us", "isolate"))
        assert "would lose its quorum" in refusal(inject(eu, "us", "delay", delay_ms=2000))
        with ThreadPoolExecutor() as pool:
            requests = pool.submit(eu.api, "/regions/eu/drain", {}), pool.submit(inject, us, "us", "refuse-clients")
        assert 409 in [each.result().status_code for each in requests]
        eventually(lambda: 200 in (status(eu, "/healthz"), status(us, "/healthz")))
    finally:
        for region in ("eu", "ap"):
            eu.api(f"/regions/{region}/drain", method="DELETE").raise_for_status()


@pytest.mark.slow
def test_isolated_leader_is_partitioned_until_another_region_clears_the_fault(cluster: ProcessCluster) -> None:
    eu, us = cluster["eu"], cluster["us"]
    old = push(eu, "v1")
    assert inject(us, "eu", "isolate").raise_for_status().json()["unreachable"] == []
    os.kill(eu.child_pid("metadata"), signal.SIGKILL)  # The fault outlasts the restart of a process.
    with eu.client() as client:
        new = push(us, "new")
        eventually(lambda: "meridian-stale" in client.get(MANIFEST).headers)
        assert client.get(MANIFEST).content == old
        assert client.get("/v2/team/app/manifests/new").status_code == client.get("/healthz").status_code == 503
        rows = {each["member"]: each for each in us.api("/cluster/status").json()["members"]}
        assert [name for name, row in rows.items() if not row["up"]] == ["eu"]
        assert rows["eu"]["reason"].endswith("isolated by a drill")
        assert not eu.api("/cluster/status").json()["has_quorum"]
        assert us.api("/faults").json()["faults"][0]["member"] == "eu"
        assert clear(us, "eu") == {"faults": [], "unreachable": []}
        assert retry_on_503(lambda: client.get("/v2/team/app/manifests/new")).content == new


@pytest.mark.parametrize("isolated", [pytest.param("us", marks=pytest.mark.slow), "ap"], ids=["sender", "receiver"])
def test_isolation_interrupts_a_transfer_and_expires(cluster: ProcessCluster, isolated: str) -> None:
    eu, ap = cluster["eu"], cluster["ap"]
    cluster.throttle(MIB)
    digest = push_blob_to(cluster["us"], os.urandom(24 * MIB))
    with ap.client() as client, client.stream("GET", f"/v2/team/app/blobs/{digest}") as response:
        next(chunks := response.raise_for_status().iter_raw())  # noqa: F841  # The iterator keeps the pull open.
        inject(eu, isolated, "isolate").raise_for_status()
        cluster.throttle(1024 * MIB)
        eventually(lambda: status(cluster[isolated], "/healthz") == 503)
    assert digest not in blobs_at(ap)
    inject(eu, isolated, "isolate", seconds=1).raise_for_status()
    eventually(lambda: status(cluster[isolated], "/healthz") == 200)
    # The link from us to ap is blocked until the relay has sent the data that it queued at the low rate.
    eventually(lambda: ap.api("/faults").json() == {"faults": [], "unreachable": []})
    assert sum(map(len, stream_blob(ap, digest))) == 24 * MIB


def transitions_after_killing(cluster: ProcessCluster, name: str) -> list[list[Any]]:
    """Return each survivor's transitions between the kill and the end of the next push."""
    killed_ms = clock.wall_ms()
    cluster[name].kill()
    push(cluster["us"], f"without-{name}")
    pushed_ms = clock.wall_ms()
    reports = [leases(node)["transitions"] for node in cluster.nodes.values() if node.is_running]
    return [[each for each in report if killed_ms <= each["time_ms"] <= pushed_ms] for report in reports]


@pytest.mark.slow
def test_loss_of_the_leader_is_split_into_detection_election_and_lease_expiry(cluster: ProcessCluster) -> None:
    last_round_not_before_ms = clock.wall_ms()
    push(cluster["eu"], "with-eu")  # A quorum acknowledges the leader, which can then grant a whole lease.
    survivors = transitions_after_killing(cluster, "eu")
    assert [(each[0]["type"], each[0]["member"]) for each in survivors] == [("leader_lost", "eu")] * 2
    ((*_, elected, expired),) = [each for each in survivors if each[-1]["type"] == "lease_expired"]
    assert (elected["type"], expired["member"]) == ("leader_elected", "")
    assert elected["member"] == leases(cluster["us"])["leader"]
    # On the embedded Raft, the wait for old leases overlaps the election.
    waiting_since_ms = last_round_not_before_ms if ENGINE == "raft" else elected["time_ms"]
    assert expired["time_ms"] - waiting_since_ms >= 1000 * LEASE_SECONDS


@pytest.mark.slow
@pytest.mark.raft_only
def test_loss_of_a_follower_is_a_lease_expiry_and_makes_isolation_unsafe(cluster: ProcessCluster) -> None:
    eu, us = cluster["eu"], cluster["us"]
    inject(eu, "ap", "refuse-clients").raise_for_status()
    at_leader, _ = transitions_after_killing(cluster, "ap")
    assert ("lease_expired", "ap") in [(each["type"], each["member"]) for each in at_leader]
    assert "its member ap is unreachable" in refusal(inject(eu, "ap", "refuse-clients"))
    assert "would lose its quorum" in refusal(inject(us, "eu", "isolate"))
    cluster["ap"].start_and_wait()
    eventually(lambda: eu.api("/faults").json() == {"faults": [], "unreachable": []})  # The restart ended the fault.
