"""Real nodes on etcd, while etcd or the nodes fail."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import httpx
import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.etcd import EtcdCluster
from chaos.harness.node import SHORT_LOG, NodeProcess
from tests.support.cli import fails, meridian, succeeds
from tests.support.consensus.etcd import running_etcd
from tests.support.membership.checks import id_of, membership_of, push_tag, put_tag, read_tag, wait_for_voters
from tests.support.nodes import running_cluster, wait_until_ready
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(400)

MEMBERS = ("eu", "us", "ap")


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[EtcdCluster]:
    with running_etcd(tmp_path) as running:
        yield running


@pytest.fixture
def cluster(tmp_path: Path, etcd: EtcdCluster) -> Iterator[ProcessCluster]:
    settings = dict.fromkeys(MEMBERS, SHORT_LOG)
    with running_cluster(tmp_path, *MEMBERS, gateways=1, relayed=(), settings=settings, etcd=etcd) as running:
        yield running


def pull(node: NodeProcess) -> httpx.Response:
    with node.client() as client:
        return client.get("/v2/team/app/manifests/v1", headers={"meridian-explain": "1"})


def serves(node: NodeProcess, mode: str, content: bytes = b"content") -> bool:
    response = pull(node)
    return response.content == content and response.headers["meridian-explained"].startswith(mode)


def test_frozen_etcd_leaves_lease_reads_then_stale_reads_and_nodes_recover(
    cluster: ProcessCluster, etcd: EtcdCluster
) -> None:
    nodes = list(cluster.nodes.values())
    push_tag(nodes[0], "v1")
    eventually(lambda: all(serves(node, "lease") for node in nodes))
    pids = [node.pids() for node in nodes]
    for index in range(3):
        etcd.pause(index)
    assert all(serves(node, "lease") for node in nodes)
    for node in nodes:
        eventually(lambda node=node: pull(node).raise_for_status().headers.get("meridian-stale"))  # type: ignore[misc]
        assert serves(node, "stale")
        eventually(lambda node=node: put_tag(node, "refused").status_code == 503)  # type: ignore[misc]
    assert "etcd at" in meridian("doctor", cwd=nodes[0].directory).stdout
    assert "eu cannot use the log in etcd" in meridian("status", cwd=nodes[0].directory).stdout

    for index in range(3):
        etcd.resume(index)
    push_tag(nodes[1], "v1", b"new")
    eventually(lambda: all(serves(node, "lease", b"new") for node in nodes))
    assert [node.pids() for node in nodes] == pids


def test_one_member_is_enough_to_write_and_others_catch_up_from_a_snapshot(
    cluster: ProcessCluster, etcd: EtcdCluster
) -> None:
    eu, us, ap = cluster.nodes.values()
    old_id = id_of(membership_of(cluster, "eu"), "ap")
    cluster.kill(["us", "ap"])
    push_tag(eu, "v1")
    us.start()
    wait_until_ready(us)
    behind, _ = cluster.state_hash("ap")
    floor = json.loads(succeeds(eu.directory, "admin", "migrate", "--status", "--json"))["keys"] + "floor"
    numbers = iter(range(100_000))

    def is_trimmed() -> bool:
        push_tag(eu, "large", b"%d" % next(numbers) * 20_000)
        return bool(json.loads(etcd.etcdctl("get", floor, "--print-value-only"))["index"] > behind + 1)

    eventually(is_trimmed, 120)
    ap.start()
    wait_until_ready(ap)
    assert (ap.count_events("snapshot_installed"), read_tag(ap, "v1")) == (1, b"content")

    cluster.kill(["us", "ap"])  # A node with a new disk and a new node join while a majority is down.
    ap.wipe()
    ap.start()
    sa = cluster.add("sa")
    sa.start()
    wait_until_ready(ap, sa)
    assert (read_tag(ap, "v1"), read_tag(sa, "v1")) == (b"content", b"content")
    meridian("node", "remove", "us", "--force", cwd=eu.directory).check_returncode()
    assert wait_for_voters(cluster, "eu", "ap", "sa").is_removed(old_id)
    us.start()
    eventually(partial(_refuses_writes, us))


def _refuses_writes(node: NodeProcess) -> bool:
    try:
        return "removed" in node.admin("/readyz").text and put_tag(node, "refused").status_code == 503
    except httpx.TransportError:
        return False


def test_cluster_is_recovered_from_a_member_after_etcd_has_lost_its_data(
    cluster: ProcessCluster, etcd: EtcdCluster
) -> None:
    eu, us, ap = cluster.nodes.values()
    push_tag(us, "v1")
    old = json.loads(succeeds(eu.directory, "admin", "migrate", "--status", "--json"))["keys"]
    etcd.close()
    for index, member in enumerate(etcd.members):
        shutil.rmtree(member.directory / "data")
        etcd.start(index)
    eventually(lambda: "does not have this cluster's log" in meridian("doctor", cwd=eu.directory).stdout)
    eventually(lambda: serves(eu, "stale"))
    assert "quorum" in fails(eu.directory, 3, "node", "update", "ap", "--role=learner")
    status = meridian("status", cwd=eu.directory)
    assert "etcd at" in status.stdout + status.stderr

    assert [node.stop() for node in (eu, us, ap)] == [0, 0, 0]
    output = succeeds(eu.directory, "cluster", "recover", "--yes")
    assert f"are under {old}. Delete them afterwards.\nThe new cluster will start a new log in etcd" in output
    eu.start()
    wait_until_ready(eu)
    sa = cluster.add("sa")
    sa.start()
    wait_until_ready(sa)
    assert (read_tag(eu, "v1"), read_tag(sa, "v1")) == (b"content", b"content")
    push_tag(sa, "v2")
    status = json.loads(succeeds(eu.directory, "admin", "migrate", "--status", "--json"))
    assert status["phase"] == "done"
    assert status["keys"] != old
