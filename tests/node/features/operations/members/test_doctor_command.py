"""Tests of `meridian doctor` when a request fails, and of its checks of the running node's proxy and jobs."""

import json
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner

from consensus.state.commands.resources import ResourceWrite, WriteResources
from node import network
from node.client.api import ApiClient, RequestFailed
from node.config.outbound import OutboundConfig
from node.features.operations.backup.schedule import BACKUP_STATUSES
from node.features.operations.members import diagnosis, status
from node.features.operations.members.cli.doctor import doctor
from node.features.operations.members.status import ClusterStatus, MemberRow, get_cluster_status
from tests.support.outbound.proxy import direct_network  # noqa: F401
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal


def test_failed_checks_of_the_proxy_the_blobs_and_the_jobs_are_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    def call(client: ApiClient, operation: object, request: object) -> object:
        if operation is get_cluster_status:
            return ClusterStatus("id", 1, "eu", True, 0, {}, (MemberRow("eu", "eu", "leader", voter=True, up=True),))
        raise RequestFailed("timed out", timed_out=True)

    monkeypatch.setattr(ApiClient, "call", call)
    monkeypatch.setattr(ApiClient, "request", lambda client, *_: call(client, None, None))
    monkeypatch.setattr(diagnosis, "check_cluster", lambda *_: ())

    report = json.loads(CliRunner().invoke(doctor, "--server unix:///node.sock --json", catch_exceptions=False).stdout)

    warnings = {finding["check"]: finding for finding in report["findings"] if finding["severity"] == "warning"}
    assert set(warnings) == {"proxy", "blobs", "settings", "keys", "jobs", "scanners", "advisories"}
    assert "running node were not checked (timed out)" in warnings["proxy"]["problem"]
    assert "not checked completely (timed out)" in warnings["blobs"]["problem"]


@pytest.mark.usefixtures("direct_network")
async def test_proxy_of_the_running_node_is_checked(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    await terminal.log_in(await terminal.node.robot("operator", "admin"))
    assert await terminal.node.admin.get("/outbound") == {"problems": []}

    network.configure(OutboundConfig(proxy="http://127.0.0.1:1"))
    monkeypatch.setattr(network, "configure", lambda _: None)  # The command and the node share this process.
    report = await terminal.json("doctor", code=1)
    (problem,) = (finding["problem"] for finding in report["findings"] if finding["check"] == "proxy")
    assert problem.startswith("in the running node, the proxy http://127.0.0.1:1 does not work")


@pytest.mark.e2e
async def test_resources_that_do_not_work_are_errors(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    # The in-process node has no metadata server that could confirm a quorum, and runs no controllers.
    monkeypatch.setattr(status, "confirm_quorum", AsyncMock(return_value=status.QuorumCheck(is_confirmed=True)))
    await terminal.log_in(await terminal.node.robot("operator", "admin"))
    closed = "http://127.0.0.1:1"
    await terminal.node.admin.apply(
        {"kind": "BackupSchedule", "name": "daily", "spec": {"destination": "/backups", "passphrase": "a"}},
        {
            "kind": "ExternalScanner",
            "name": "trivy",
            "spec": {"url": closed, "registry_url": closed, "repositories": ["**"]},
        },
        {"kind": "Mirror", "name": "spare", "spec": {"url": closed, "repositories": ["**"]}},
        {"kind": "Webhook", "name": "chat", "spec": {"url": closed}},
        {"kind": "Webhook", "name": "untested", "spec": {"url": closed}},
    )
    failed_backup = ResourceWrite(BACKUP_STATUSES.name, "daily", b'{"name": "daily", "error": "the disk is full"}')
    await terminal.node.services.proposer.propose(WriteResources((failed_backup,)))
    await terminal.run("webhook test chat", code=1)

    report = await terminal.json("doctor", code=1)

    problems = sorted(finding["problem"] for finding in report["findings"] if finding["check"] == "jobs")
    names = [problem.partition(" does not work: ")[0] for problem in problems]
    assert names == ["BackupSchedule daily", "ExternalScanner trivy", "Mirror spare", "Webhook chat"]
    assert problems[0].endswith("the disk is full")
