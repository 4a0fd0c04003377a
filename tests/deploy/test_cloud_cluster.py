"""One cluster whose regions store their blobs in S3, in Azurite and in fake-gcs-server."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from bench.harness.s3_server import SeaweedServer
from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from tests.clients.conformance import run_conformance
from tests.support.cli import meridian
from tests.support.deploy.tools import tool
from tests.support.nodes import running_cluster
from tests.support.oci_client import push_blob_to, push_image, stream_blob
from tests.support.storage import buckets
from tests.support.storage.bucket_suite import backup_url
from tests.support.storage.clouds import Service, azurite, fake_gcs_server
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(600)

REGIONS = ("aws", "azure", "google")
# A bucket keeps every blob for an hour longer than the grace period, and is scanned rarely. No setting changes that.
SITECUSTOMIZE = """
from node.storage.bucket.store import BucketStore

BucketStore.__init__.__kwdefaults__["age_margin_seconds"] = 2.0
BucketStore.scan_interval_factor = 1.0
"""

Services = dict[str, Service]


@pytest.fixture(scope="module")
def services(s3_server: SeaweedServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Services]:
    with azurite(tmp_path_factory.mktemp("azurite")) as azure, fake_gcs_server(tmp_path_factory.mktemp("gcs")) as gcs:
        all_services = (Service(buckets.settings(s3_server), s3_server.pid), azure, gcs)
        yield {
            region: Service(buckets.with_new_prefix(service.settings), service.pid)
            for region, service in zip(REGIONS, all_services, strict=True)
        }


@pytest.fixture(scope="module")
def cluster(services: Services, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    directory = tmp_path_factory.mktemp("cluster")
    (directory / "sitecustomize.py").write_text(SITECUSTOMIZE)
    settings = {region: buckets.node_settings(service.settings) for region, service in services.items()}
    with ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", os.pathsep.join((str(directory), str(Path(__file__).parents[2]))))
            running = stack.enter_context(running_cluster(directory, *REGIONS, gateways=1, settings=settings))
        yield running


def digests_in(service: Service) -> set[str]:
    with buckets.StoresInBucket(service.settings, Path()) as bucket:
        return {":".join(key.split("/")[1:3]) for key in bucket.objects("blobs/")}


def command(node: NodeProcess, *arguments: str) -> str:
    result = meridian(*arguments, cwd=node.directory, MERIDIAN_CONFIG=str(node.config_file))
    assert result.returncode == 0 or arguments[0] == "doctor", result.stderr
    return result.stdout


def store_state(node: NodeProcess) -> str:
    return str(next(check["state"] for check in node.admin("/status").json()["health"] if check["name"] == "store"))


@pytest.mark.parametrize("region", REGIONS)
def test_region_passes_oci_conformance(cluster: ProcessCluster, region: str, tmp_path: Path) -> None:
    tool("conformance")
    with cluster[region].client() as client:
        result = run_conformance(client.base_url.netloc.decode(), tmp_path)
    assert result.passed, "\n".join([*result.failed, result.output])
    assert result.skipped == 0, result.output


@pytest.mark.parametrize("region", REGIONS)
def test_policy_replicates_a_layer_to_the_other_clouds(
    cluster: ProcessCluster, services: Services, region: str
) -> None:
    cluster[region].set_policy({"rules": [{"name": "all", "repositories": ["team/**"], "regions": REGIONS}]})
    with cluster[region].client() as client:
        tag = f"from-{region}"
        layer = json.loads(push_image(client, tag))["layers"][0]["digest"]
    eventually(lambda: all(layer in digests_in(service) for service in services.values()))


@pytest.mark.parametrize("region", REGIONS)
def test_large_blob_is_pulled_through_the_other_clouds(
    cluster: ProcessCluster, services: Services, region: str
) -> None:
    digest = push_blob_to(cluster[region], os.urandom(2 * buckets.PART_BYTES + 7))
    for reader in REGIONS:
        assert digest_of(b"".join(stream_blob(cluster[reader], digest))) == digest
    eventually(lambda: all(digest in digests_in(service) for service in services.values()))


@pytest.mark.parametrize("region", REGIONS)
def test_region_serves_pulls_while_its_store_hangs(cluster: ProcessCluster, services: Services, region: str) -> None:
    node = cluster[region]
    other = cluster[REGIONS[REGIONS.index(region) - 1]]
    content = os.urandom(100_000)
    digest = push_blob_to(node, content)
    assert b"".join(stream_blob(other, digest)) == content
    eventually(lambda: digest in digests_in(services[REGIONS[REGIONS.index(region) - 1]]))

    os.kill(services[region].pid, signal.SIGSTOP)
    try:
        eventually(lambda: store_state(node) == "failed")
        assert b"".join(stream_blob(node, digest)) == content
        with node.client() as client:
            assert client.post("/v2/team/app/blobs/uploads/").status_code == 503
        location = services[region].settings.location.removesuffix("/")
        eventually(lambda: location in command(other, "doctor", "--json"))
    finally:
        os.kill(services[region].pid, signal.SIGCONT)

    eventually(lambda: store_state(node) == "ok")
    assert push_blob_to(node, os.urandom(100)) in digests_in(services[region])
    assert not node.events("blobs_lost")


@pytest.mark.parametrize("region", ["azure", "google"])
def test_backup_to_a_cloud_is_verified(cluster: ProcessCluster, services: Services, region: str) -> None:
    with cluster[region].client() as client:
        push_image(client, "backed-up")
    destination = backup_url(buckets.with_new_prefix(services[region].settings))
    command(cluster[region], "backup", "create", destination, "--without-secrets")
    command(cluster[region], "backup", "verify", destination)


def test_garbage_is_collected_in_every_cloud(cluster: ProcessCluster, services: Services) -> None:
    node = cluster["azure"]
    node.set_policy({"rules": [{"name": "all", "repositories": ["team/**"], "regions": REGIONS}]})
    with node.client() as client:
        kept = json.loads(push_image(client, "kept"))["layers"][0]["digest"]
        manifest = push_image(client, "deleted")
        deleted = json.loads(manifest)["layers"][0]["digest"]
        eventually(lambda: all({kept, deleted} <= digests_in(service) for service in services.values()))
        assert client.delete(f"/v2/team/app/manifests/{digest_of(manifest)}").status_code == 202

    node.change_settings(gc_grace="10s", history={"rollback_window": "0s"})
    eventually(lambda: not any(deleted in digests_in(service) for service in services.values()), 180)
    assert all(kept in digests_in(service) for service in services.values())
