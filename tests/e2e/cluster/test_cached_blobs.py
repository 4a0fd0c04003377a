"""Pulls use a cached copy at another member when the member that received the push is down."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from tests.support.content import MIB
from tests.support.nodes import blob_file, running_cluster, wait_until_ready
from tests.support.oci_client import push_blob_to, read_at_least, stream_blob
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SIZE = 24 * MIB + 77


class ThreeMembers:
    """A cluster of three members, with shortcuts to push to `eu`, pull and throttle."""

    def __init__(self, cluster: ProcessCluster) -> None:
        self._cluster = cluster
        self.throttle, self.push = cluster.throttle, partial(push_blob_to, cluster["eu"])

    def __getitem__(self, name: str) -> NodeProcess:
        return self._cluster[name]

    def can_pull(self, name: str, digest: str) -> bool:
        """Pull a blob from the named member, and return whether it sent the right bytes."""
        with self[name].client() as client:
            response = client.get(f"/v2/team/app/blobs/{digest}")
        return response.status_code == 200 and digest_of(response.content) == digest

    def advertised_count(self, at: str, member: str) -> int:
        """Return how many cached blobs `member` has advertised to the node `at`."""
        match = re.search(
            rf'^meridian_peer_cached_blobs{{member="{member}"}} (\S+)$', self[at].admin("/metrics").text, re.M
        )
        return int(float(match[1])) if match else 0


@pytest.fixture
def members(tmp_path: Path) -> Iterator[ThreeMembers]:
    with running_cluster(tmp_path, "eu", "us", "ap", gateways=1) as cluster:
        yield ThreeMembers(cluster)


def test_cached_copy_is_pulled_after_origin_dies(members: ThreeMembers) -> None:
    content = os.urandom(9 * MIB)
    digest = members.push(content)
    assert members.can_pull("us", digest)
    eventually(lambda: members.advertised_count("ap", "us"))
    assert members.advertised_count("eu", "us") + members.advertised_count("us", "ap") + members.advertised_count(
        "us", "eu"
    ) in (0, 1)
    members["eu"].kill()
    assert members.can_pull("ap", digest)
    members["us"].kill()  # ap has no quorum now, but it has its own copy.
    assert members.can_pull("ap", digest)


def test_cached_copy_is_found_before_it_was_advertised(members: ThreeMembers) -> None:
    for _ in range(3):
        digest = members.push(os.urandom(MIB))
        assert members.can_pull("us", digest)
        eventually(blob_file(members["us"], digest).exists)  # The client receives the blob just before it is stored.
        members["eu"].kill()
        assert members.can_pull("ap", digest)
        members["eu"].start_and_wait()
        wait_until_ready(members["eu"])


def test_pull_fails_over_to_cached_copy_mid_transfer(members: ThreeMembers) -> None:
    content = os.urandom(SIZE)
    digest = members.push(content)
    assert members.can_pull("us", digest)
    eventually(lambda: members.advertised_count("ap", "us"))
    members.throttle(12e6)
    chunks = stream_blob(members["ap"], digest)
    received = read_at_least(chunks, 4 * MIB)
    members["eu"].kill()
    assert received + b"".join(chunks) == content


def test_pull_fails_over_to_copy_cached_after_it_began(members: ThreeMembers) -> None:
    content = os.urandom(SIZE)
    digest = members.push(content)
    members.throttle(3e6, ("eu", "ap"), ("ap", "eu"))
    chunks = stream_blob(members["ap"], digest)
    received = read_at_least(chunks, MIB)
    assert members.can_pull("us", digest)
    eventually(lambda: members.advertised_count("ap", "us"))
    members["eu"].kill()
    assert received + b"".join(chunks) == content


def test_pull_without_cached_copy_returns_503_until_origin_is_back(members: ThreeMembers) -> None:
    digest = members.push(os.urandom(MIB))
    members["eu"].kill()
    with members["ap"].client() as client:
        response = client.get(f"/v2/team/app/blobs/{digest}")
    assert (response.status_code, response.json()["errors"][0]["detail"]["digest"]) == (503, digest)
    assert int(response.headers["retry-after"]) > 0
    assert not members["ap"].events("blob_lost")
    members["eu"].start_and_wait()
    wait_until_ready(members["eu"])
    eventually(lambda: members.can_pull("ap", digest))


def test_cached_copies_are_advertised_again_after_replicator_kills(members: ThreeMembers) -> None:
    digests = [members.push(os.urandom(1000)) for _ in range(8)]
    for number, digest in enumerate(digests):
        assert members.can_pull("us", digest)
        eventually(blob_file(members["us"], digest).exists)
        os.kill(members[("us", "ap")[number % 2]].child_pid("replicator"), signal.SIGKILL)
    eventually(lambda: members.advertised_count("ap", "us") == len(digests))
    members["us"].kill()
    members["us"].start_and_wait()
    wait_until_ready(members["us"])
    members["us"].wait_for("replicator_serving")
    members["eu"].kill()
    for digest in digests:
        eventually(partial(members.can_pull, "ap", digest))
    assert members.advertised_count("ap", "us") == len(digests)
    eventually(lambda: members.advertised_count("us", "ap") == len(digests))


def test_deleted_copy_is_no_longer_advertised(members: ThreeMembers) -> None:
    content = os.urandom(MIB)
    digest = members.push(content)
    assert members.can_pull("us", digest)
    eventually(lambda: members.advertised_count("ap", "us"))
    blob_file(members["us"], digest).unlink()
    members["us"].signal(signal.SIGTERM)  # A restarted node scans its store.
    assert members["us"].process
    members["us"].process.wait(30)
    members["eu"].kill()
    members["us"].start_and_wait()
    wait_until_ready(members["us"])
    eventually(lambda: members.advertised_count("ap", "us") == 0)
    with members["ap"].client() as client:
        assert client.get(f"/v2/team/app/blobs/{digest}").status_code == 503
    members["eu"].start_and_wait()
    wait_until_ready(members["eu"])
    eventually(lambda: members.can_pull("ap", digest))
