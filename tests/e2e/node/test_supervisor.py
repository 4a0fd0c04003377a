"""Tests for a standalone node: start-up, crashes of its processes, reloads and shutdown."""

import contextlib
import fcntl
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import httpx
import pytest

from chaos.harness.node import NodeProcess
from chaos.harness.procfs import is_alive
from node.config.addresses import split_address
from node.runtime.identity import NodeIdentity
from tests.support.cli import MERIDIAN, clean_environment
from tests.support.nodes import exit_reason, running_node
from tests.support.oci_client import push_blob, push_image
from tests.support.waiting import eventually

PROCESSES = 5  # The fork server, the metadata server, two gateways and the maintenance process.


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    with running_node(tmp_path) as node:
        yield node


def test_node_stops_cleanly_and_keeps_its_data(node: NodeProcess) -> None:
    with node.client() as client:
        manifest = push_image(client, "v1")
    assert len(node.pids()[1:]) == PROCESSES
    children = node.pids()[1:]
    assert node.stop() == 0
    assert [event["clean"] for event in node.events("gateway_stopped")] == [True, True]
    assert not any(map(is_alive, children))
    node.start_and_wait()
    with node.client() as client:
        assert client.get("/v2/team/app/manifests/v1").content == manifest
    assert node.stop() == 0


def test_killed_processes_are_restarted(node: NodeProcess) -> None:
    with node.client() as client:
        manifest = push_image(client, "v1")
    fork_server, *others = node.pids()[1:]
    os.kill(fork_server, signal.SIGKILL)  # The next restart needs a new fork server.
    for number, pid in enumerate(others):
        os.kill(pid, signal.SIGKILL)
        node.wait_for("process_started", 4 + number)
        eventually(lambda: node.admin("/readyz").status_code == 200)
        with node.client() as client:
            assert client.get("/v2/team/app/manifests/v1").content == manifest
            push_image(client, f"again-{number}")
    assert 'meridian_process_restarts_total{process="metadata"} 1.0' in node.admin("/metrics").text


def test_reads_continue_and_writes_wait_while_metadata_server_restarts(node: NodeProcess) -> None:
    with node.client() as client:
        manifest = push_image(client, "v1")
        os.kill(node.child_pid("metadata"), signal.SIGKILL)
        assert client.get("/v2/team/app/manifests/v1").content == manifest
        push_image(client, "v2")
        assert client.get("/v2/team/app/tags/list").json()["tags"] == ["v1", "v2"]


@pytest.mark.slow
def test_reads_continue_when_metadata_server_cannot_start(node: NodeProcess) -> None:
    with node.client() as client:
        manifest = push_image(client, "v1")
        push_image(client, "v2")
        segment = next((node.data_dir / "wal").glob("*.log"))
        content = bytearray(segment.read_bytes())
        content[len(content) // 4] ^= 0xFF
        segment.write_bytes(content)
        os.kill(node.child_pid("metadata"), signal.SIGKILL)
        failure = node.wait_for("metadata_failed", 2)
        assert failure["error"] == "LogCorrupt"
        assert str(segment.name) in failure["reason"]
        assert client.get("/v2/team/app/manifests/v1").content == manifest
        assert node.admin("/readyz").status_code == 503
        eventually(lambda: segment.name in node.admin("/readyz").json()["metadata"])
        assert node.admin("/livez").status_code == 200
        response = client.post("/v2/team/app/blobs/uploads/", params={"mount": "sha256:" + "0" * 64, "from": "team/b"})
        assert response.status_code in {202, 503}
        assert node.stop() == 0


def is_live(node: NodeProcess) -> bool:
    """Return whether a gateway is running, even if it is not serving yet."""
    with contextlib.suppress(httpx.TransportError):
        return node.admin("/livez").status_code == 200
    return False


@pytest.mark.slow
def test_reads_are_refused_until_the_log_is_replayed(node: NodeProcess) -> None:
    with node.client() as client:
        push_image(client, "v1")
        assert node.stop() == 0
        before = node.directory / "before"
        shutil.copytree(node.data_dir / "state", before)
        node.start_and_wait()
        manifest = push_image(client, "v2")
    node.kill()
    shutil.rmtree(node.data_dir / "state")
    before.rename(node.data_dir / "state")  # A power loss can leave an old state, because only the log is durable.
    with (node.data_dir / "wal" / "lock").open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Blocks the start of the metadata server.
        node.start()
        with node.client() as client:
            eventually(lambda: is_live(node))
            assert client.get("/v2/team/app/manifests/v2").status_code == 503
            assert node.admin("/readyz").json()["registry"] == "not serving yet"
            fcntl.flock(lock, fcntl.LOCK_UN)
            response = eventually(lambda: (each := client.get("/v2/team/app/manifests/v2")).status_code != 503 and each)
            assert response.content == manifest
    assert node.stop() == 0


@pytest.mark.slow
def test_children_die_with_the_supervisor_and_node_restarts(node: NodeProcess) -> None:
    with node.client() as client:
        manifest = push_image(client, "v1")
    children = node.pids()[1:]
    node.signal(signal.SIGKILL)
    assert node.process
    node.process.wait(60)
    assert len(children) == PROCESSES
    eventually(lambda: not any(map(is_alive, children)))
    assert list(node.runtime_dir.glob("*.sock"))
    node.start_and_wait()
    with node.client() as client:
        assert client.get("/v2/team/app/manifests/v1").content == manifest
        push_image(client, "v2")


@pytest.mark.slow
def test_download_in_progress_survives_sigterm(node: NodeProcess) -> None:
    content = os.urandom(1024) * 32 * 1024
    with node.client() as client:
        digest = push_blob(client, content)
        with client.stream("GET", f"/v2/team/app/blobs/{digest}") as download:
            parts = download.iter_bytes(65536)
            received = [next(parts)]
            assert node.process
            node.process.terminate()
            node.wait_for("node_draining")
            eventually(lambda: not _accepts(node.address))
            readiness = eventually(lambda: node.admin("/readyz"))
            assert (readiness.status_code, readiness.json()["registry"]) == (503, "draining")
            assert node.admin("/livez").status_code == 200
            received += parts
    assert b"".join(received) == content
    assert node.process.wait(60) == 0


def _accepts(address: str) -> bool:
    try:
        socket.create_connection(split_address(address)).close()
    except ConnectionRefusedError:
        return False
    return True


@pytest.mark.slow
def test_download_is_aborted_after_the_drain_timeout(tmp_path: Path) -> None:
    with running_node(tmp_path, gateways=1) as node:
        node.configure({"supervisor.drain_seconds": 0.5})
        node.signal(signal.SIGHUP)
        node.wait_for("node_reloaded")
        node.wait_for("gateway_stopped")
        with node.client() as client:
            digest = push_blob(client, os.urandom(1024) * 32 * 1024)
            with client.stream("GET", f"/v2/team/app/blobs/{digest}"):
                assert node.stop() == 0
        assert node.events("gateway_stopped")[-1]["clean"] is False


class Load:
    """Clients that push and pull continuously, mostly on keep-alive connections. `failures` lists their errors."""

    def __init__(self, node: NodeProcess, manifest: bytes) -> None:
        self.requests = 0
        self.failures: list[str] = []
        self._node = node
        self._manifest = manifest
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=work) for work in (self._pull, self._pull, self._push, self._connect)]

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(30)

    def _pull(self) -> None:
        with self._node.client() as client:
            while not self._stop.is_set():
                self._check(lambda: client.get("/v2/team/app/manifests/v1").content == self._manifest)

    def _connect(self) -> None:
        while not self._stop.is_set():
            with self._node.client() as client:
                self._check(partial(self._is_served, client))

    def _push(self) -> None:
        with self._node.client() as client:
            while not self._stop.is_set():
                self._check(lambda: push_image(client, f"v{self.requests}"))

    @staticmethod
    def _is_served(client: httpx.Client) -> bool:
        return client.get("/v2/team/app/manifests/v1").status_code == 200

    def _check(self, request: Callable[[], object]) -> None:
        self.requests += 1
        try:
            if not request():
                self.failures.append("unexpected response")
        except (httpx.HTTPError, AssertionError) as error:
            self.failures.append(repr(error))


def test_reload_under_load_loses_no_request(node: NodeProcess) -> None:
    with node.client() as client:
        manifest = push_image(client, "v1")
    with Load(node, manifest) as load:
        for number in range(1, 4):
            node.configure({"wal.retain_bytes": 100_000_003} if number == 3 else {})
            node.signal(signal.SIGHUP)
            node.wait_for("node_reloaded", number)
            eventually(lambda: len(node.pids()[1:]) == PROCESSES)
        count = load.requests
        eventually(lambda: load.requests > count + 50)
    assert load.failures == []
    assert [line["child"] for line in node.events("process_started")].count("metadata") == 2
    assert node.stop() == 0


@pytest.mark.slow
def test_reload_with_invalid_configuration_changes_nothing(node: NodeProcess) -> None:
    before = set(node.pids()[1:])
    node.configure({"limits.url_bites": 7})
    node.signal(signal.SIGHUP)
    assert "url_bites" in node.wait_for("reload_failed")["reason"]
    assert set(node.pids()[1:]) == before
    os.kill(node.child_pid("gateway-0"), signal.SIGKILL)
    node.wait_for("gateway_serving", 3)
    with node.client() as client:
        push_image(client, "v1")


@pytest.mark.slow
def test_reload_keeps_old_gateways_if_new_ones_fail(node: NodeProcess) -> None:
    before = set(node.pids()[1:])
    identity = node.data_dir / "identity"
    identity.rename(identity.with_name("away"))
    node.signal(signal.SIGHUP)
    assert "the old ones keep serving" in node.wait_for("reload_failed")["reason"]
    eventually(lambda: set(node.pids()[1:]) == before)
    assert not node.events("message")
    with node.client() as client:
        push_image(client, "v1")


@pytest.mark.slow
def test_reload_reports_and_ignores_keys_that_need_a_restart(node: NodeProcess) -> None:
    node.configure({"listen.address": "127.0.0.1:1"})
    node.signal(signal.SIGHUP)
    assert node.wait_for("reload_needs_restart")["keys"].startswith("listen.address")
    node.wait_for("node_reloaded")
    with node.client() as client:
        assert client.get("/v2/").status_code == 200


@pytest.mark.slow
def test_second_node_on_same_data_directory_is_rejected(node: NodeProcess) -> None:
    second = subprocess.run(
        [*MERIDIAN, "serve", "--config", str(node.config_file)],
        env=clean_environment({"MERIDIAN_LISTEN_ADDRESS": "127.0.0.1:0", "MERIDIAN_LISTEN_ADMIN": "127.0.0.1:0"}),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert second.returncode == 1
    assert f"pid {node.pids()[0]}" in second.stderr
    with node.client() as client:
        assert client.get("/v2/").status_code == 200


@pytest.mark.slow
def test_node_waits_for_its_stopping_predecessor(node: NodeProcess) -> None:
    first = node.process
    node.signal(signal.SIGTERM)
    node.start_and_wait()
    assert first
    assert first.wait(60) == 0
    with node.client() as client:
        assert client.get("/v2/").status_code == 200


def test_unauthenticated_node_rejects_non_loopback_address(tmp_path: Path) -> None:
    program = (
        "import msgspec, sys\n"
        "from node.config.schema import AuthConfig, Config, ListenConfig, NodeConfig\n"
        "from node.supervisor.supervisor import run\n"
        f"sys.exit(run(Config(node=NodeConfig(data_dir={str(tmp_path)!r}), "
        "auth=AuthConfig(mode='none'), listen=ListenConfig(address='0.0.0.0:0')), None))"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=30, check=False)
    assert result.returncode == 1
    assert "allow_unauthenticated" in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_supervisor_imports_no_heavy_modules() -> None:
    program = "import sys, node.supervisor.supervisor, node.cli.main; print(*sorted(sys.modules))"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=30, check=True)
    modules = {name.partition(".")[0] for name in result.stdout.split()}
    assert not modules & {"grpc", "uvloop", "httptools", "starlette", "httpx", "prometheus_client"}


@pytest.mark.slow
def test_new_node_without_metadata_server_is_not_ready_and_stops_cleanly(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    NodeIdentity.load_or_create(tmp_path / "data")
    (tmp_path / "data" / "wal").write_bytes(b"not a directory")
    slow_retries = {"supervisor.restart_backoff_min_seconds": 60, "supervisor.restart_backoff_max_seconds": 60}
    with running_node(tmp_path, gateways=1, settings=slow_retries, start=False) as node:
        node.start()
        node.wait_for("metadata_failed")
        node.wait_for("gateway_waiting")
        assert node.admin("/readyz").json()["state"] == "cannot be read"
        assert node.stop() == 0


@pytest.mark.slow
def test_empty_blob_directory_is_not_reinitialized(node: NodeProcess) -> None:
    with node.client() as client:
        push_image(client, "v1")
    node.stop()
    blobs = node.data_dir / "blobs"
    blobs.rename(node.directory / "away")
    blobs.mkdir()  # This is what an unmounted disk looks like.
    node.start()
    failure = node.wait_for("gateway_start_failed")
    assert (failure["error"], "check that their disk is mounted" in failure["reason"]) == ("InvalidStore", True)
    assert failure["reason"] in exit_reason(node)
    assert list(blobs.iterdir()) == []
    blobs.rmdir()
    (node.directory / "away").rename(blobs)
    node.start_and_wait()
    with node.client() as client:
        assert client.get("/v2/team/app/manifests/v1").status_code == 200
