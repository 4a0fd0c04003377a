"""Tests for `meridian local`, which runs a cluster on one machine."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from chaos.harness.procfs import is_alive
from node.local.cluster import stop
from tests.support.cli import meridian, read_files
from tests.support.local.machine import Machine, read_until, with_cleanup
from tests.support.oci_client import push_image
from tests.support.waiting import eventually


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    """A single standalone region, which starts quickly."""
    yield from with_cleanup(Machine(tmp_path))


@pytest.fixture
def three_regions(tmp_path: Path) -> Iterator[Machine]:
    yield from with_cleanup(Machine(tmp_path, "eu,us,ap"))


# --- no running region ---


def test_invalid_region_is_reported_in_one_line(tmp_path: Path) -> None:
    for command in (["up"], ["down"], ["status"], ["start", "eu"], ["stop", "eu"]):
        result = meridian("local", *command, cwd=tmp_path, REGIONS="EU")
        assert (result.returncode, len(result.stderr.splitlines())) == (1, 1)
    result = meridian("local", "stop", "mars", cwd=tmp_path)
    assert result.stderr == "meridian: unknown region 'mars'; the regions are eu, us, ap\n"


def test_mistyped_auth_does_not_start_an_open_cluster(machine: Machine) -> None:
    assert "AUTH: expected" in machine.local("up", code=1, AUTH="requried")
    assert machine.eu.supervisor_pid() is None


def test_commands_succeed_when_nothing_is_running(tmp_path: Path) -> None:
    assert meridian("local", "down", cwd=tmp_path).stdout == ""
    assert meridian("local", "stop", "eu", cwd=tmp_path).stdout == "region eu: was not running\n"
    rows = json.loads(meridian("local", "status", "--json", cwd=tmp_path).stdout)
    assert [(row["region"], row["state"], row["pid"]) for row in rows] == [
        ("eu", "stopped", None),
        ("us", "stopped", None),
        ("ap", "stopped", None),
    ]
    assert not (tmp_path / ".meridian").exists()


# --- one region ---


def test_up_reports_crash_and_restart_and_stops_on_signal(machine: Machine) -> None:
    terminal = machine.up()
    lines = read_until(terminal, "ready")
    assert re.fullmatch(rf"region eu: starting, pid \d+, http://127.0.0.1:{machine.base_port + 1}, admin .*", lines[0])
    assert sorted(path.name for path in machine.cluster.data.iterdir() if path.is_dir()) == ["eu"]
    assert {"meridian.toml", "meridian.log", "meridian.pid", "data"} <= {
        path.name for path in machine.eu.path.iterdir()
    }
    first = machine.processes()
    assert machine.eu.pid_file.read_text() == f"{first[0]}\n"
    assert os.getsid(first[0]) == first[0]
    row = machine.status()["eu"]
    assert (row["state"], row["pid"], row["ready"]) == ("running", first[0], True)
    assert isinstance(row["applied"], int)

    os.kill(first[0], signal.SIGKILL)
    assert read_until(terminal, "region")[-1].startswith("region eu: down")
    eventually(lambda: not any(map(is_alive, first)))
    assert machine.status()["eu"]["state"] == "stopped"
    assert machine.local("start", "eu").startswith("region eu: ready, pid ")
    second = machine.processes()
    assert read_until(terminal, "region")[-1] == f"region eu: running, pid {second[0]}"

    os.killpg(terminal.pid, signal.SIGTERM)
    os.killpg(terminal.pid, signal.SIGINT)
    assert read_until(terminal, "stopped")[-2:] == ["stopping", "stopped"]
    assert terminal.wait(60) == 0
    eventually(lambda: not any(map(is_alive, second)))


@pytest.mark.slow
def test_up_stops_its_regions_although_its_output_is_closed(machine: Machine) -> None:
    terminal = machine.up()
    read_until(terminal, "ready")
    pids = machine.processes()
    assert terminal.stdout is not None
    terminal.stdout.close()
    terminal.stdout = None

    terminal.send_signal(signal.SIGHUP)
    terminal.wait(60)
    eventually(lambda: not any(map(is_alive, pids)))


@pytest.mark.slow
def test_second_up_adopts_regions_that_outlived_the_first(machine: Machine) -> None:
    machine.eu.path.mkdir(parents=True)
    machine.eu.pid_file.write_text(f"{os.getpid()}\n")
    first = machine.up()
    read_until(first, "ready")
    first.kill()
    first.wait()
    pid = machine.eu.supervisor_pid()
    assert pid is not None
    second = machine.up()
    assert read_until(second, "ready")[0].startswith(f"region eu: already running, pid {pid}, ")
    assert "another `meridian local up` is already running in" in machine.local("up", code=1)
    pids = machine.processes()
    assert machine.local("down", REGIONS="other") == "region eu: stopped\n"
    assert second.wait(60) == 0
    eventually(lambda: not any(map(is_alive, pids)))


@pytest.mark.slow
def test_start_and_stop_are_idempotent_and_other_ports_are_not_adopted(machine: Machine) -> None:
    assert machine.local("start", "eu").startswith("region eu: ready, pid ")
    pid = machine.eu.supervisor_pid()
    assert machine.local("start", "eu") == f"region eu: already running, pid {pid}\n"
    assert machine.eu.supervisor_pid() == pid
    for command in (["start", "eu"], ["up"]):
        error = machine.local(*command, code=1, BASE_PORT=str(machine.base_port + 3))
        assert f"is already running at 127.0.0.1:{machine.base_port + 1} instead of" in error
    table = machine.local("status").splitlines()
    assert table[0].split() == ["REGION", "STATE", "PID", "ADDRESS", "READY", "APPLIED"]
    assert table[1].split()[:5] == ["eu", "running", str(pid), f"127.0.0.1:{machine.base_port + 1}", "yes"]
    pids = machine.processes()
    assert machine.local("stop", "eu") == "region eu: stopped\n"
    assert not any(map(is_alive, pids))
    assert machine.local("stop", "eu") == "region eu: was not running\n"


@pytest.mark.slow
def test_access_is_set_up_once_and_follows_auth(machine: Machine) -> None:
    machine.local("start", "eu")
    password = machine.cluster.admin_password()
    assert machine.cluster.password_file.stat().st_mode & 0o777 == 0o600
    (machine.directory / "group.yaml").write_text("{kind: Group, name: devs, spec: {members: []}}")
    assert machine.cli("apply", "-f", "group.yaml", "--owner", "git", "--prune") == "Group/devs created\n"
    with machine.client(1) as client:
        push_image(client, "v1")
        assert client.get("/v2/_catalog").is_success
        assert client.get("/api/v1/events").status_code == 401
        client.auth = ("admin", password)
        assert client.get("/api/v1/resources/Group/devs").json()["updated_by"] == "user:admin"
        client.put("/api/v1/users/admin/password", json={"password": "changed by the user"}).raise_for_status()

        machine.variables["AUTH"] = "required"
        read_until(machine.up(), "ready")
        assert client.get("/token", auth=("admin", "changed by the user")).is_success
        assert client.get("/v2/team/app/manifests/v1", auth=httpx.Auth()).status_code == 401
    assert "system:socket" in machine.cli("whoami", "--server", f"localhost:{machine.base_port + 1}")


@pytest.mark.slow
def test_commands_use_the_socket_without_a_quorum(three_regions: Machine) -> None:
    read_until(three_regions.up(), "ready")
    (three_regions.directory / "all.yaml").write_text(three_regions.cli("export"))
    assert {line.split()[1] for line in three_regions.cli("apply", "-f", "all.yaml").splitlines()} == {"unchanged"}
    stop([region.directory for region in three_regions.cluster.regions[1:]])
    assert "the others may have a quorum" in three_regions.cli("status", code=3)
    # The login works until the read lease ends.
    eventually(lambda: "system:socket" in three_regions.cli("whoami"))


@pytest.mark.slow
def test_failed_start_prints_the_end_of_the_log(machine: Machine) -> None:
    broken = {"MERIDIAN_WAL_RETAIN_BYTES": "few"}
    for command in (["start", "eu"], ["up"]):
        error = machine.local(*command, code=1, **broken)
        assert "region eu: exited during start-up; " in error
        last = error.splitlines()[-1]
        expected = "a whole number at least 65536, or a size such as 64MiB"
        assert last == f"meridian: MERIDIAN_WAL_RETAIN_BYTES: expected {expected}, got 'few'"
    assert machine.eu.supervisor_pid() is None


@pytest.mark.slow
def test_up_reports_failed_regions_and_stops_the_others(three_regions: Machine) -> None:
    for region in three_regions.cluster.regions[1:]:
        (region.directory.path / "data").mkdir(parents=True)
        (region.directory.path / "data" / "identity").write_text("corrupt")
    error = three_regions.local("up", code=1)
    assert error.startswith(("meridian: region us: ", "meridian: region ap: "))
    assert "identity" in error
    assert len(error.splitlines()) == 1
    assert three_regions.eu.supervisor_pid() is None


def test_large_log_is_rotated_at_start(machine: Machine) -> None:
    machine.eu.path.mkdir(parents=True)
    with machine.eu.log_file.open("wb") as file:
        file.truncate(64 * 1024 * 1024 + 1)
    machine.local("start", "eu", code=1, MERIDIAN_WAL_RETAIN_BYTES="few")
    assert (machine.eu.path / "meridian.log.1").stat().st_size == 64 * 1024 * 1024 + 1
    assert machine.eu.log_bytes() < 4096


# --- three regions ---


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_first_up_succeeds_after_it_has_been_killed_at_each_stage(three_regions: Machine) -> None:
    data = three_regions.cluster.data
    for stage in ("join-token", "eu/data/contacts", "us/data/tls/join.pem", "eu/data/keys", "us/data/contacts"):
        terminal = three_regions.up()
        eventually((data / stage).exists, 120)
        terminal.kill()
        terminal.wait()
        for region in three_regions.cluster.regions:
            if pid := region.directory.supervisor_pid():
                os.killpg(pid, signal.SIGKILL)
        eventually(lambda: not any(region.directory.supervisor_pid() for region in three_regions.cluster.regions))

    read_until(three_regions.up(), "ready")
    assert three_regions.voters() == {"eu": True, "us": True, "ap": True}


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_three_regions_restart_one_at_a_time_after_a_crash(three_regions: Machine) -> None:
    terminal = three_regions.up()
    lines = read_until(terminal, "ready")
    for line, name in zip(lines, ("eu", "us", "ap"), strict=False):
        assert line.startswith(f"region {name}: starting, pid ")
    assert sorted(path.name for path in three_regions.cluster.data.iterdir() if path.is_dir()) == ["ap", "eu", "us"]
    assert {row["state"] for row in three_regions.status().values()} == {"running"}
    first = three_regions.all_processes()
    for pid in first:
        os.kill(pid, signal.SIGKILL)
    eventually(lambda: not any(map(is_alive, first)))
    assert {row["state"] for row in three_regions.status().values()} == {"stopped"}
    terminal.kill()
    terminal.wait()

    # Restart the same cluster one region at a time, despite the files that the crash left behind.
    before = {name: read_files(three_regions.cluster.data / name / "data/tls") for name in ("eu", "us", "ap")}
    output = three_regions.local("start", "us")
    assert output.startswith("region us: running, but waiting for a majority of the regions to form a quorum, pid ")
    assert three_regions.status()["us"]["state"] == "waiting"
    assert three_regions.local("start", "ap").startswith("region ap: ready, pid ")
    eventually(lambda: three_regions.status()["us"]["state"] == "running")
    assert three_regions.local("start", "eu").startswith("region eu: ready, pid ")
    assert before == {name: read_files(three_regions.cluster.data / name / "data/tls") for name in ("eu", "us", "ap")}

    assert three_regions.local("stop", "eu") == "region eu: stopped\n"
    assert [row["state"] for row in three_regions.status().values()] == ["stopped", "running", "running"]
    last = three_regions.processes(1) + three_regions.processes(2)
    assert three_regions.local("down") == "region ap: stopped\nregion us: stopped\n"
    eventually(lambda: not any(map(is_alive, last)))


@pytest.mark.timeout(300)
@pytest.mark.slow
def test_standalone_region_grows_into_a_cluster_with_its_data(machine: Machine) -> None:
    machine.local("start", "eu")
    with machine.client(1) as client:
        manifest = push_image(client, "v1")
    assert machine.local("start", "us").splitlines()[1].startswith("region us: ready, pid ")
    machine.variables["REGIONS"] = "eu,ap"
    lines = read_until(machine.up(), "ready")
    assert [line.partition(",")[0] for line in lines[:3]] == [
        "region eu: already running",
        "region us: already running",
        "region ap: starting",
    ]
    del machine.variables["REGIONS"]
    assert machine.voters() == {"eu": True, "us": True, "ap": True}
    with machine.client(3) as client:
        assert client.get("/v2/team/app/manifests/v1").content == manifest
        assert client.get(f"/v2/team/app/blobs/{json.loads(manifest)['layers'][0]['digest']}").content == b"v1" * 100
    assert json.loads(machine.cli("doctor", "--json"))["errors"] == 0


@pytest.mark.slow
@pytest.mark.timeout(500)
def test_wiped_copied_and_removed_regions_join_again(three_regions: Machine) -> None:
    machine, (eu, us, ap) = three_regions, three_regions.cluster.regions
    read_until(machine.up(), "ready")
    with machine.client(2) as client:
        manifest = push_image(client, "v1")
    machine.local("down")

    shutil.rmtree(eu.data)
    assert machine.local("start", "eu").startswith("region eu: running, but waiting for a majority")
    machine.cli("status", code=3)
    assert "this node is waiting to join the cluster" in eu.probe()[1]["cluster"]
    read_until(machine.up(), "ready")
    assert machine.voters() == {"eu": True, "us": True, "ap": True}

    machine.local("stop", "us")
    shutil.copytree(us.data.rename(us.data.with_name("old")), us.data, ignore=shutil.ignore_patterns("run"))
    assert "is a copy" in machine.local("start", "us", code=1)
    assert machine.status()["us"]["state"] == "halted"
    for command in machine.local("start", "us", code=1).splitlines()[-1].split(" && "):
        machine.cli(*command.split()[1:], *(["--yes"] if "rejoin" in command else []))
    assert machine.status()["us"]["state"] == "running"

    machine.cli("cluster", "rotate-ca")
    machine.local("stop", "us")
    shutil.rmtree(us.data)
    assert machine.local("start", "us").startswith("region us: ready, pid ")

    machine.cli("node", "remove", ap.member)
    machine.local("down")
    assert read_until(machine.up(), "ready")[2].startswith("region ap: removed from the cluster")
    assert machine.status()["ap"]["state"] == "removed"
    assert machine.local("start", "ap").startswith("region ap: ready, pid ")
    assert machine.voters() == {"eu": True, "us": True, "ap": True}
    for index in (1, 2, 3):
        with machine.client(index) as client:
            assert client.get("/v2/team/app/manifests/v1").content == manifest
