"""A schedule on three real regions that were formed as the guides say, with TLS, logins and PowerDNS."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.access import RBAC, call
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from chaos.harness.ports import free_ports
from consensus.system import entropy
from tests.support.certificates import make_certificate
from tests.support.cli import meridian
from tests.support.management import document
from tests.support.nodes import wait_until_ready
from tests.support.powerdns import powerdns
from tests.support.waiting import eventually

# The probes keep their rate regardless of the load, so a starved cluster never recovers.
pytestmark = [pytest.mark.slow, pytest.mark.exclusive, pytest.mark.timeout(900)]

NAME = "registry.example.test"
HOSTS = {"eu": "127.0.1.1", "us": "127.0.2.1", "ap": "127.0.3.1"}
SUBNETS = {"eu": "10.1.0.0/16", "us": "10.2.0.0/16", "ap": "10.3.0.0/16"}
PASSWORD = "the password of admin"
NEVER = "0 0 29 2 *"


@dataclass
class Deployment:
    directory: Path
    nodes: dict[str, NodeProcess]
    port: int
    dns_port: int

    def run(self, *arguments: str) -> str:
        """Run a command as the administrator, over TLS. Return all of its output."""
        result = meridian(
            *arguments,
            cwd=self.directory,
            MERIDIAN_SERVER=f"https://{HOSTS['ap']}:{self.port}",
            MERIDIAN_CA=str(self.directory / "registry.crt"),
            MERIDIAN_USERNAME="admin",
            MERIDIAN_PASSWORD=PASSWORD,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout + result.stderr

    def apply_schedule(self, *options: str, **spec: Any) -> str:
        (self.directory / "drill.yaml").write_text(json.dumps(document("DrillSchedule", "nightly", spec)))
        return self.run("apply", "-f", "drill.yaml", *options)

    def ask(self, path: str) -> Any:
        """Return the answer of the first region that has no fault."""
        faulty = {fault["region"] for fault in call(self.nodes["ap"], "GET", "/faults")["faults"]}
        for region in sorted(self.nodes.keys() - faulty):
            response = self.nodes[region].api(path)
            if response.is_success:
                return response.json()
        return {}

    def runs(self) -> list[Any]:
        """Return the runs that have begun, oldest first."""
        return [run for run in reversed(self.ask("/drill-runs").get("items", ())) if run["state"] != "skipped"]

    def wait_for_runs(self, count: int, *, ended: bool = False) -> list[Any]:
        def found() -> list[Any]:
            runs = [run for run in self.runs() if not (ended and run["state"] == "running")]
            return runs if len(runs) >= count else []

        try:
            return list(eventually(found, 200, poll_seconds=1))
        except AssertionError as error:
            raise AssertionError(self.ask("/drill-schedules")) from error

    def leader(self) -> str:
        return str(self.ask("/status")["leader"])


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    port, admin, raft, peer_api, dns_port = free_ports(5)
    make_certificate(tmp_path / "registry.crt", tmp_path / "registry.key", also=list(HOSTS.values()), hosts=[NAME])
    (tmp_path / "join-token").write_text(entropy.token_bytes(16).hex())
    (tmp_path / "admin-password").write_text(PASSWORD)
    common = {
        **RBAC,
        "auth.initial_admin_password_file": str(tmp_path / "admin-password"),
        "cluster.join": [f"{host}:{peer_api}" for host in HOSTS.values()],
        "cluster.token_file": str(tmp_path / "join-token"),
        "listen.tls_certificate": str(tmp_path / "registry.crt"),
        "listen.tls_key": str(tmp_path / "registry.key"),
        "node.gateways": 1,
        "supervisor.create_wait_seconds": 0,
    }

    with ExitStack() as stack:
        nodes = {}
        for region, host in HOSTS.items():
            own = {"node.name": region, "node.region": region, "cluster.address": f"{host}:{raft}/{peer_api}"}
            own |= {"listen.raft": f"{host}:{raft}", "listen.peer_api": f"{host}:{peer_api}"}
            addresses = (f"{host}:{port}", f"{host}:{admin}")
            node = NodeProcess(tmp_path / region, common | own, addresses=addresses, prefix=KILL_ON_PARENT_EXIT)
            stack.callback(node.kill)
            node.start()
            nodes[region] = node
        for node in nodes.values():
            node.wait_for("node_waiting")
        assert meridian("cluster", "create", cwd=nodes["eu"].directory).returncode == 0
        wait_until_ready(*nodes.values())

        deployment = Deployment(tmp_path, nodes, port, dns_port)
        eventually(lambda: deployment.ask("/cluster/status")["tolerated_failures"] == 1, 90, poll_seconds=1)
        eventually(lambda: deployment.ask("/drill-schedules") and deployment.ask("/users").get("items"))
        subnets = [f"--subnet={region}={subnet}" for region, subnet in SUBNETS.items()]
        deployment.run(
            *("region", "dns", "generate", NAME, "--output-dir=pdns", "--ns=ns.example.test", "--install-dir=."),
            *("--listen=127.0.0.1", f"--listen-port={dns_port}", "--ttl=5"),
            *subnets,
        )
        log = stack.enter_context(powerdns(tmp_path / "pdns"))
        eventually(lambda: "ready to distribute questions" in log.read_text())
        options = (f"--url=https://{NAME}:{port}", f"--nameserver=127.0.0.1:{dns_port}", *subnets)

        def is_dns_ready() -> bool:
            """PowerDNS starts its health checks at the first query, and knows no healthy region until they end."""
            with suppress(AssertionError):
                return bool(deployment.run("region", "dns", "check", NAME, *options))
            return False

        eventually(is_dns_ready, poll_seconds=1)
        yield deployment


def test_schedule_drills_every_region_in_turn_across_leader_changes(deployment: Deployment) -> None:
    dns = {"url": f"https://{NAME}:{deployment.port}", "nameserver": f"127.0.0.1:{deployment.dns_port}"}
    spec = {"drill": "region-loss", "regions": list(HOSTS), "dns": dns | {"subnets": SUBNETS}}
    assert "Real clients see the outage" in deployment.apply_schedule("--dry-run", **spec, schedule="* * * * *")
    deployment.apply_schedule(**spec, schedule="* * * * *")

    # The leadership moves in mid-run to the region that is about to fail, and so changes twice.
    deployment.wait_for_runs(2)
    call(deployment.nodes["us"], "POST", "/cluster/leader", member="us")
    assert deployment.leader() == "us"
    assert deployment.runs()[-1]["state"] == "running"

    deployment.wait_for_runs(3)
    deployment.nodes["eu"].apply(document("DrillSchedule", "nightly", spec | {"schedule": NEVER}))
    runs = deployment.wait_for_runs(3, ended=True)

    results = [(run["progress"]["regions"], run["started_by"], run["state"]) for run in runs]
    assert results == [([region], "schedule:nightly", "passed") for region in HOSTS], runs
    timeline = deployment.ask(f"/drill-runs/{runs[1]['id']}")["progress"]["timeline"]
    assert any(event["type"] == "leader" and "region us" not in event["text"] for event in timeline)

    eventually(lambda: deployment.ask("/drill-schedules")["items"][0]["last_result"] == "passed")
    assert "next_region: eu" in deployment.run("get", "DrillSchedule")
    leader = deployment.nodes[deployment.leader()]
    eventually(lambda: 'meridian_drill_failed{schedule="nightly"} 0.0' in leader.admin("/metrics").text)

    history = json.loads(deployment.run("drill", "history", "--json"))
    assert [row["region"] for row in history if row["passed"]] == ["ap", "us", "eu"]
    deployment.run("drill", "evidence", "--since=1d", "--output=evidence")
    for node in deployment.nodes.values():
        node.kill()
    check_evidence(deployment.directory, runs[1]["id"])


def check_evidence(directory: Path, run_id: str) -> None:
    """Verify the evidence without a cluster: as it is, with an edited report, and without that report."""

    def verify() -> int:
        return meridian("drill", "evidence", "--verify=evidence", cwd=directory).returncode

    assert verify() == 0
    report = directory / "evidence" / "reports" / f"{run_id}.json"
    report.write_text(report.read_text().replace("passed", "failed"))
    assert verify() == 1
    report.unlink()
    assert verify() == 1


def test_schedule_waits_for_a_healthy_cluster_and_drains_without_the_permission_manage(deployment: Deployment) -> None:
    deployment.nodes["us"].stop()
    deployment.apply_schedule(drill="planned-failover", schedule="* * * * *")
    obstacle = eventually(lambda: deployment.ask("/drill-schedules")["items"][0]["obstacle"], 120, poll_seconds=1)
    assert "a drill needs a healthy cluster, but us" in obstacle

    deployment.nodes["us"].start()
    (run,) = deployment.wait_for_runs(1, ended=True)
    assert run["state"] == "passed", run
