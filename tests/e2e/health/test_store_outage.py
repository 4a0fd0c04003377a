"""A region whose bucket or disk does not work keeps serving pulls from other regions, and leaves DNS."""

from __future__ import annotations

import os
import shutil
import signal
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

import httpx
import msgspec
import pytest

from bench.harness.s3_server import SeaweedServer, seaweed_server
from bench.harness.servers import ServerFailed
from chaos.disk.control import LossyMount, fuse_unavailable_reason
from chaos.disk.faults import OPERATIONS, Fault
from chaos.harness.node import NodeProcess
from consensus.system import entropy
from node.registry.remote.failover import HEDGE_SECONDS
from tests.support.content import MIB
from tests.support.nodes import blobs_at, replication_status, wait_until_ready
from tests.support.partial_failures import Image, MonitoredCluster, RequestFailed, monitored_cluster
from tests.support.storage.buckets import BUCKET, node_settings, settings, wait_until_writable, with_bucket
from tests.support.storage.faulty_s3 import faulty_s3_proxy
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def push_images(regions: MonitoredCluster) -> list[Image]:
    """Push images that `us` has: one that was pushed to `eu`, one that `eu` has cached, and one that `eu` lacks."""
    pushed = regions.push("eu", "team/pushed", 3 * MIB)
    cached = regions.push("us", "team/cached")
    regions.pull("us", pushed)
    regions.pull("eu", cached)
    eventually(lambda: pushed.blobs.keys() <= blobs_at(regions["us"]))
    eventually(lambda: not replication_status(regions["eu"])["transfers"])
    return [pushed, cached, regions.push("us", "team/remote")]


def fastest_pull_seconds(regions: MonitoredCluster, member: str, image: Image) -> float:
    durations = []
    for _ in range(3):
        started_at = time.monotonic()
        regions.pull(member, image)
        durations.append(time.monotonic() - started_at)
    return min(durations)


def check_outage(
    regions: MonitoredCluster, images: list[Image], outage: AbstractContextManager[object], *causes: str
) -> None:
    """Check what clients, DNS, `doctor` and Prometheus see while the store of `eu` is out, and afterwards."""
    with regions.pulling("eu", *images) as pulls:
        eventually(lambda: pulls.succeeded)
        with outage:
            before = pulls.succeeded
            started_at = time.monotonic()
            regions.wait_for_healthz("eu", 503)
            noticed_seconds = time.monotonic() - started_at

            assert (regions.healthz("eu", "local"), regions.healthz("us")) == (200, 200)
            problem = regions.wait_for_finding("us", "eu", "store", causes[0])["problem"]
            assert all(cause in problem for cause in causes), problem
            regions.wait_for_alert("store", "eu")
            with pytest.raises(RequestFailed, match=r"503 .*the blob store of member eu in region eu is failing"):
                regions.push("eu", "team/refused")

            assert fastest_pull_seconds(regions, "eu", images[0]) < HEDGE_SECONDS
            regions.pull("eu", regions.push("ap", "team/during"))
            regions.pull("ap", images[0])
            eventually(lambda: pulls.succeeded + len(pulls.errors) >= before + 2 * len(images))
            during = pulls.succeeded - before
        regions.wait_for_recovery("eu")

    print(
        f"{causes[-1]}: noticed after {noticed_seconds:.1f} s, {during} pulls during the outage, "
        f"{len(pulls.errors)} failed, the slowest took {pulls.slowest_seconds:.1f} s"
    )
    assert pulls.errors == []
    regions.wait_for_alert("store")
    for event in ("blobs_lost", "blobs_removed", "blob_corrupt"):
        assert not regions["eu"].events(event)


def check_restart(regions: MonitoredCluster, images: list[Image]) -> None:
    """Restart `eu` during an outage of its store, and pull from it."""
    regions["eu"].kill()
    regions["eu"].start()

    def serves_pulls() -> bool:
        time.sleep(0.25)
        return regions.healthz("eu", "local") == 200

    eventually(serves_pulls)
    for image in images:
        regions.pull("eu", image)
    eventually(lambda: regions.checks("eu").get("store", {}).get("state") == "failed")


@contextmanager
def stopped(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def move_store(node: NodeProcess, disk: Path) -> None:
    """Move the empty store of a node, and the directories that must be on the same file system, to another disk."""
    node.stop()
    for name in ("blobs", "uploads", "downloads", "upload-mirrors"):
        shutil.move(node.data_dir / name, disk / name, shutil.copyfile)
        (node.data_dir / name).symlink_to(disk / name)
    node.start()
    wait_until_ready(node)


@pytest.mark.exclusive  # It checks time limits.
def test_bucket_hangs_and_then_dies(tmp_path: Path) -> None:
    with ExitStack() as servers:
        server = servers.enter_context(with_bucket(tmp_path / "s3"))

        @contextmanager
        def killed() -> Iterator[None]:
            os.kill(server.pid, signal.SIGKILL)
            yield
            with pytest.raises(ServerFailed):
                servers.close()
            servers.enter_context(seaweed_server(tmp_path / "s3", port=httpx.URL(server.endpoint).port or 0))
            wait_until_writable(server)

        with monitored_cluster(tmp_path, settings={"eu": node_settings(settings(server))}) as regions:
            images = push_images(regions)
            check_outage(regions, images, stopped(server.pid), f"the bucket {BUCKET}", "no response within")
            check_outage(regions, images, killed(), f"the bucket {BUCKET}", "Connection refused")


def test_bucket_is_very_slow_and_the_node_restarts(tmp_path: Path, s3_server: SeaweedServer) -> None:
    with faulty_s3_proxy(s3_server.endpoint) as proxy:

        @contextmanager
        def delayed(seconds: float) -> Iterator[None]:
            proxy.delay_seconds = seconds
            yield
            proxy.delay_seconds = 0

        config = settings(s3_server, f"{entropy.token_bytes(8).hex()}/", proxy.endpoint)
        with monitored_cluster(tmp_path, settings={"eu": node_settings(config)}) as regions:
            images = push_images(regions)
            check_outage(regions, images, delayed(2), f"the bucket {BUCKET}", "no response within")
            with delayed(60):
                check_restart(regions, images)
            regions.wait_for_recovery("eu")


def test_redirects_stop_within_five_seconds_of_a_failure(tmp_path: Path, s3_server: SeaweedServer) -> None:
    with faulty_s3_proxy(s3_server.endpoint) as proxy:
        config = settings(s3_server, f"{entropy.token_bytes(8).hex()}/", proxy.endpoint)
        redirecting = node_settings(msgspec.structs.replace(config, redirects=True))
        with monitored_cluster(tmp_path, settings={"eu": redirecting}) as regions:
            image = regions.push("eu", "team/app")
            regions.pull("us", image)
            eventually(lambda: image.blobs.keys() <= blobs_at(regions["us"]))
            digest, content = [*image.blobs.items()][-1]
            with regions.login("eu", image.repository) as client:
                assert client.get(f"/v2/team/app/blobs/{digest}").status_code == 307
                proxy.is_down = True
                time.sleep(5)  # The promise is a time.
                response = client.get(f"/v2/team/app/blobs/{digest}")
                assert (response.status_code, response.content) == (200, content)


def test_disk_hangs_and_then_fails(tmp_path: Path) -> None:
    if missing := fuse_unavailable_reason():
        pytest.skip(f"no lossy file system: {missing}")

    with LossyMount(tmp_path / "disk") as disk:

        @contextmanager
        def failing() -> Iterator[None]:
            disk.set_faults([Fault(operation, "EIO") for operation in OPERATIONS])
            yield
            disk.set_faults([])

        with monitored_cluster(tmp_path) as regions:
            move_store(regions["eu"], disk.directory)
            images = push_images(regions)
            check_outage(regions, images, disk.frozen(), "eu/data/blobs", "no response within")
            check_outage(regions, images, failing(), "eu/data/blobs", "Input/output error")
            with failing():
                check_restart(regions, images)
            regions.wait_for_recovery("eu")


def test_replicator_stops_in_the_middle_of_a_response(tmp_path: Path) -> None:
    with monitored_cluster(tmp_path) as regions:
        image = regions.push("us", "team/app", 8 * MIB)
        limit = {"targets": ["eu"], "bytes_per_second": MIB // 4}
        regions["eu"].set_policy({"limits": [limit]})
        digest, content = [*image.blobs.items()][-1]

        with (
            regions.login("eu", image.repository) as client,
            client.stream("GET", f"/v2/team/app/blobs/{digest}") as response,
        ):
            chunks = response.iter_raw()
            first = next(chunks)
            assert digest not in blobs_at(regions["eu"])
            with stopped(regions["eu"].child_pid("replicator")):
                assert first + b"".join(chunks) == content
                assert fastest_pull_seconds(regions, "eu", regions.push("us", "team/other")) < HEDGE_SECONDS
