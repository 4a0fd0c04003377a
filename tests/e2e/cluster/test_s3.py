"""Three regions with one S3 bucket each. The two members in `eu` share their bucket."""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from bench.harness.s3_server import SeaweedServer
from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import digest_of
from consensus.system import entropy
from node.config.schema import S3Config
from node.features.placement.gc.unknown import COUNT_FILE
from tests.support.cli import meridian
from tests.support.membership.checks import wait_for_voters
from tests.support.nodes import replication_status, running_cluster, set_policy, wait_until_ready
from tests.support.oci_client import push_blob, push_blob_to, push_image, push_layers, stream_blob
from tests.support.runbooks import runbook
from tests.support.storage.buckets import PART_BYTES, connected, node_settings, settings
from tests.support.storage.faulty_s3 import faulty_s3_proxy
from tests.support.waiting import eventually

Buckets = dict[str, S3Config]


pytestmark = pytest.mark.timeout(300)  # Starting four members with S3 is slow on a busy machine.


@pytest.fixture
def buckets(s3_server: SeaweedServer) -> Buckets:
    """Create a bucket for each region."""
    run = entropy.token_bytes(4).hex()
    result = {
        region: msgspec.structs.replace(settings(s3_server), bucket=f"{region}-{run}") for region in ("eu", "us", "ap")
    }
    for bucket in result.values():
        with connected(bucket) as s3:
            s3.wait(s3.call("create_bucket"))
    return result


@contextmanager
def cluster_with_buckets(directory: Path, buckets: Buckets, *names: str) -> Iterator[ProcessCluster]:
    with_store = {name: node_settings(buckets[name.partition("-")[0]]) for name in names}
    with running_cluster(directory, *names, gateways=1, settings=with_store) as running:
        yield running


def digests_in(bucket: S3Config) -> set[str]:
    """Return the digests of the blobs in a bucket."""
    with connected(bucket) as s3:
        result = s3.wait(s3.call("list_objects_v2", Prefix="blobs/")).get("Contents", ())
    return {f"sha256:{entry['Key'].split('/')[2]}" for entry in result}


@pytest.fixture
def cluster(tmp_path: Path, buckets: Buckets) -> Iterator[ProcessCluster]:
    with cluster_with_buckets(tmp_path, buckets, "eu-1", "eu-2", "us", "ap") as running:
        yield running


@pytest.mark.slow
def test_regions_fetch_across_buckets_and_members_share_one(cluster: ProcessCluster, buckets: Buckets) -> None:
    layer, other = os.urandom(3 * PART_BYTES + 7), os.urandom(PART_BYTES + 7)
    with cluster["eu-1"].client() as client:
        manifest = push_image(client, "v1")
        digest, late = push_blob(client, layer), push_blob(client, other)
    with cluster["eu-2"].client() as client:
        assert client.get("/v2/team/app/manifests/v1").content == manifest
        assert client.get(f"/v2/team/app/blobs/{digest}").content == layer
        fetched = replication_status(cluster["eu-2"])
        assert fetched["totals"]["misses"] == 0, "eu-2 should have found the blob in the shared bucket"
        push_blob(client, layer)
    assert digest not in digests_in(buckets["us"])
    assert b"".join(stream_blob(cluster["us"], digest)) == layer
    eventually(lambda: digest in digests_in(buckets["us"]))
    cluster["eu-1"].kill()
    assert b"".join(stream_blob(cluster["ap"], late)) == other  # eu-2 serves it from the shared bucket.
    eventually(lambda: late in digests_in(buckets["ap"]))
    with cluster["eu-2"].client() as client:
        assert client.get(f"/v2/team/app/blobs/{late}").content == other
        assert digest_of(other) == late
    assert not cluster["us"].events("duplicate_store_id")
    assert len(digests_in(buckets["eu"])) == 4


@pytest.mark.slow
def test_blobs_lost_from_a_bucket_are_refetched(tmp_path: Path, buckets: Buckets) -> None:
    with cluster_with_buckets(tmp_path, buckets, "eu", "us") as cluster:
        digest = push_blob_to(cluster["eu"], os.urandom(PART_BYTES + 7))
        assert digest_of(b"".join(stream_blob(cluster["us"], digest))) == digest
        eventually(lambda: digest in digests_in(buckets["us"]))
        cluster["eu"].kill()
        with connected(buckets["eu"]) as s3:
            s3.wait(s3.delete([entry["Key"] for entry in s3.wait(s3.call("list_objects_v2"))["Contents"]]))
            result = s3.wait(s3.call("list_objects_v2"))
            assert "Contents" not in result
            marker = {"format": 1, "store_id": (tmp_path / "eu/data/bucket").read_text().split()[0], "region": "eu"}
            s3.wait(
                s3.call(
                    "put_object", Key="STORE", Body=msgspec.json.encode(marker | {"cluster_id": cluster.cluster_id})
                )
            )
        cluster["eu"].start_and_wait()
        eventually(lambda: digest in digests_in(buckets["eu"]))


@pytest.mark.slow
def test_blob_is_fetched_only_once_while_bucket_writes_fail(
    tmp_path: Path, buckets: Buckets, s3_server: SeaweedServer
) -> None:
    with faulty_s3_proxy(s3_server.endpoint) as proxy:
        proxied = buckets | {"us": msgspec.structs.replace(buckets["us"], endpoint=proxy.endpoint)}
        with cluster_with_buckets(tmp_path, proxied, "eu", "us") as cluster:
            content = os.urandom(3 * PART_BYTES + 7)
            digest, us = push_blob_to(cluster["eu"], content), cluster["us"]
            proxy.drop_path = "/blobs/"
            received = set[int]()
            for _ in range(2):
                assert b"".join(stream_blob(us, digest)) == content
                eventually(lambda: not replication_status(us)["transfers"])
                received.add(replication_status(us)["totals"]["received_bytes"])
            assert digest not in digests_in(buckets["us"])
            with connected(buckets["us"]) as s3:
                assert len(s3.wait(s3.call("list_objects_v2", Prefix="bytes/")).get("Contents", ())) == 1
            proxy.drop_path = ""
            assert b"".join(stream_blob(us, digest)) == content
            eventually(lambda: digest in digests_in(buckets["us"]))
            assert received == {replication_status(us)["totals"]["received_bytes"]}


@pytest.mark.slow
def test_region_moves_from_a_disk_to_a_bucket_while_it_serves(tmp_path: Path, buckets: Buckets) -> None:
    with running_cluster(tmp_path, "eu-1", gateways=1, relayed=()) as cluster:
        old = cluster["eu-1"]
        with old.client() as client:
            layers = push_layers(client, "v1", b"{}", os.urandom(PART_BYTES + 7))

        new = cluster.add("eu-2")
        new.configure(node_settings(buckets["eu"]))
        new.start_and_wait()
        wait_for_voters(cluster, "eu-1", "eu-2")
        wait_until_ready(new)
        with (
            runbook("store-blobs-in-a-bucket.md", "Move from a disk to a bucket") as book,
            ThreadPoolExecutor() as pool,
        ):
            removal = pool.submit(meridian, *book.arguments("node remove"), cwd=new.directory)
            while not removal.done():
                with new.client() as client:
                    layers |= push_layers(client, "v2", b"{}", os.urandom(100))
            assert removal.result().returncode == 0

        old.kill()
        assert layers <= digests_in(buckets["eu"])
        assert all(digest_of(b"".join(stream_blob(new, layer))) == layer for layer in layers)


def test_members_of_one_bucket_list_it_once_for_all_jobs(tmp_path: Path, s3_server: SeaweedServer) -> None:
    """Every job that uses a listing runs soon after the start."""
    with faulty_s3_proxy(s3_server.endpoint) as proxy:
        bucket = settings(s3_server, f"{entropy.token_bytes(8).hex()}/", proxy.endpoint)
        with_store = dict.fromkeys(("eu-1", "eu-2"), node_settings(bucket))
        with running_cluster(tmp_path, "eu-1", "eu-2", "us", gateways=1, settings=with_store) as cluster:
            members = cluster["eu-1"], cluster["eu-2"]
            set_policy(cluster["us"], rules=[{"name": "all", "repositories": ["**"], "regions": ["eu"]}])
            with cluster["us"].client() as client:
                push_image(client, "v1")
            eventually(lambda: any(member.count_events("bucket_cleanup_completed") for member in members))
            eventually(lambda: any(replication_status(member)["repair"]["compared_ms"] for member in members))
            eventually(lambda: any((member.data_dir / COUNT_FILE).exists() for member in members))
            assert meridian("doctor", cwd=cluster["eu-1"].directory).stdout

    full_listings = [prefix for prefix in proxy.listed_prefixes if prefix.endswith(("blobs/", "bytes/"))]
    assert full_listings == [f"{bucket.prefix}blobs/"]
