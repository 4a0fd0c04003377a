"""Tests for the regions, ports and pid files of the local cluster."""

from __future__ import annotations

import fcntl
import os
import socket
import subprocess
from pathlib import Path

import pytest

from chaos.harness.ports import free_base_port
from node.client import connection
from node.client.local_cluster import LocalClusterError, RegionDirectory
from node.local import cluster as local_cluster
from node.local.cluster import LocalCluster, stop, wait_ready
from node.local.members import LocalMembership
from node.local.up import foreground_pid
from node.runtime.alarm import raise_alarm


def test_ports_and_directories_follow_from_the_environment(tmp_path: Path) -> None:
    cluster = LocalCluster.from_environment({"REGIONS": "b, a", "BASE_PORT": "7000", "MERIDIAN_DATA": str(tmp_path)})
    first, second = cluster.regions
    assert (first.name, first.address, first.admin) == ("b", "127.0.0.1:7001", "127.0.0.1:7101")
    assert (second.name, second.address, second.admin) == ("a", "127.0.0.1:7002", "127.0.0.1:7102")
    assert first.directory.path == tmp_path / "b"
    assert (second.raft_address, second.peer_api_address, second.member) == ("127.0.0.1:7202", "127.0.0.1:7302", "a-1")


def test_default_cluster_has_three_regions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    cluster = LocalCluster.from_environment({})
    assert [region.name for region in cluster.regions] == ["eu", "us", "ap"]
    assert cluster.regions[2].address == "127.0.0.1:5103"
    assert cluster.data == Path.cwd() / ".meridian"


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"REGIONS": ""}, "REGIONS: '': expected a lower-case letter"),
        ({"REGIONS": "eu,,us"}, "REGIONS: '': expected a lower-case letter"),
        ({"REGIONS": "eu,../us"}, "REGIONS: '../us': expected a lower-case letter"),
        ({"REGIONS": "eu,eu"}, "REGIONS: a region is listed more than once"),
        ({"REGIONS": ",".join(f"r{i}" for i in range(33))}, "a local cluster can have at most 32 regions"),
        ({"BASE_PORT": "http"}, "BASE_PORT: expected a whole number of at most 65232, got 'http'"),
        ({"BASE_PORT": "-1"}, "BASE_PORT: expected"),
        ({"BASE_PORT": "65233"}, "BASE_PORT: expected"),
        pytest.param({"BASE_PORT": "9" * 5000}, "BASE_PORT: expected", id="5000 digits"),
    ],
)
def test_invalid_environment_is_rejected(variables: dict[str, str], message: str, tmp_path: Path) -> None:
    with pytest.raises(LocalClusterError) as caught:
        LocalCluster.from_environment(variables | {"MERIDIAN_DATA": str(tmp_path)})
    assert str(caught.value).startswith(message)


@pytest.mark.parametrize("text", ["", "x", "-1", "0", "1", "999999999", "1 2", pytest.param("9" * 5000, id="long")])
def test_invalid_pid_file_is_ignored(text: str, tmp_path: Path) -> None:
    directory = RegionDirectory(tmp_path)
    directory.pid_file.write_text(text)
    assert directory.supervisor_pid() is None
    assert stop([directory]) == []


def test_stop_ignores_pid_reused_by_another_program(tmp_path: Path) -> None:
    directory = RegionDirectory(tmp_path)
    directory.pid_file.write_text(f"{os.getpid()}\n")
    assert stop([directory]) == []


def test_foreground_pid_is_reported_only_while_locked(tmp_path: Path) -> None:
    assert foreground_pid(tmp_path) is None
    with (tmp_path / "up.pid").open("a+b") as file:
        file.write(b"7\n")
        file.flush()
        assert foreground_pid(tmp_path) is None
        fcntl.flock(file, fcntl.LOCK_EX)
        assert foreground_pid(tmp_path) == 7


def test_start_names_port_used_by_another_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_cluster, "RELEASE_SECONDS", 0)
    base_port = free_base_port()
    cluster = LocalCluster.from_environment({"MERIDIAN_DATA": str(tmp_path), "BASE_PORT": str(base_port)})
    with (
        socket.create_server(("127.0.0.1", base_port + 101)),
        pytest.raises(LocalClusterError, match=f"127.0.0.1:{base_port + 101} is in use by another program"),
    ):
        cluster.regions[0].start({})


def test_commands_prefer_a_region_that_has_not_halted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(connection, "environment", dict)
    monkeypatch.setattr(RegionDirectory, "supervisor_pid", lambda _: 1)
    regions = LocalMembership.load_or_create(LocalCluster.from_environment({})).cluster.regions
    for region in regions:
        region.data.mkdir(parents=True)
        region.configure("")
    raise_alarm(regions[0].data, "removed", "it was removed")
    assert connection.load_config(None).node.region == "us"


def test_halted_region_fails_the_start_with_the_remedy(tmp_path: Path) -> None:
    variables = {"MERIDIAN_DATA": str(tmp_path), "BASE_PORT": str(free_base_port())}
    region = LocalCluster.from_environment(variables).region("us")
    region.data.mkdir(parents=True)
    raise_alarm(region.data, "copied", "it is a copy")
    with pytest.raises(LocalClusterError, match="region us: this member has halted: it is a copy") as caught:
        wait_ready({region: 0}, float("inf"))
    rejoin = f"meridian admin rejoin --config {tmp_path}/us/meridian.toml"
    assert str(caught.value).endswith(f"\n  meridian local stop us && {rejoin} && meridian local start us")


def test_start_returns_only_when_the_supervisor_can_be_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    variables = {"REGIONS": "eu", "BASE_PORT": str(free_base_port()), "MERIDIAN_DATA": str(tmp_path)}
    (region,) = LocalCluster.from_environment(variables).regions

    def launch_slowly(*_: object) -> subprocess.Popen[bytes]:
        script = 'echo $$ >"$1"; sleep 0.2; exec sh -c "read line" serve "$2"'
        paths = region.directory.pid_file, region.directory.config_file
        return subprocess.Popen(["sh", "-c", script, "sh", *paths], stdin=subprocess.PIPE)

    monkeypatch.setattr(type(region), "_launch", launch_slowly)
    process = region.start({})
    assert process
    with process:
        assert region.directory.supervisor_pid() == process.pid
