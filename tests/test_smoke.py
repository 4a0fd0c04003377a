"""The smoke test of the fast tier: a push and a pull across three real regions, as in the README's quick start."""

from __future__ import annotations

import gzip
import hashlib
import signal
import socket
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from chaos.harness.ports import free_base_port
from node.client.local_cluster import RegionDirectory
from tests.support.cli import MERIDIAN, clean_environment, fails, succeeds
from tests.support.waiting import eventually


def test_image_pushed_in_one_region_is_pulled_from_the_others(tmp_path: Path) -> None:
    base_port = free_base_port()
    settings = {"BASE_PORT": str(base_port), "MERIDIAN_DATA": str(tmp_path / "cluster")}
    command = [*MERIDIAN, "local", "up"]
    with subprocess.Popen(command, env=clean_environment(settings), stdout=subprocess.PIPE, text=True) as up:
        try:
            assert up.stdout is not None
            console = f"http://127.0.0.1:{base_port + 1}/ui/"
            assert f"console: {console}\n" in up.stdout
            assert next(up.stdout).startswith("ready")

            output = succeeds(tmp_path, "local", "demo", **settings)

            lines = output.splitlines()
            assert [line.split()[0] for line in lines[:-1]] == ["Pushed", "Pulled", "Pulled", "Every", *["Sample"] * 2]
            assert lines[-1].startswith(f"Console: {console} (log in as admin")
            with httpx.Client(base_url=f"http://127.0.0.1:{base_port + 3}/v2/demo/hello/", trust_env=False) as ap:
                assert ap.get(f"http://127.0.0.1:{base_port + 3}/token").json()["token"]
                manifest = ap.get("manifests/latest")
                layer = ap.get(f"blobs/{manifest.json()['layers'][0]['digest']}")
            assert hashlib.sha256(manifest.content).hexdigest() in output
            assert b"Hello from Meridian" in gzip.decompress(layer.content)
        finally:
            up.send_signal(signal.SIGTERM)
            up.communicate()
    assert up.returncode == 0


@pytest.mark.slow
def test_demo_without_a_cluster_uses_a_temporary_one(tmp_path: Path) -> None:
    base_port, settings = free_base_port(), {"REGIONS": "eu,us", "AUTH": "required"}

    output = succeeds(tmp_path, "local", "demo", BASE_PORT=str(base_port), TMPDIR=str(tmp_path), **settings)

    assert f"Pulled 127.0.0.1:{base_port + 2}/demo/hello:latest in region us" in output
    assert output.splitlines()[-1].startswith("Run `make up` before `make demo`")
    assert not list(tmp_path.iterdir())
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", base_port + 1))


@pytest.mark.slow
def test_demo_reports_a_port_that_is_in_use(tmp_path: Path) -> None:
    base_port = free_base_port()
    with socket.create_server(("127.0.0.1", base_port + 1)):
        command = [*MERIDIAN, "local", "demo"]
        environment = clean_environment({"BASE_PORT": str(base_port)})
        result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert "is in use by another program; choose another BASE_PORT" in result.stderr


@pytest.mark.slow
def test_sigterm_stops_the_temporary_cluster(tmp_path: Path) -> None:
    environment = clean_environment({"BASE_PORT": str(free_base_port()), "TMPDIR": str(tmp_path)})
    with subprocess.Popen([*MERIDIAN, "local", "demo"], cwd=tmp_path, env=environment) as demo:
        # The second region's pid file shows that the first region has been started.
        (pid_file,) = eventually(lambda: list(tmp_path.glob("meridian-demo-*/us/meridian.pid")))
        first_region = RegionDirectory(pid_file.parent.with_name("eu"))
        pid = first_region.supervisor_pid()
        demo.terminate()
    assert demo.returncode == 130
    assert pid is not None
    assert not Path("/proc", str(pid), "cwd").exists()
    assert not list(tmp_path.iterdir())


INTERRUPTED_FINALIZER = """
import signal, time
from node.cli.main import cli, main

class Interrupted:
    def __del__(self):
        signal.raise_signal(signal.{name})

@cli.command()
def wait():
    signal.signal(signal.{name}, signal.default_int_handler)
    Interrupted()
    time.sleep(20)

main()
"""


@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM"])
def test_signal_during_a_finalizer_stops_a_command(name: str) -> None:
    command = [sys.executable, "-c", INTERRUPTED_FINALIZER.format(name=name), "wait"]
    assert subprocess.run(command, check=False).returncode == 130


def test_demo_needs_two_regions(tmp_path: Path) -> None:
    assert "REGIONS lists only one" in fails(tmp_path, 1, "local", "demo", REGIONS="eu")
