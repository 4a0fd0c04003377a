"""On real nodes with authentication, a burst in one region becomes an event, which every region lists."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from chaos.harness.access import RBAC, create_robot
from tests.support.cli import meridian, succeeds
from tests.support.nodes import running_cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def test_burst_of_denials_on_a_follower_becomes_an_event(tmp_path: Path) -> None:
    with running_cluster(tmp_path, "eu", "us", gateways=1, relayed=(), settings={"eu": RBAC, "us": RBAC}) as cluster:
        asyncio.run(cluster.move_leader("eu"))
        eu, us = cluster["eu"], cluster["us"]
        eu.change_settings(anomalies={"learning": "0s"})
        credentials = create_robot(eu, "ci", "reader", ["team/**"])

        def probe_and_list() -> str:
            with us.client() as client:  # The burst is repeated, because a new leader may not have started to read yet.
                for number in range(60):
                    assert client.get(f"/v2/secret{number}/manifests/latest", auth=credentials).is_client_error
            return meridian("audit", "anomalies", cwd=us.directory).stdout.partition("\n")[2]

        table = eventually(probe_and_list, 60)
        (event,) = json.loads(succeeds(eu.directory, "audit", "anomalies", "--json"))
        assert (event["type"], event["resource"]) == ("activity.unusual", "denials/robot:ci")
        assert event["detail"].startswith("robot:ci was denied ")
        assert event["detail"] in table
