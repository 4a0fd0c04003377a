"""Runs real nodes of the previous release, and upgrades them to this build."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from chaos.harness.access import call
from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from consensus.version import RELEASE
from tests.support.membership.checks import wait_for_voters
from tests.support.nodes import TEST_SETTINGS, wait_until_ready
from tests.support.upgrade.load import RegistryLoad, RetryingClient
from tests.support.waiting import eventually

OLD_RELEASE = "0.10.0"
OLD_VERSION = 10
SETTINGS = {**TEST_SETTINGS, "node.gateways": 1}

_LIST_FEATURES = """
import json
from node.features import enabled

features = {name.lower(): value for name, value in vars(enabled).items() if value in enabled.FEATURES}
print(json.dumps({name: [kind.name for kind in feature.kinds] for name, feature in features.items()}))
"""


@contextmanager
def old_cluster(build: Path, directory: Path, *names: str, etcd: Sequence[str] = ()) -> Iterator[ProcessCluster]:
    """Yield a cluster that the previous release has created, and whose log still has its first entries."""
    with loopback_cluster(directory, names, SETTINGS, relayed=(), prefix=KILL_ON_PARENT_EXIT) as cluster:
        if etcd:
            cluster.use_etcd(etcd)
        start_old(build, *cluster.nodes.values())
        wait_for_voters(cluster, *names)
        yield cluster


def start_old(build: Path, *nodes: NodeProcess, version: int = OLD_VERSION) -> None:
    """Start nodes with an earlier release, and wait until they have reached its cluster version."""
    for node in nodes:
        node.use_source_root(build)
        node.start()
    for node in nodes:
        node.wait_for("node_serving")
    eventually(lambda: all(node.admin("/readyz").is_success for node in nodes))
    eventually(lambda: all(call(node, "GET", "/cluster/version")["cluster_version"] == version for node in nodes))


def run_old(build: Path, node: NodeProcess, *arguments: str) -> None:
    """Run a command of an earlier release with a node's configuration. It must succeed."""
    command = [sys.executable, "-m", "node.cli", *arguments, "--config", str(node.config_file)]
    result = subprocess.run(command, cwd=build, env={"PYTHONPATH": str(build)}, capture_output=True, check=False)
    assert result.returncode == 0, result.stderr


def features_of(build: Path) -> dict[str, list[str]]:
    """Return the names of the resource kinds of each feature, as the code of the previous release declares them."""
    command = [sys.executable, "-c", _LIST_FEATURES]
    return dict(json.loads(subprocess.check_output(command, cwd=build, env={"PYTHONPATH": str(build)})))


def install(build: Path | None, node: NodeProcess, load: RegistryLoad) -> None:
    """Restart a node with a build, or with this one if `build` is None."""
    assert node.stop() == 0
    node.use_source_root(build)
    node.start()
    wait_until_ready(node)
    assert node.admin("/status").json()["version"] == (OLD_RELEASE if build else RELEASE)
    load.wait_for_progress()


def join_from_snapshot(cluster: ProcessCluster, node: NodeProcess) -> None:
    """Start an empty node with this build, and check that a snapshot gives it the state of the other members."""
    snapshots_before = node.count_events("snapshot_installed") if node.log_file.exists() else 0
    node.use_source_root(None)
    node.start()
    wait_until_ready(node)
    wait_for_voters(cluster, *cluster.nodes)
    assert node.count_events("snapshot_installed") > snapshots_before
    assert len(set(asyncio.run(cluster.wait_converged()).values())) == 1


def add_member(cluster: ProcessCluster, load: RegistryLoad) -> None:
    """Add a member, and pull the first and the last image of a finished load from it."""
    node = cluster.add("sa")
    join_from_snapshot(cluster, node)
    with closing(RetryingClient([node.address])) as client:
        client.pull(load.pushed[0])
        client.pull(load.pushed[-1])


def file_contents(directory: Path) -> dict[Path, bytes]:
    """Return the content of every file below a directory."""
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}
