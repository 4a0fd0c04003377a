"""Tests for `meridian status` and `meridian doctor` on real nodes, following their runbook."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.node import NodeProcess
from chaos.harness.ports import free_ports
from consensus.version import RELEASE
from node.config.contacts import Contacts, store_contacts
from node.config.loader import load
from node.runtime.alarm import raise_alarm
from tests.support.cli import meridian
from tests.support.runbooks import runbook
from tests.support.waiting import eventually


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with loopback_cluster(tmp_path, relayed=()) as running:
        asyncio.run(running.start())
        yield running


def run(node: NodeProcess, *arguments: str, code: int = 0) -> str:
    """Run a command until it exits with `code`, because a probe can time out on a busy machine."""

    def attempt() -> str:
        result = meridian(*arguments, cwd=node.directory, MERIDIAN_CONFIG=str(node.config_file))
        assert "Traceback" not in result.stderr, result.stderr
        return result.stdout if result.returncode == code else ""

    return str(eventually(attempt))


def errors(node: NodeProcess) -> list[str]:
    findings = json.loads(run(node, "doctor", "--json", code=1))["findings"]
    return [each["problem"] for each in findings if each["severity"] == "error"]


def status_with(node: NodeProcess, tolerated_failures: int) -> dict[str, Any] | None:
    status = node.api("/cluster/status").json()
    return status if (status["has_quorum"], status["tolerated_failures"]) == (True, tolerated_failures) else None


@pytest.mark.timeout(400)
@pytest.mark.slow
def test_status_and_doctor_follow_a_cluster_as_it_breaks(cluster: ProcessCluster) -> None:
    eu, us, ap = cluster.nodes.values()
    status = eventually(lambda: status_with(eu, 1))
    assert sorted(row["role"] for row in status["members"]) == ["leader", "voter", "voter"]
    assert all(row["release"] == RELEASE and row["certificate_expires_ms"] for row in status["members"])
    assert status["survives_region_loss"] == {"ap": True, "eu": True, "us": True}
    eventually(lambda: any("\nmeridian_tolerated_failures 1.0" in node.admin("/metrics").text for node in (eu, us, ap)))
    eventually(lambda: "\nmeridian_voters 3.0" in ap.admin("/metrics").text)
    with runbook("troubleshoot.md", "Check the cluster") as book:
        assert "\neu      eu" in run(eu, *book.arguments("status"))
        assert "errors: 0" in run(eu, *book.arguments("doctor", {"/etc/meridian/meridian.toml": eu.config_file}))

    us.stop()
    wrong = load(us.config_file, {}).cluster.addresses["ap"], f"127.0.0.1:{free_ports(1)[0]}"
    store_contacts(us.data_dir, Contacts(cluster.cluster_id, {"ap": wrong}))
    us.start_and_wait()
    (problem,) = eventually(lambda: len(found := errors(eu)) == 1 and found)
    assert problem.startswith("us cannot reach the peer API port of ap at ")
    assert problem.endswith(": connection refused")
    assert len(json.loads(run(us, "doctor", "--json", code=1))["links"]) == 12  # Those of ap are relayed through eu.

    raise_alarm(us.data_dir, "diverged", "its log is different")
    us.wait_for("member_halted")
    eventually(lambda: status_with(us, 0))
    ap.freeze()  # It now accepts connections, but never responds.
    output = run(us, "status", code=3)
    assert "us: this member has halted: its log is different" in output
    assert "There is no quorum" in output

    cluster.kill(["us", "ap"])
    found = errors(us)
    assert found[0] == "us has halted: its log is different"
    assert any(each.startswith("us cannot reach the Raft port of ap at ") for each in found)
