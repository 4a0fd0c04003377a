"""A real cluster of the previous release is upgraded under load, with a rollback on the way, and gets a new member."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import httpx
import pytest

from chaos.harness.access import call
from chaos.harness.node import NodeProcess
from consensus.version import MAX_CLUSTER_VERSION
from node.features.security.inspection.model import CATALOG_REVISION
from tests.support.oci_client import retry_on_503
from tests.support.registries import PLAIN_MEDIA_TYPE
from tests.support.security import remote
from tests.support.security.advisories import osv_record
from tests.support.security.images import python_image
from tests.support.upgrade.load import RegistryLoad
from tests.support.upgrade.old_build import extract_release
from tests.support.upgrade.previous_release import OLD_RELEASE, OLD_VERSION, add_member, install, old_cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(900)


def use_new_feature(node: NodeProcess) -> httpx.Response:
    """Push a tag with the time that it had in another registry, which the previous release cannot store."""
    headers = {"Content-Type": PLAIN_MEDIA_TYPE, "Meridian-Tag-Time": "2020-01-01T00:00:00Z"}
    with node.client() as client:
        return client.put("/v2/imported/manifests/v1", content=b"imported", headers=headers)


def reaches_all(node: NodeProcess) -> bool:
    return all(each["state"] != "unreachable" for each in call(node, "GET", "/leases")["members"])


def scan_images(node: NodeProcess, tag: str) -> None:
    """Push a harmless and a vulnerable image, and wait for their scans."""
    for name, package in (("good", "click"), ("bad", "flask")):
        image = python_image(**{package: "1.0", tag: "1.0"})
        with node.client() as client:
            remote.push(client, f"prod/{name}", image, tag)
        assert remote.final_report(node, f"prod/{name}", tag)["status"] == "completed"


def check_verdicts(nodes: list[NodeProcess], *tags: str) -> None:
    for node, tag in product(nodes, tags):
        with node.client() as client:
            assert remote.refusal(client, "prod/good", tag) == ""
            assert "PYSEC-1" in remote.refusal(client, "prod/bad", tag)


def is_rescanned(node: NodeProcess, repository: str) -> bool:
    (cataloger,) = remote.final_report(node, repository, "old")["catalogers"]
    return bool(cataloger.startswith(f"built-in reader {CATALOG_REVISION}"))


def test_releases_work_together_and_new_features_wait_for_the_last_member(tmp_path: Path) -> None:
    old_build = extract_release(OLD_RELEASE, tmp_path / "old")
    with old_cluster(old_build, tmp_path, "eu", "us", "ap") as cluster:
        eu, us, ap = nodes = list(cluster.nodes.values())
        eu.configure({"gc.grace_seconds": 604800})
        us.configure({"gc.grace_seconds": 3600, "cluster.default_copies": 3})
        remote.import_advisories(eu, osv_record("PYSEC-1", "PyPI", "flask", severity="critical"))
        remote.enforce(eu, "prod", vulnerabilities={})
        scan_images(eu, "old")
        with RegistryLoad([node.address for node in nodes]) as load:
            install(None, eu, load)
            refused = retry_on_503(lambda: use_new_feature(eu))
            assert f"needs cluster version {OLD_VERSION + 1}" in refused.text
            eventually(lambda: reaches_all(eu) and reaches_all(us))  # Each release decodes the replies of the other.
            scan_images(eu, "mixed")
            install(old_build, eu, load)
            for node in (us, ap, eu):
                install(None, node, load)
                check_verdicts(nodes, "old", "mixed")
            eventually(lambda: all(node.is_upgraded() for node in nodes))
            load.wait_for_progress()
        assert not load.failures
        eventually(lambda: is_rescanned(ap, "prod/good") and is_rescanned(ap, "prod/bad"))
        check_verdicts(nodes, "old", "mixed")
        assert call(ap, "GET", "/cluster/version")["cluster_version"] == MAX_CLUSTER_VERSION
        assert call(ap, "GET", "/cluster/settings")["effective"] == {"default_copies": 3, "gc_grace_seconds": 604800}
        retry_on_503(lambda: use_new_feature(ap)).raise_for_status()
        with us.client() as client:
            assert client.get("/v2/imported/manifests/v1").content == b"imported"
        add_member(cluster, load)
