"""A real cluster moves from the embedded Raft to etcd."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness.access import call
from chaos.harness.cluster import ProcessCluster
from chaos.harness.etcd import EtcdCluster
from chaos.harness.node import NodeProcess
from chaos.harness.ports import free_addresses
from consensus.cluster_log import ETCD_FILE
from tests.support.cli import fails, meridian, succeeds
from tests.support.consensus.etcd import running_etcd
from tests.support.membership.checks import membership_of, push_tag, put_tag, read_tag
from tests.support.nodes import running_cluster, wait_until_ready
from tests.support.oci_client import retry_on_503
from tests.support.upgrade.load import RegistryLoad
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(400)

MEMBERS = ("eu", "us", "ap")


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[EtcdCluster]:
    with running_etcd(tmp_path) as running:
        yield running


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with running_cluster(tmp_path, *MEMBERS, gateways=1, relayed=()) as running:
        yield running


def migrate(node: NodeProcess, *arguments: str) -> Any:
    return json.loads(succeeds(node.directory, "admin", "migrate", "--json", *arguments))


def request(node: NodeProcess, etcd: EtcdCluster, *, hold: bool = False) -> None:
    body = {"endpoints": etcd.endpoints, "hold": hold}
    retry_on_503(lambda: node.api("/cluster/migration", body, method="PUT")).raise_for_status()


@contextmanager
def in_threads(*steps: Callable[[], object]) -> Iterator[None]:
    """Repeat each step in its own thread until the block ends."""
    stop = threading.Event()

    def repeat(step: Callable[[], object]) -> None:
        while not stop.wait(0.02):
            step()

    threads = [threading.Thread(target=repeat, args=(step,)) for step in steps]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def test_pulls_are_served_throughout_and_all_counters_keep_increasing(
    cluster: ProcessCluster, etcd: EtcdCluster
) -> None:
    eu, us, _ = nodes = list(cluster.nodes.values())
    push_tag(eu, "v1")
    before, pids = eu.admin("/status").json(), [node.pids() for node in nodes]
    cursor = call(eu, "GET", "/events")["cursor"]
    statuses: list[int] = []

    def pull() -> None:
        for node in nodes:
            with node.client() as client:
                statuses.append(client.get("/v2/team/app/manifests/v1").status_code)

    with RegistryLoad([node.address for node in nodes]) as load, in_threads(pull):
        load.wait_for_progress()
        status = migrate(us, "--etcd", ",".join(etcd.endpoints), "--prefix", "/registry")
        load.wait_for_progress()
    assert (status["phase"], set(statuses), load.failures) == ("done", {200}, [])
    after = eu.admin("/status").json()
    assert after["term"] > before["term"]
    assert after["applied"] > status["cut_over_index"] > before["applied"]
    assert [node.pids() for node in nodes] == pids
    assert len(call(us, "GET", "/events", types="cluster.migrated", after=cursor)["items"]) == 1
    assert len(set(asyncio.run(cluster.wait_converged()).values())) == 1
    assert all(key.startswith(status["keys"]) for key in etcd.etcdctl("get", "", "--prefix", "--keys-only").split())

    assert migrate(eu)["cut_over_index"] == status["cut_over_index"]
    assert "can no longer be abandoned" in fails(eu.directory, 1, "admin", "migrate", "--abort")
    assert "already runs on" in fails(eu.directory, 1, "admin", "migrate", "--etcd", "http://127.0.0.1:1")
    etcd.close()  # Raft still has all of its voters, but accepts nothing.
    eventually(lambda: put_tag(eu, "refused").status_code == 503)


def test_migration_waits_for_every_member_and_can_be_abandoned(
    cluster: ProcessCluster, etcd: EtcdCluster, tmp_path: Path
) -> None:
    eu, us, ap = cluster.nodes.values()
    assert "expected http://HOST:PORT" in fails(eu.directory, 2, "admin", "migrate", "--etcd", "etcd:2379")
    assert "no etcd is given" in fails(eu.directory, 1, "admin", "migrate")
    result = meridian("admin", "migrate", f"--etcd=http://{free_addresses(1)[0]}", "--timeout=1", cwd=eu.directory)
    assert (result.returncode, "is unavailable" in result.stdout) == (3, True), result
    assert "abort that migration first" in fails(us.directory, 1, "admin", "migrate", "--etcd", etcd.endpoints[0])
    assert migrate(us, "--abort")["phase"] == "none"

    assert migrate(eu, "--etcd", etcd.endpoints[0], "--hold")["phase"] == "held"
    push_tag(ap, "v1")
    assert migrate(eu, "--abort")["phase"] == "none"
    eventually(lambda: not etcd.etcdctl("get", "", "--prefix").strip())

    with running_etcd(tmp_path / "other", 1) as other:
        assert ap.stop() == 0
        cluster.use_etcd(other.endpoints, "ap")
        ap.start()
        wait_until_ready(ap)
        result = meridian("admin", "migrate", f"--etcd={etcd.endpoints[0]}", "--timeout=3", cwd=eu.directory)
        assert (result.returncode, "different etcd" in result.stdout) == (3, True), result
        push_tag(ap, "v2")
    assert ap.stop() == 0
    cluster.use_etcd(etcd.endpoints, "ap")
    ap.start()
    eventually(lambda: membership_of(cluster, "ap").uses_etcd)
    assert (read_tag(us, "v1"), read_tag(us, "v2")) == (b"content", b"content")


def tags_at(node: NodeProcess) -> set[str]:
    with node.client() as client:
        headers = {"meridian-consistency": "linearizable"}
        return set(retry_on_503(lambda: client.get("/v2/team/app/tags/list", headers=headers)).json()["tags"])


def wait_for_cut_over(node: NodeProcess) -> None:
    """Return as soon as a node has recorded the change of engines. Polling with pauses would miss that moment."""
    while not (node.data_dir / "wal" / ETCD_FILE).exists():
        assert node.is_running


def test_late_and_new_members_can_be_killed_before_they_have_caught_up(
    cluster: ProcessCluster, etcd: EtcdCluster
) -> None:
    eu, _, ap = cluster.nodes.values()
    migrate(eu, "--etcd", etcd.endpoints[0], "--hold")
    ap.kill()
    retry_on_503(lambda: eu.api("/cluster/migration", {}, method="PUT")).raise_for_status()
    eventually(lambda: membership_of(cluster, "eu").uses_etcd)
    push_tag(eu, "v1")
    for node in (ap, cluster.add("sa")):
        node.start()
        wait_for_cut_over(node)
        node.kill()
        node.start()
        wait_until_ready(node)
        assert read_tag(node, "v1") == b"content"


def reach_step(step: str, cluster: ProcessCluster, etcd: EtcdCluster) -> None:
    """Start the migration, and return as soon as it has taken `step`. Later steps cannot follow before the kill."""
    leader = asyncio.run(cluster.leader())
    node, last = cluster[leader], cluster[next(name for name in MEMBERS if name != leader)]
    if step == "requested":
        etcd.close()
    request(node, etcd, hold=True)
    if step == "requested":
        return
    eventually(lambda: call(node, "GET", "/cluster/migration")["phase"] == "held")
    if step == "prepared":
        return
    if step == "one member missed the cut-over":
        last.kill()
    request(node, etcd)
    if step == "released":  # The cut-over entry is appended at about this time.
        return
    wait_for_cut_over(node)
    if step != "cut over":
        push_tag(node, "on-etcd")


STEPS = ("requested", "prepared", "released", "cut over", "one member missed the cut-over", "written to etcd")
KILL_IN_CI = ("cut over", "everything")
KILLS = [
    pytest.param(step, victims, marks=[pytest.mark.e2e] if (step, victims) == KILL_IN_CI else [])
    for step in STEPS
    for victims in ("leader", "everything")
]


@pytest.mark.parametrize(("step", "victims"), KILLS)
def test_kill_at_each_step_loses_no_acknowledged_write(
    cluster: ProcessCluster, etcd: EtcdCluster, step: str, victims: str
) -> None:
    nodes = list(cluster.nodes.values())
    acknowledged: set[str] = set()

    def writer(name: str) -> Callable[[], None]:
        numbers = iter(range(1_000_000))

        def write() -> None:
            tag = f"{name}-{next(numbers)}"
            with suppress(httpx.TransportError):
                if put_tag(cluster[name], tag, tag.encode()).status_code == 201:
                    acknowledged.add(tag)

        return write

    def wait_for_writes() -> None:
        old = set(acknowledged)
        eventually(lambda: {tag.partition("-")[0] for tag in acknowledged - old} == set(MEMBERS))

    with in_threads(*map(writer, MEMBERS)):
        wait_for_writes()
        leader = asyncio.run(cluster.leader())
        reach_step(step, cluster, etcd)
        cluster.kill([leader, *(MEMBERS if victims == "everything" else ())])
        if victims == "everything":
            etcd.close()
        for index in range(3):
            etcd.start(index)
        for node in nodes:
            if not node.is_running:
                node.start()
        wait_until_ready(*nodes)
        assert migrate(nodes[0])["phase"] == "done"
        wait_for_writes()
    for node in nodes:
        assert tags_at(node) >= acknowledged
    assert len(set(asyncio.run(cluster.wait_converged()).values())) == 1
