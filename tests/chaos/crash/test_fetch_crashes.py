"""Kills the processes that fetch, serve and forward a blob while it is being transferred between regions."""

from __future__ import annotations

import contextlib
import hashlib
import os
import random
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import httpx
import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from chaos.harness.procfs import is_alive
from tests.support.content import MIB
from tests.support.nodes import KILLS, Killer, fetched_bytes, running_cluster, wait_until_ready
from tests.support.oci_client import push_blob, push_blob_to, read_at_least, stream_blob
from tests.support.seeds import SEED
from tests.support.waiting import eventually

SIZE = 24 * MIB + 77
FETCHES_PER_KILL = 20  # The minimum number of blobs to fetch for each kill.


class TwoRegions:
    """A cluster in which the member `us` fetches blobs from the member `eu` over a link that can be throttled."""

    def __init__(self, cluster: ProcessCluster) -> None:
        self.eu, self.us = cluster["eu"], cluster["us"]
        self.throttle, self.push = cluster.throttle, partial(push_blob_to, self.eu)

    def downloads(self) -> list[str]:
        return os.listdir(self.us.data_dir / "downloads")


@pytest.fixture
def regions(tmp_path: Path) -> Iterator[TwoRegions]:
    with running_cluster(tmp_path, "eu", "us", gateways=2) as cluster:
        yield TwoRegions(cluster)


def test_pull_completes_when_replicator_is_killed(regions: TwoRegions) -> None:
    content = os.urandom(SIZE)
    digest = regions.push(content)
    regions.throttle(12e6)
    chunks = stream_blob(regions.us, digest)
    received = read_at_least(chunks, 8 * MIB)
    os.kill(regions.us.child_pid("replicator"), signal.SIGKILL)
    before = len(received)
    received += b"".join(chunks)
    assert received == content
    eventually(lambda: fetched_bytes(regions.us) > 0)
    assert fetched_bytes(regions.us) <= SIZE - before  # The bytes already received were not fetched again.
    eventually(lambda: not regions.downloads())


def test_fetch_continues_when_requesting_gateway_is_killed(regions: TwoRegions) -> None:
    content = os.urandom(SIZE)
    digest = regions.push(content)
    regions.throttle(12e6)
    chunks = stream_blob(regions.us, digest)
    received = read_at_least(chunks, 4 * MIB)
    for name in ("gateway-0", "gateway-1"):
        os.kill(regions.us.child_pid(name), signal.SIGKILL)
    received += b"".join(chunks)
    assert content.startswith(received)
    assert len(received) < len(content)
    regions.us.wait_for("gateway_serving", 3)
    assert b"".join(stream_blob(regions.us, digest)) == content
    eventually(lambda: fetched_bytes(regions.us) > 0)
    assert SIZE <= fetched_bytes(regions.us) < SIZE + 4 * MIB  # At most one range was requested twice.


def test_pull_completes_when_source_gateways_are_killed(regions: TwoRegions) -> None:
    content = os.urandom(SIZE)
    digest = regions.push(content)
    regions.throttle(12e6)
    chunks = stream_blob(regions.us, digest)
    received = read_at_least(chunks, 4 * MIB)
    for name in ("gateway-0", "gateway-1"):
        os.kill(regions.eu.child_pid(name), signal.SIGKILL)
    assert received + b"".join(chunks) == content


def test_killed_node_resumes_partial_download(regions: TwoRegions) -> None:
    content = os.urandom(SIZE)
    digest = regions.push(content)
    regions.throttle(12e6)
    chunks = stream_blob(regions.us, digest)
    received = read_at_least(chunks, 12 * MIB)
    regions.us.kill()
    assert content.startswith(received + b"".join(chunks))
    regions.us.start_and_wait()
    wait_until_ready(regions.eu, regions.us)
    assert b"".join(stream_blob(regions.us, digest)) == content
    assert fetched_bytes(regions.us) <= SIZE - len(received)
    eventually(lambda: not regions.downloads())


def test_frozen_replicator_fails_no_pull(regions: TwoRegions) -> None:
    remote_content, local_content = b"remote" * 9, b"local" * 9
    remote_digest = regions.push(remote_content)
    with regions.us.client() as client:
        local_digest = push_blob(client, local_content)
        replicator = regions.us.child_pid("replicator")
        os.kill(replicator, signal.SIGSTOP)
        response = client.get(f"/v2/team/app/blobs/{remote_digest}")
        assert (response.status_code, response.content) == (200, remote_content)
        assert client.get(f"/v2/team/app/blobs/{local_digest}").content == local_content
        assert client.head(f"/v2/team/app/blobs/{remote_digest}").status_code == 200
        eventually(lambda: regions.us.admin("/readyz").json()["replicator"] != "ok")
        assert regions.us.admin("/readyz").status_code == 200
        assert regions.us.child_pid("replicator") == replicator  # The pulls did not wait for its replacement.
        os.kill(replicator, signal.SIGCONT)
        eventually(lambda: client.get(f"/v2/team/app/blobs/{remote_digest}").content == remote_content)


def test_shutdown_does_not_wait_for_running_download(regions: TwoRegions) -> None:
    digest = regions.push(os.urandom(SIZE))
    regions.throttle(1e6)
    regions.us.configure({"supervisor.drain_seconds": 0.5})
    before = [regions.us.child_pid(name) for name in ("gateway-0", "gateway-1")]
    regions.us.signal(signal.SIGHUP)
    regions.us.wait_for("node_reloaded")
    # An old gateway could still accept the pull and then abort it when its drain ends.
    eventually(lambda: not any(map(is_alive, before)))
    chunks = stream_blob(regions.us, digest)
    read_at_least(chunks, MIB)
    regions.throttle(1e4)  # At this rate, the rest of the download would take many minutes.
    assert regions.us.stop() == 0
    assert regions.downloads()


def test_reload_restarts_replicator_only_if_its_config_changed(regions: TwoRegions) -> None:
    replicator, maintenance = regions.us.child_pid("replicator"), regions.us.child_pid("maintenance")
    regions.us.signal(signal.SIGHUP)
    regions.us.wait_for("node_reloaded")
    assert is_alive(replicator)
    eventually(lambda: regions.us.child_pid("maintenance") != maintenance)
    regions.us.configure({"storage.cache_max_bytes": 1_000_000_000})
    regions.us.signal(signal.SIGHUP)
    eventually(lambda: regions.us.child_pid("replicator") != replicator)


def pull_outcome(node: NodeProcess, digest: str) -> str:
    """Pull a blob and return "ok", "aborted", "502" or "503". Fail the test on wrong content or another status."""
    hasher = hashlib.sha256()
    try:
        with node.client() as client, client.stream("GET", f"/v2/team/app/blobs/{digest}") as response:
            if response.status_code != 200:
                assert response.status_code in {502, 503}, response.read()
                return str(response.status_code)
            for chunk in response.iter_raw():
                hasher.update(chunk)
    except httpx.TransportError:
        return "aborted"
    assert f"sha256:{hasher.hexdigest()}" == digest
    return "ok"


def _pull_succeeds(node: NodeProcess, digest: str) -> bool:
    return pull_outcome(node, digest) == "ok"


@pytest.mark.timeout(120 + 20 * KILLS)
def test_random_kills_never_cause_wrong_content(regions: TwoRegions) -> None:
    seed = SEED + 1
    rng = random.Random(seed)
    sizes = [1, 70_000, MIB, 5 * MIB, 9 * MIB]
    regions.throttle(40e6, delay_seconds=0.005)
    outcomes: dict[str, int] = {}
    digests: list[str] = []
    children = ("replicator", "replicator", "gateway-0", "gateway-1", "metadata")
    with Killer((regions.us, regions.us, regions.eu), children, seed) as killer, ThreadPoolExecutor(6) as pool:
        while len(killer.kills) < KILLS or len(digests) < KILLS * FETCHES_PER_KILL:
            content = rng.randbytes(rng.choice(sizes))
            with contextlib.suppress(httpx.HTTPError, AssertionError):
                regions.push(content)
                digests.append(digest_of(content))
            for result in pool.map(lambda digest: pull_outcome(regions.us, digest), digests[-3:] * 2):
                outcomes[result] = outcomes.get(result, 0) + 1
    wait_until_ready(regions.eu, regions.us)
    for digest in digests:
        eventually(partial(_pull_succeeds, regions.us, digest))
    eventually(lambda: not regions.downloads())
    print(f"seed {seed}: {len(killer.kills)} kills, {len(digests)} blobs, pulls {outcomes}")
    assert outcomes["ok"] > sum(outcomes.values()) / 2
