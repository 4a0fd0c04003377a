"""A real cluster gets authentication under load, as the guide to turning that on describes."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.harness.access import RBAC, binding, call, create_user
from chaos.harness.cluster import loopback_cluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess, Settings
from tests.support.membership.checks import wait_for_voters
from tests.support.nodes import TEST_SETTINGS, wait_until_ready
from tests.support.upgrade.load import RegistryLoad

pytestmark = [pytest.mark.slow, pytest.mark.timeout(500)]

MEMBERS = ("eu", "us", "ap")
TAGS = "/v2/team/app/tags/list"


def restart(node: NodeProcess, settings: Settings, load: RegistryLoad) -> None:
    """Restart a node with changed settings."""
    assert node.stop() == 0
    node.configure(settings)
    node.start()
    wait_until_ready(node)
    load.wait_for_progress()


def test_anonymous_clients_keep_working_until_their_binding_is_deleted(tmp_path: Path) -> None:
    settings = {**TEST_SETTINGS, "node.gateways": 1}
    with loopback_cluster(tmp_path, MEMBERS, settings, relayed=(), prefix=KILL_ON_PARENT_EXIT) as cluster:
        eu, _, ap = nodes = list(cluster.nodes.values())
        for node in nodes:
            node.start()
        wait_until_ready(*nodes)
        wait_for_voters(cluster, *MEMBERS)
        with RegistryLoad([node.address for node in nodes]) as load:
            alice = create_user(eu, "alice", "admin")
            call(eu, "POST", "/auth/signing-keys")
            eu.apply(binding("migration", "anonymous", "writer"))
            for node in nodes:
                restart(node, RBAC, load)
        assert not load.failures

        call(eu, "DELETE", "/resources/RoleBinding/migration")
        with eu.client() as first, ap.client() as second:
            token = first.get("/token?scope=repository:team/app:pull", auth=alice).json()["token"]
            assert second.get(TAGS).status_code == 401
            assert second.get(TAGS, headers={"authorization": f"Bearer {token}"}).status_code == 200
