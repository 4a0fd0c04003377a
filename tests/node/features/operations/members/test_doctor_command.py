"""Tests of `meridian doctor` when a request fails."""

import json
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from node.client.api import ApiClient, RequestFailed
from node.features.operations.members import diagnosis
from node.features.operations.members.cli.doctor import doctor
from node.features.operations.members.status import get_cluster_status


def test_failed_check_of_the_blobs_is_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    def call(client: ApiClient, operation: object, request: object) -> object:
        if operation is get_cluster_status:
            return SimpleNamespace(has_quorum=True, time_ms=0)
        raise RequestFailed("timed out", timed_out=True)

    monkeypatch.setattr(ApiClient, "call", call)
    monkeypatch.setattr(diagnosis, "check_cluster", lambda *_: ())

    report = json.loads(CliRunner().invoke(doctor, "--server unix:///node.sock --json", catch_exceptions=False).stdout)

    assert report["warnings"] == 1
    assert "not checked completely (timed out)" in report["findings"][0]["problem"]
