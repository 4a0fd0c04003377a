"""A real cluster of the previous release is upgraded under load, with a rollback of one member on the way."""

from __future__ import annotations

import asyncio
from pathlib import Path

import httpx
import pytest

from chaos.harness.access import call
from chaos.harness.cluster import loopback_cluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from consensus.version import MAX_CLUSTER_VERSION, RELEASE
from tests.support.membership.checks import wait_for_voters
from tests.support.nodes import TEST_SETTINGS, wait_until_ready
from tests.support.oci_client import retry_on_503
from tests.support.registries import PLAIN_MEDIA_TYPE
from tests.support.upgrade.load import RegistryLoad
from tests.support.upgrade.old_build import extract_release
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(500)

OLD_RELEASE = "0.10.0"
OLD_VERSION = 10
MEMBERS = ("eu", "us", "ap")


def install(build: Path | None, node: NodeProcess, load: RegistryLoad) -> None:
    """Restart a node with a build, or with this one if `build` is None."""
    assert node.stop() == 0
    node.use_source_root(build)
    node.start()
    wait_until_ready(node)
    assert node.admin("/status").json()["version"] == (OLD_RELEASE if build else RELEASE)
    load.wait_for_progress()


def use_new_feature(node: NodeProcess) -> httpx.Response:
    """Push a tag with the time that it had in another registry, which the previous release cannot store."""
    headers = {"Content-Type": PLAIN_MEDIA_TYPE, "Meridian-Tag-Time": "2020-01-01T00:00:00Z"}
    with node.client() as client:
        return client.put("/v2/imported/manifests/v1", content=b"imported", headers=headers)


def reaches_all(node: NodeProcess) -> bool:
    return all(each["state"] != "unreachable" for each in call(node, "GET", "/leases")["members"])


def test_releases_work_together_and_new_features_wait_for_the_last_member(tmp_path: Path) -> None:
    old_build, settings = extract_release(OLD_RELEASE, tmp_path / "old"), {**TEST_SETTINGS, "node.gateways": 1}
    with loopback_cluster(tmp_path, MEMBERS, settings, relayed=(), prefix=KILL_ON_PARENT_EXIT) as cluster:
        eu, us, ap = nodes = list(cluster.nodes.values())
        for node in nodes:
            node.use_source_root(old_build)
            node.start()
        wait_until_ready(*nodes)
        wait_for_voters(cluster, *MEMBERS)
        eventually(lambda: call(eu, "GET", "/cluster/version")["cluster_version"] == OLD_VERSION)
        with RegistryLoad([node.address for node in nodes]) as load:
            install(None, eu, load)
            refused = retry_on_503(lambda: use_new_feature(eu))
            assert f"needs cluster version {OLD_VERSION + 1}" in refused.text
            eventually(lambda: reaches_all(eu) and reaches_all(us))  # Each release decodes the replies of the other.
            install(old_build, eu, load)
            for node in (us, ap, eu):
                install(None, node, load)
            eventually(lambda: all(node.is_upgraded() for node in nodes))
            load.wait_for_progress()
        assert not load.failures
        assert call(ap, "GET", "/cluster/version")["cluster_version"] == MAX_CLUSTER_VERSION
        retry_on_503(lambda: use_new_feature(ap)).raise_for_status()
        with us.client() as client:
            assert client.get("/v2/imported/manifests/v1").content == b"imported"
        assert len(set(asyncio.run(cluster.wait_converged()).values())) == 1
