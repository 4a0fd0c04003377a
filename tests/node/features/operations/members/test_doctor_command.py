"""Tests of `meridian doctor` when a request fails, and of its check of the running node's proxy."""

import json
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from node import network
from node.client.api import ApiClient, RequestFailed
from node.config.outbound import OutboundConfig
from node.features.operations.members import diagnosis
from node.features.operations.members.cli.doctor import doctor
from node.features.operations.members.status import get_cluster_status
from tests.support.outbound.proxy import direct_network  # noqa: F401
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal


def test_failed_checks_of_the_proxy_and_the_blobs_are_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    def call(client: ApiClient, operation: object, request: object) -> object:
        if operation is get_cluster_status:
            return SimpleNamespace(has_quorum=True, time_ms=0)
        raise RequestFailed("timed out", timed_out=True)

    monkeypatch.setattr(ApiClient, "call", call)
    monkeypatch.setattr(diagnosis, "check_cluster", lambda *_: ())

    report = json.loads(CliRunner().invoke(doctor, "--server unix:///node.sock --json", catch_exceptions=False).stdout)

    assert report["warnings"] == 2
    assert "running node were not checked (timed out)" in report["findings"][0]["problem"]
    assert "not checked completely (timed out)" in report["findings"][1]["problem"]


@pytest.mark.usefixtures("direct_network")
async def test_proxy_of_the_running_node_is_checked(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    await terminal.log_in(await terminal.node.robot("operator", "admin"))
    assert await terminal.node.admin.get("/outbound") == {"problems": []}

    network.configure(OutboundConfig(proxy="http://127.0.0.1:1"))
    monkeypatch.setattr(network, "configure", lambda _: None)  # The command and the node share this process.
    report = await terminal.json("doctor", code=1)
    (problem,) = (finding["problem"] for finding in report["findings"] if finding["check"] == "proxy")
    assert problem.startswith("in the running node, the proxy http://127.0.0.1:1 does not work")
