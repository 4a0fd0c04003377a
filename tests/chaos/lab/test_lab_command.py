"""Tests the `meridian lab` commands, including cleanup after a lab is killed or fails to start."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click.testing
import httpx
import pytest

import chaos.harness.cluster
from chaos.lab.cli import lab as command
from chaos.lab.directory import LabDirectory
from chaos.lab.errors import LabStateError
from chaos.lab.nameservers import dns_unavailable_reason
from chaos.lab.namespaces import namespaces_unavailable_reason
from chaos.lab.orphans import lab_pids
from chaos.lab.process import serve
from chaos.lab.topology import DEFAULT_TOPOLOGY, load_topology
from chaos.lab.volumes import mount_points
from tests.support.cli import meridian
from tests.support.waiting import eventually

ROOT = Path(__file__).parent.parent.parent.parent
LAB = [sys.executable, "-m", "chaos.lab.cli"]
TWO_REGIONS = 'regions = ["left", "right"]\n[default]\nround_trip_ms = 10\n'
needs_namespaces = pytest.mark.skipif(
    bool(namespaces_unavailable_reason()), reason=namespaces_unavailable_reason() or "-"
)


class LabCli:
    """Runs `meridian lab` commands against one lab directory."""

    def __init__(self, directory: Path) -> None:
        self.work = directory / "lab"
        self.topology = directory / "two.toml"
        self.topology.write_text(TWO_REGIONS)

    def invoke(self, verb: str, *arguments: str) -> tuple[int, str, str]:
        """Run a command and return its exit code, stdout and stderr."""
        line = [verb, "--work", str(self.work), *arguments]
        if verb not in {"up", "run"}:
            result = click.testing.CliRunner().invoke(command, line)
            return result.exit_code, result.stdout, result.stderr
        completed = subprocess.run([*LAB, *line], cwd=ROOT, capture_output=True, text=True, timeout=90, check=False)
        return completed.returncode, completed.stdout, completed.stderr

    def succeed(self, verb: str, *arguments: str) -> str:
        """Run a command that must succeed, and return its stdout."""
        code, stdout, stderr = self.invoke(verb, *arguments)
        assert code == 0, stderr
        return stdout

    def fail(self, verb: str, *arguments: str) -> str:
        """Run a command that must fail, and return its stderr."""
        code, _, stderr = self.invoke(verb, *arguments)
        assert code in {1, 2}, stderr
        return stderr

    def start(self, *options: str) -> str:
        return self.succeed("up", "--detach", "--topology", str(self.topology), *options)

    def status(self) -> dict[str, Any]:
        return dict(json.loads(self.succeed("status", "--json")))

    def record(self) -> dict[str, Any]:
        return dict(json.loads((self.work / "lab.json").read_text()))


@pytest.fixture
def cli(tmp_path: Path) -> Iterator[LabCli]:
    lab_cli = LabCli(tmp_path)
    yield lab_cli
    lab_cli.invoke("down")


def interfaces(lab_id: str) -> list[str]:
    return [path.name for path in Path("/sys/class/net").iterdir() if path.name.startswith(f"mlab{lab_id[:6]}")]


@needs_namespaces
def test_up_status_set_run_and_down_manage_lab(cli: LabCli) -> None:
    output_lines = cli.start().splitlines()
    assert output_lines[-1] == "ready"
    record = cli.record()
    assert (
        output_lines[1]
        == f"region left: http://{record['regions']['left']['registry']}, admin http://"
        + (record["regions"]["left"]["admin"])
    )
    assert "a lab is already running in" in cli.fail("up")
    status = cli.status()
    assert [(region["region"], region["state"]) for region in status["regions"]] == [
        ("left", "running"),
        ("right", "running"),
    ]
    assert all(len(region["pids"]) == 6 for region in status["regions"])  # Five processes and the fork server.
    assert [(link["from"], link["to"], link["delay_ms"]) for link in status["links"]] == [
        ("left", "right", 5),
        ("right", "left", 5),
    ]
    assert "  DELAY_MS  JITTER_MS  LOSS" in cli.succeed("status")

    changed = cli.succeed("set", "left", "right", "--delay", "40", "--loss", "0.25", "--rate", "3", "--queue-time", "8")
    assert changed.splitlines()[1].split()[:8] == ["left", "right", "40.0", "0.0", "0.25", "3.0", "3000", "no"]
    assert "<= 1.0" in cli.fail("set", "left", "--loss", "7")
    assert "nothing to change" in cli.fail("set", "left")
    assert "no region 'up'" in cli.fail("set", "up", "--cut")
    cli.succeed("set", "--cut")
    assert {link["cut"] for link in cli.status()["links"]} == {True}
    cli.succeed("set", "--heal", "--loss", "0")

    environment = cli.succeed("run", "right", "--", "sh", "-c", "echo $REGISTRY $REGISTRY_LEFT; ls /sys/class/net")
    assert environment.split()[:2] == [record["regions"][name]["registry"] for name in ("right", "left")]
    if not dns_unavailable_reason("namespaces"):
        answer = cli.succeed("run", "right", "--", "sh", "-c", "getent hosts ${REGISTRY_GLOBAL%:5000}")
        assert answer.split() == [record["regions"]["right"]["nameserver"], record["dns_name"]]
    assert cli.invoke("run", "left", "--", "sh", "-c", "exit 7")[0] == 7
    assert "no region 'up'" in cli.fail("run", "up", "--", "true")

    assert cli.succeed("down") == "down\n"
    assert_gone(cli, record)


@needs_namespaces
def test_down_cleans_up_after_killed_lab(cli: LabCli) -> None:
    cli.start()
    record = cli.record()
    with subprocess.Popen([*LAB, "run", "--work", str(cli.work), "left", "--", "sleep", "600"], cwd=ROOT) as sleeper:
        # nsenter opens the namespace through /proc/<lab pid>/fd, so the lab must live until nsenter has run `sleep`.
        # The process appears in `lab_pids` earlier than that.
        eventually(lambda: Path(f"/proc/{sleeper.pid}/comm").read_text() == "sleep\n")
        eventually(lambda: sleeper.pid in lab_pids(record["id"]))
        os.kill(record["pid"], signal.SIGKILL)
        eventually(lambda: lab_pids(record["id"]) == [sleeper.pid])  # The nodes exit with the lab's process.
        assert "has died" in cli.fail("status")
        assert cli.succeed("down") == "down\n"
        assert sleeper.wait(60) == -signal.SIGTERM
    assert_gone(cli, record)
    assert cli.succeed("down") == "no lab was running\n"


def test_node_commands_stop_start_and_replace_nodes(cli: LabCli) -> None:
    def states() -> list[str]:
        return [region["state"] for region in cli.status()["regions"]]

    cli.topology.write_text(TWO_REGIONS.replace('"right"', '"right", "top"'))
    cli.start()
    left = cli.record()["regions"]["left"]  # This node has created the cluster.
    config = Path(left["config_file"])
    with httpx.Client(transport=httpx.HTTPTransport(uds=left["api_socket"])) as api:
        assert api.get("http://localhost/api/v1/cluster/settings").json()["effective"]["default_copies"] == 2
    assert Path(left["api_socket"]).is_socket()
    assert "no region 'up'" in cli.fail("kill", "up")
    for verb, region in (("wipe", "left"), ("stop", "right"), ("kill", "top")):
        for _ in range(2):
            cli.succeed(verb, region)
        assert states().count("exited") == 1
        assert (cli.work / region / "data").exists() == (verb != "wipe")
        for _ in range(2):
            cli.succeed("start", region)
        # A wiped node that has not rejoined yet reports "voters running: 3 of 3".
        eventually(lambda: "voters up: 3 of 3" in meridian("status", f"--config={config}", cwd=cli.work).stdout)
    assert "member.removed" in meridian("events", f"--config={config}", cwd=cli.work).stdout


def assert_gone(cli: LabCli, record: dict[str, Any]) -> None:
    assert not lab_pids(record["id"])
    assert not interfaces(record["id"])
    assert not mount_points(cli.work)
    assert not (cli.work / "lab.json").exists()
    assert not (cli.work / "lab.sock").exists()
    assert "no lab is running" in cli.fail("status")


def test_loopback_lab_reports_settings_it_cannot_emulate(cli: LabCli) -> None:
    cli.topology.write_text(TWO_REGIONS + "loss = 0.1\n")
    line = [*LAB, "up", "--work", str(cli.work), "--topology", str(cli.topology), "--loopback"]
    with subprocess.Popen(line, cwd=ROOT, stdout=subprocess.PIPE, text=True) as foreground:
        assert foreground.stdout is not None
        assert "loss is not emulated on loopback" in foreground.stdout.readline()
        assert list(iter(foreground.stdout.readline, "ready\n"))[-1] == "no global name: the lab is on loopback\n"
        record = cli.record()
        check_loopback_status(cli)
        foreground.send_signal(signal.SIGINT)
        assert foreground.wait(60) == 0
    assert_gone(cli, record)


def check_loopback_status(cli: LabCli) -> None:
    status = cli.status()
    assert status["kind"] == "loopback"
    assert status["not_emulated"] == ["loss", "queue_bytes", "queue_ms"]
    assert {(link["loss"], link["packets"], link["queue_bytes"]) for link in status["links"]} == {(None, None, None)}
    assert "cannot be emulated" in cli.fail("set", "left", "right", "--loss", "0.1")
    cli.succeed("set", "left", "right", "--delay", "20", "--cut")
    assert [(link["delay_ms"], link["cut"]) for link in cli.status()["links"]] == [(20, True), (5, False)]


@needs_namespaces
async def test_ready_is_printed_before_record_is_marked_ready(tmp_path: Path) -> None:
    topology = tmp_path / "two.toml"
    topology.write_text(TWO_REGIONS)
    directory, recorded = LabDirectory(tmp_path / "lab"), list[bool]()

    def echo(line: str) -> None:
        if line == "ready":
            record = directory.record()
            assert record is not None
            recorded.append(record.ready)
            os.kill(os.getpid(), signal.SIGINT)

    await serve(load_topology(topology), directory, "namespaces", echo)
    assert recorded == [False]


async def test_failed_start_leaves_nothing_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chaos.harness.cluster, "READY_TIMEOUT_SECONDS", 0.2)
    directory, output_lines = LabDirectory(tmp_path / "lab"), list[str]()
    with pytest.raises(LabStateError, match=r"not ready within 0\.2 s"):
        await serve(
            load_topology(),
            directory,
            "loopback" if namespaces_unavailable_reason() else "namespaces",
            output_lines.append,
        )
    lab_id = output_lines[0].split()[1].rstrip(":")
    assert len(output_lines) == 1
    assert directory.record() is None
    assert not interfaces(lab_id)
    assert not lab_pids(lab_id)


@pytest.mark.e2e
def test_up_refuses_directory_with_unrelated_files(cli: LabCli) -> None:
    cli.work.mkdir()
    (cli.work / "thesis.txt").write_text("unrelated")
    assert "was not created by a lab" in cli.fail("up")
    assert "was not created by a lab" in cli.fail("up", "--detach")
    assert [path.name for path in cli.work.iterdir()] == ["thesis.txt"]


@pytest.mark.e2e
def test_up_rejects_invalid_topology_before_creating_directory(cli: LabCli) -> None:
    cli.topology.write_text("regions = []")
    assert "expected 2 to 7" in cli.fail("up", "--topology", str(cli.topology))
    assert not cli.work.exists()


@pytest.mark.e2e
def test_topology_command_prints_default_topology() -> None:
    completed = click.testing.CliRunner().invoke(command, ["topology"])
    assert completed.output == DEFAULT_TOPOLOGY.read_text()


@pytest.mark.parametrize("verb", ["up", "down", "status", "set", "run", "topology", "kill", "stop", "start", "wipe"])
@pytest.mark.e2e
def test_every_command_has_help(verb: str) -> None:
    completed = click.testing.CliRunner().invoke(command, [verb, "--help"])
    assert completed.exit_code == 0
    assert len(completed.output.splitlines()) > 4
