"""Starts real nodes and clusters from `chaos.harness` with settings for end-to-end tests, and inspects them."""

from __future__ import annotations

import contextlib
import json
import os
import random
import re
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import httpx

from chaos.harness import procfs
from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.etcd import EtcdCluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess, Settings
from chaos.harness.policy import replace_policy_request
from consensus.model.members import JoinRole
from consensus.state.read.view import StateReader
from node.cluster.members import published_stores
from node.cluster.settings import ClusterSettings
from tests.support.cli import meridian
from tests.support.consensus.etcd import ENGINE, running_etcd
from tests.support.waiting import eventually

TEST_SETTINGS: Settings = {"supervisor.drain_seconds": 10, "supervisor.restart_backoff_max_seconds": 1}
KILLS = int(os.environ.get("MERIDIAN_KILLS", "6"))  # The number of processes that a `Killer` kills.


@contextmanager
def running_node(
    directory: Path, *, gateways: int = 2, settings: Settings | None = None, start: bool = True
) -> Iterator[NodeProcess]:
    """Yield a standalone node in the region `eu` once it is serving, or at once without `start`. Kill it on exit."""
    all_settings = {**TEST_SETTINGS, "node.region": "eu", "node.gateways": gateways, **(settings or {})}
    node = NodeProcess(directory, all_settings, prefix=KILL_ON_PARENT_EXIT)
    try:
        if start:
            node.start_and_wait()
            node.wait_for("controllers_started")
        yield node
    finally:
        node.kill()


@contextmanager
def running_cluster(  # noqa: PLR0913
    directory: Path,
    *names: str,
    gateways: int,
    learners: Sequence[str] = (),
    roles: Mapping[str, JoinRole] | None = None,
    settings: Mapping[str, Settings] | None = None,
    relayed: Sequence[str] = ("peer_api",),
    isolated: bool = False,
    etcd: EtcdCluster | None = None,
    prepare: Callable[[ProcessCluster], None] = lambda _: None,
) -> Iterator[ProcessCluster]:
    """Yield the named voters and the `learners` once all are ready and at the highest version. Kill them on exit.

    `settings` holds extra settings by member. By default only blobs pass through the relay, so that `throttle` does not
    delay Raft. The log is in `etcd` if that is given, and otherwise in the engine that MERIDIAN_TEST_ENGINE names.
    `roles` gives some of the named members another role. `prepare` may change the nodes before they start.
    """
    common = {**TEST_SETTINGS, "node.gateways": gateways}
    with (
        running_etcd(directory) if ENGINE == "etcd" and not etcd else contextlib.nullcontext(etcd) as engine,
        loopback_cluster(
            directory,
            names,
            common,
            learners=learners,
            roles=roles,
            relayed=relayed,
            isolated=isolated,
            prefix=KILL_ON_PARENT_EXIT,
        ) as cluster,
    ):
        if engine:
            cluster.use_etcd(engine.endpoints)
        for name, node in cluster.nodes.items():
            node.configure((settings or {}).get(name, {}))
        prepare(cluster)
        for node in cluster.nodes.values():
            node.start()
        wait_until_ready(*cluster.nodes.values())
        cluster.initialize()
        eventually(lambda: all(_has_stores(node, len(cluster.nodes)) for node in cluster.nodes.values()))
        yield cluster


def use_default_copies(cluster: ProcessCluster) -> None:
    """Pass this as `prepare`, so that pushes get a second copy as they do by default."""
    cluster.default_copies = ClusterSettings().default_copies


def _has_stores(node: NodeProcess, members: int) -> bool:
    """Return whether a node has the stores of all members, which they publish soon after their start."""
    with contextlib.closing(StateReader(node.data_dir / "state")) as reader:
        return len(reader.read_blocking(published_stores)) >= members


def wait_until_ready(*members: NodeProcess) -> None:
    """Wait until these members are ready and their replicators respond."""
    for member in members:
        member.wait_for("node_serving")
        eventually(partial(_is_ready, member))


def _is_ready(member: NodeProcess) -> bool:
    with contextlib.suppress(httpx.TransportError):
        response = member.admin("/readyz")
        return response.status_code == 200 and bool(response.json()["replicator"] == "ok")
    return False


def exit_reason(node: NodeProcess) -> str:
    """Wait until the node exits after a failed start, and return the reason from its last log line."""
    eventually(lambda: not node.is_running)
    assert node.stop() == 1
    last = json.loads(node.log_file.read_bytes().splitlines()[-1])
    assert last["event"] == "node_start_failed"
    return str(last["reason"])


def replication_status(node: NodeProcess) -> dict[str, Any]:
    """Return the replicator's status. This retries, because the API returns null if the replicator is slow."""
    return dict(eventually(lambda: node.api("/replication").json()["replication"]))


def fetched_bytes(node: NodeProcess) -> int:
    """Return the bytes that the node has fetched in finished transfers since it started."""
    match = re.search(r"^meridian_fetched_bytes_total (\S+)$", node.admin("/metrics").text, re.MULTILINE)
    return int(float(match[1])) if match else 0


def blobs_at(node: NodeProcess) -> set[str]:
    """Return the digests of the blob files in the node's store."""
    return {f"sha256:{file.name}" for file in (node.data_dir / "blobs" / "sha256").glob("*/*")}


def blob_file(node: NodeProcess, digest: str) -> Path:
    """Return the path at which the node stores a blob."""
    name = digest.partition(":")[2]
    return node.data_dir / "blobs" / "sha256" / name[:2] / name


def get_command(node: NodeProcess, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `meridian get` against a node."""
    return _run_command(node, "get", *arguments)


def show_image(node: NodeProcess, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `meridian image show` against a node."""
    return _run_command(node, "image", "show", *arguments)


def apply_command(
    node: NodeProcess, documents: Sequence[Mapping[str, Any]], *options: str
) -> subprocess.CompletedProcess[str]:
    """Run `meridian apply` against a node. The resource documents are passed in one file."""
    file = node.directory / "resources.yaml"
    file.write_text("\n---\n".join(map(json.dumps, documents)))
    return _run_command(node, "apply", "-f", str(file), *options)


def _run_command(node: NodeProcess, *arguments: str) -> subprocess.CompletedProcess[str]:
    result = meridian(*arguments, cwd=node.directory)
    assert "Traceback" not in result.stderr, result.stderr
    return result


def set_policy(node: NodeProcess, **policy: Any) -> None:
    """Replace the replication policy. This retries while the node is restarting or the cluster has no leader."""

    def attempt() -> httpx.Response | None:
        with contextlib.suppress(httpx.TransportError):
            response = node.api("/apply", replace_policy_request(policy))
            return None if response.status_code == 503 else response
        return None

    response = eventually(attempt)
    assert response.status_code == 200, response.text


class Killer:
    """A context manager that kills `KILLS` of the named children of these nodes, at times that the seed determines."""

    def __init__(self, nodes: Sequence[NodeProcess], children: Sequence[str], seed: int) -> None:
        self.kills: list[str] = []
        self._nodes, self._children = nodes, children
        self._random = random.Random(seed)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Killer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(60)

    def _run(self) -> None:
        while len(self.kills) < KILLS and not self._stop.is_set():
            self._stop.wait(self._random.uniform(0.1, 2.0))
            node, name = self._random.choice(self._nodes), self._random.choice(self._children)
            with contextlib.suppress(ProcessLookupError, IndexError):
                os.kill(node.child_pid(name), signal.SIGKILL)
                self.kills.append(f"{node.directory.name} {name}")


@contextmanager
def frozen_child(pid: int) -> Iterator[None]:
    """Stop a child of a node during the block. Its supervisor is stopped too, so that it does not replace the child."""
    supervisor = int(procfs.stat(pid)[1])
    with contextlib.ExitStack() as stack:
        for process in (supervisor, pid):
            os.kill(process, signal.SIGSTOP)
            stack.callback(os.kill, process, signal.SIGCONT)
        yield
