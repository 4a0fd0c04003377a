"""A node that cannot become able to serve exits with the reason, and a node without a gateway refuses its clients."""

import os
import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from chaos.harness.cluster import loopback_cluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess, Settings
from chaos.harness.procfs import is_alive
from node.client.local_cluster import RegionDirectory
from node.config.addresses import split_address
from node.config.loader import load
from node.runtime.identity import NodeIdentity
from node.supervisor.startup import START_ATTEMPTS
from tests.support.cli import fails
from tests.support.nodes import TEST_SETTINGS, exit_reason, running_node
from tests.support.oci_client import push_image
from tests.support.waiting import TIMEOUT_SECONDS, eventually

MISSING_LIBRARY = "libexample.so.1: cannot open shared object file"
IMPORT_ERROR = f"raise ImportError({MISSING_LIBRARY!r})"
SEGFAULT = "import os, resource; resource.setrlimit(resource.RLIMIT_CORE, (0, 0)); os.kill(os.getpid(), 11)"
QUICK_RETRIES: Settings = {"supervisor.restart_backoff_min_seconds": 0.01}

# Runs a statement at the start of each child process, whose name is in `name`.
SITECUSTOMIZE = """
import os, signal, sys

if "node.supervisor.forkserver" in sys.orig_argv:
    import node.telemetry.logs as logs
    configure_logging = logs.configure_logging

    def inject(name, telemetry):
        configure_logging(name, telemetry)
        {statement}

    logs.configure_logging = inject
"""


@pytest.fixture
def modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory whose modules replace the installed ones in the nodes that the test starts."""
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "modules"))
    (tmp_path / "modules").mkdir()
    return tmp_path / "modules"


def inject(modules: Path, statement: str) -> None:
    (modules / "sitecustomize.py").write_text(SITECUSTOMIZE.format(statement=statement))


@contextmanager
def starting_node(directory: Path, settings: Settings = QUICK_RETRIES) -> Iterator[NodeProcess]:
    with running_node(directory, settings=settings, start=False) as node:
        node.start()
        yield node


def clean_exit_reason(node: NodeProcess) -> str:
    """Return the reason of the failed start, and check that the node has left nothing behind."""
    reason = exit_reason(node)
    assert not any(is_alive(event["pid"]) for event in node.events("process_started"))
    for address in (node.address, node.admin_address):
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(split_address(address))
    return reason


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "source", "reason"),
    [
        ("uvloop", IMPORT_ERROR, f"the fork server cannot load the code: ImportError: {MISSING_LIBRARY}"),
        ("uvloop", SEGFAULT, "the fork server was killed by signal 11"),
        ("prometheus_client", IMPORT_ERROR, f"failed to start 4 times: ImportError: {MISSING_LIBRARY}"),
    ],
    ids=["import error", "segfault", "lazy import"],
)
def test_broken_library_ends_the_node(tmp_path: Path, modules: Path, module: str, source: str, reason: str) -> None:
    (modules / f"{module}.py").write_text(f"print('importing', flush=True)\n{source}")
    with starting_node(tmp_path) as node:
        assert reason in clean_exit_reason(node)
        if module == "uvloop":  # The four processes share each attempt of the fork server.
            assert node.log_file.read_text().count("importing\n") < 3 * START_ATTEMPTS


def test_command_reports_a_broken_library_in_one_line(tmp_path: Path, modules: Path) -> None:
    (modules / "setproctitle.py").write_text(IMPORT_ERROR)
    assert MISSING_LIBRARY in fails(tmp_path, 1, "serve")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        (f"if name.startswith('gateway'): {SEGFAULT.replace('os, ', '')}", "the process was killed by signal 11"),
        ("if name == 'metadata': raise RuntimeError('a bug')", "metadata failed to start 4 times: RuntimeError: a bug"),
    ],
    ids=["segfault", "unexpected exception"],
)
def test_crashing_process_ends_the_node(tmp_path: Path, modules: Path, statement: str, reason: str) -> None:
    inject(modules, statement)
    with starting_node(tmp_path) as node:
        assert reason in clean_exit_reason(node)


@pytest.mark.parametrize(
    ("file", "reason"), [("blobs/STORE", "InvalidStore: "), ("wal", "metadata failed"), ("state/CURRENT", "CURRENT")]
)
def test_unusable_data_ends_the_node(tmp_path: Path, file: str, reason: str) -> None:
    data = tmp_path / "data"
    data.mkdir()
    NodeIdentity.load_or_create(data)
    (data / file).parent.mkdir(exist_ok=True)
    (data / file).write_text("0" * 32)
    with starting_node(tmp_path) as node:
        logged = clean_exit_reason(node)
        assert (reason in logged, str(data) in logged) == (True, True), logged


@pytest.mark.slow
def test_hanging_processes_end_the_node_after_the_timeout(tmp_path: Path, modules: Path) -> None:
    inject(modules, "signal.signal(signal.SIGTERM, signal.SIG_IGN); signal.pause()")
    with starting_node(tmp_path, {"supervisor.start_timeout_seconds": 2}) as node:
        assert "gateway-1 did not start within supervisor.start_timeout_seconds" in clean_exit_reason(node)


@pytest.mark.slow
def test_node_survives_one_crash_of_each_process_and_broken_maintenance(tmp_path: Path, modules: Path) -> None:
    marker = f"{str(modules)!r} + '/' + name"
    inject(modules, f"if name == 'maintenance' or not os.path.exists({marker}): open({marker}, 'w'); os._exit(3)")
    with starting_node(tmp_path) as node, node.client() as client:
        assert node.wait_for("process_keeps_failing")["child"] == "maintenance"
        node.wait_for("gateway_serving", 2)
        assert len({event["child"] for event in node.events("process_died")}) == 4
        push_image(client, "v1")
        assert node.stop() == 0


@pytest.mark.slow
def test_member_outlasts_a_missing_quorum_and_refuses_clients_without_gateways(tmp_path: Path) -> None:
    settings = {**TEST_SETTINGS, **QUICK_RETRIES, "node.gateways": 1}
    with loopback_cluster(tmp_path, ("eu", "us"), settings, relayed=(), prefix=KILL_ON_PARENT_EXIT) as cluster:
        node = cluster["eu"]
        node.start()
        node.wait_for("metadata_serving")
        node.wait_for("gateway_serving")
        node.configure({"supervisor.start_timeout_seconds": 0.001})
        node.signal(signal.SIGHUP)
        node.wait_for("node_reloaded")
        node.wait_for("gateway_stopped")
        uptime = node.admin("/status").json()["uptime_seconds"]
        eventually(lambda: node.admin("/status").json()["uptime_seconds"] > uptime + 1)
        assert not node.events("node_draining")

        (node.data_dir / "identity").rename(tmp_path / "identity")
        os.kill(node.child_pid("gateway-0"), signal.SIGKILL)
        assert "identity" in node.wait_for("process_died", START_ATTEMPTS + 1)["reason"]
        with node.client() as client:
            for response in (client.get("/v2/"), node.api("/status")):
                assert (response.status_code, response.json()["errors"][0]["code"]) == (503, "UNAVAILABLE")
            peer_api = split_address(load(node.config_file, {}).listen.peer_api)
            with socket.create_connection(peer_api, TIMEOUT_SECONDS) as connection:
                assert connection.recv(1) == b""
            (tmp_path / "identity").rename(node.data_dir / "identity")
            node.wait_for("gateway_serving", 3)
            assert {client.get("/v2/", headers={"connection": "close"}).status_code for _ in range(20)} == {200}


@pytest.mark.slow
def test_admin_address_is_refused_while_the_code_is_loading(tmp_path: Path, modules: Path) -> None:
    (modules / "uvloop.py").write_text("import signal\nprint('importing', flush=True)\nsignal.pause()")
    with starting_node(tmp_path) as node:
        eventually(lambda: "importing" in node.log_tail())
        assert node.admin("/livez").status_code == 503
        assert node.stop() == 0


@pytest.mark.slow
def test_node_with_data_keeps_running_without_its_metadata_server(tmp_path: Path) -> None:
    with running_node(tmp_path, gateways=1, settings=QUICK_RETRIES) as node:
        with node.client() as client:
            push_image(client, "v1")
        node.stop()
        (node.data_dir / "wal").rename(tmp_path / "wal")
        (node.data_dir / "wal").write_text("not a directory")
        node.start()
        node.wait_for("metadata_failed", START_ATTEMPTS + 2)
        assert node.stop() == 0
    # Such a node never becomes ready, so `meridian local` must not wait for it.
    node.log_file.rename(RegionDirectory(tmp_path).log_file)
    assert RegionDirectory(tmp_path).start_failure(0).startswith("the metadata server keeps failing: ")
