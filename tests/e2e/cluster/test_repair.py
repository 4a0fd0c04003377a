"""A member automatically refetches blobs that were corrupted in its store or deleted from it."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from node.schemas.scrub import read_scrub_report, scrub_file
from tests.support.cli import meridian
from tests.support.content import MIB
from tests.support.nodes import blob_file, blobs_at, replication_status, running_cluster, wait_until_ready
from tests.support.oci_client import push_blob, push_blob_to, stream_blob
from tests.support.storage.file_stores import flip_bit
from tests.support.waiting import eventually


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with running_cluster(tmp_path, "eu", "us", gateways=1) as running:
        yield running


@pytest.mark.slow
def test_corrupt_bytes_from_another_member_reach_no_client(cluster: ProcessCluster) -> None:
    eu, us = cluster.nodes.values()
    # The first pass of the scrub would otherwise quarantine the blob before it is sent.
    eventually(lambda: read_scrub_report(scrub_file(eu.data_dir / "state")).ended_ms)
    content = os.urandom(2 * MIB)
    digest = push_blob_to(eu, content)
    flip_bit(blob_file(eu, digest), MIB)

    received = bytearray()
    path = f"/v2/team/app/blobs/{digest}"
    with us.client() as client, suppress(httpx.HTTPError), client.stream("GET", path) as response:
        for chunk in response.raise_for_status().iter_raw():
            received += chunk

    us.wait_for("peer_digest_mismatch")
    assert content[:MIB].startswith(received)
    assert digest not in blobs_at(us)


@pytest.mark.timeout(300)
def test_missing_and_corrupt_blobs_are_refetched_or_reported_lost(cluster: ProcessCluster) -> None:
    eu, us = cluster["eu"], cluster["us"]
    contents = [os.urandom(2 * MIB), os.urandom(MIB), b"the only copy"]
    with eu.client() as client:
        corrupt, deleted, lost = (push_blob(client, content) for content in contents)
    for digest in (corrupt, deleted):
        assert digest_of(b"".join(stream_blob(us, digest))) == digest
    eventually(lambda: {corrupt, deleted} <= blobs_at(us))
    eu.kill()
    flip_bit(blob_file(eu, corrupt), MIB)
    blob_file(eu, deleted).unlink()
    blob_file(eu, lost).unlink()
    eu.start_and_wait()
    wait_until_ready(cluster["eu"])
    eventually(lambda: blob_file(eu, deleted).exists(), 100)  # The first scan may have run too early.
    scrubbed = eventually(lambda: (found := member_status(eu)["scrub"])["corrupt"] and found)
    assert [each["digest"] for each in scrubbed["corrupt"]] == [corrupt]
    assert b"".join(stream_blob(eu, corrupt)) == contents[0]  # The pull does not have to wait for the next scan.
    repair = eventually(lambda: (found := replication_status(eu)["repair"])["compared_ms"] and found)
    assert (repair["lost"], repair["lost_digests"]) == (1, [lost])
    status = partial(meridian, "region", "transfers", cwd=eu.directory)
    output = eventually(lambda: "blobs are lost" in (stdout := status().stdout) and stdout)
    assert "1 corrupt blobs quarantined so far" in output
    assert " blobs missing, 0 unknown to the log" in output
    assert f"1 blobs are lost: no other member is known to have them: {lost}" in output
    with eu.client() as client:
        assert client.head(f"/v2/team/app/blobs/{lost}").status_code == 404  # The 404 makes clients push it again.
        assert client.head(f"/v2/team/app/blobs/{corrupt}").status_code == 200
        push_blob(client, contents[2])
        assert client.get(f"/v2/team/app/blobs/{lost}").content == contents[2]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_deleted_blob_directory_is_refilled(cluster: ProcessCluster) -> None:
    eu, us = cluster["eu"], cluster["us"]
    digest = push_blob_to(cluster["eu"], os.urandom(2 * MIB))
    assert digest_of(b"".join(stream_blob(us, digest))) == digest
    eventually(lambda: digest in blobs_at(us))
    blobs = eu.data_dir / "blobs"
    blobs.rename(eu.directory / "away")  # Atomic, because the node would recreate files during a gradual removal.
    push_blob_to(cluster["eu"], b"pushed after the move")
    eventually(lambda: blob_file(eu, digest).exists(), 120)
    (emptied := eu.directory / "emptied").mkdir()
    for each in blobs.iterdir():
        each.rename(emptied / each.name)
    push_blob_to(cluster["eu"], b"pushed after emptying")
    eventually(lambda: blob_file(eu, digest).exists(), 120)
    for gone in (blobs / "sha256", blobs):
        eu.kill()
        shutil.rmtree(gone)
        eu.start_and_wait()
        wait_until_ready(cluster["eu"])
        eventually(lambda: blob_file(eu, digest).exists(), 100)
        assert digest_of(b"".join(stream_blob(eu, digest))) == digest


def member_status(node: NodeProcess) -> dict[str, Any]:
    return dict(node.api("/replication").json())
