"""Tests fetching layers over the emulated WAN while the nodes that store them fail.

MERIDIAN_IMAGES sets the number of images. The failover test kills a node half as many times. A soak test uses 100.
"""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import signal
import subprocess
import threading
import time
from functools import partial
from pathlib import Path

import httpx
import pytest

from chaos.harness.client import NO_TLS
from chaos.harness.images import digest_of
from chaos.lab.cluster import Lab
from chaos.lab.namespaces import namespaces_unavailable_reason
from tests.clients.layouts import Layout, only_digest
from tests.support.content import MIB
from tests.support.oci_client import push_blob, retry_on_503
from tests.support.waiting import eventually

IMAGES = int(os.environ.get("MERIDIAN_IMAGES", "2"))

pytestmark = [
    pytest.mark.skipif(bool(namespaces_unavailable_reason()), reason=namespaces_unavailable_reason() or "-"),
    pytest.mark.timeout(180 + 30 * IMAGES),
]

PUSH = ("sh", "-c", 'exec skopeo copy --dest-tls-verify=false "$0" "docker://$REGISTRY/$1"')
PULL = ("sh", "-c", 'exec skopeo copy --src-tls-verify=false "docker://$REGISTRY/$1" "$0"')


def client(lab: Lab, region: str) -> httpx.Client:
    return httpx.Client(base_url=f"http://{lab.nodes[region].address}", timeout=30, trust_env=False, verify=NO_TLS)


def start(lab: Lab, region: str) -> None:
    async def ready() -> None:
        await lab.nodes[region].wait_ready()

    lab.nodes[region].start()
    asyncio.run(ready())


@pytest.fixture
def slow_lab(lab_with_link_reset: Lab) -> Lab:
    """The lab with a rate limit that makes a pull take one or two seconds."""
    lab_with_link_reset.set(rate_mbit=50)
    return lab_with_link_reset


def test_images_can_be_pulled_remotely_right_after_push(running_lab: Lab, tmp_path: Path) -> None:
    if shutil.which("skopeo") is None:
        pytest.skip("skopeo is not installed")
    for number in range(IMAGES):
        images, name = Layout(tmp_path / f"{number}"), f"team/app:v{number}"
        digest = images.tag("latest", images.add_image(seed=f"lab {number}"))
        running_lab.run("eu", *PUSH, f"oci:{images.directory}:latest", name, capture_output=True)
        destinations = {region: tmp_path / f"{number}-{region}" for region in ("us", "ap")}
        # The pulls start without any wait for replication.
        pulls = [
            subprocess.Popen(
                running_lab.command(region, *PULL, f"oci:{destination}:latest", name), stderr=subprocess.PIPE
            )
            for region, destination in destinations.items()
        ]
        for pull in pulls:
            assert pull.communicate()[1] == b""
            assert pull.returncode == 0
        for destination in destinations.values():
            assert only_digest(destination) == digest
            assert Layout(destination).tree(digest) == images.tree(digest)


def kill_during(lab: Lab, region: str, digest: str, after: float) -> tuple[int, bytes]:
    """Pull a blob in `region`, and kill eu `after` seconds into the response. Return the status and the body."""
    received = bytearray()
    with client(lab, region) as http, http.stream("GET", f"/v2/team/app/blobs/{digest}") as response:
        kill_timer = threading.Timer(after, lab.nodes["eu"].kill)
        kill_timer.start()
        try:
            for chunk in response.iter_raw(65536):
                received += chunk
        finally:
            kill_timer.join()
    return response.status_code, bytes(received)


def test_pull_fails_over_when_source_node_dies(slow_lab: Lab) -> None:
    rng = random.Random(4)
    for _ in range(max(1, IMAGES // 2)):
        layer = rng.randbytes(8 * MIB)
        with client(slow_lab, "eu") as eu, client(slow_lab, "ap") as ap:
            digest = push_blob(eu, layer)
            assert retry_on_503(partial(ap.get, f"/v2/team/app/blobs/{digest}")).content == layer
        assert kill_during(slow_lab, "us", digest, rng.uniform(0, 1)) == (200, layer)
        start(slow_lab, "eu")


def test_pull_survives_metadata_server_crash_on_only_source(slow_lab: Lab) -> None:
    layer = random.Random(5).randbytes(8 * MIB)
    with client(slow_lab, "eu") as eu, client(slow_lab, "us") as us:
        digest = push_blob(eu, layer)
        with us.stream("GET", f"/v2/team/app/blobs/{digest}") as response:
            chunks = response.iter_raw(65536)
            received = bytearray(next(chunks))
            status = httpx.get(f"http://{slow_lab.nodes['eu'].admin_address}/status", trust_env=False, verify=NO_TLS)
            os.kill(status.json()["metadata_pid"], signal.SIGKILL)
            for chunk in chunks:
                received += chunk
    assert (response.status_code, digest_of(bytes(received))) == (200, digest)


def test_pull_returns_503_until_only_source_restarts(slow_lab: Lab) -> None:
    layer = random.Random(6).randbytes(2 * MIB)
    with client(slow_lab, "eu") as eu:
        digest = push_blob(eu, layer)
    slow_lab.nodes["eu"].kill()
    with client(slow_lab, "us") as us:
        unavailable = us.get(f"/v2/team/app/blobs/{digest}")
        assert unavailable.status_code == 503, unavailable.text
        assert int(unavailable.headers["retry-after"]) > 0
        assert digest in unavailable.text
        start(slow_lab, "eu")
        pulled = eventually(
            lambda: (response := us.get(f"/v2/team/app/blobs/{digest}")).status_code == 200 and response
        )
        assert pulled.content == layer


@pytest.mark.timeout(600)
def test_remote_repair_survives_partition_and_restart(lab_with_link_reset: Lab) -> None:
    """No client requests the blob. No bandwidth limit is configured, so the repair uses spare link capacity."""
    layer, node = random.Random(7).randbytes(16 * MIB), lab_with_link_reset.nodes["us"]
    with client(lab_with_link_reset, "us") as us, client(lab_with_link_reset, "eu") as eu:
        digest = push_blob(us, layer)
        assert retry_on_503(partial(eu.get, f"/v2/team/app/blobs/{digest}")).content == layer
    node.kill()
    (file,) = (node.data_dir / "blobs").glob(f"*/*/{digest.partition(':')[2]}")
    file.unlink()
    lab_with_link_reset.set(rate_mbit=10)

    def wait_for_progress() -> None:
        goal = (lab_with_link_reset.counters()["eu", "us"].bytes or 0) + 2 * MIB
        # The timeout allows for two inventory scans of the blob store.
        eventually(lambda: (lab_with_link_reset.counters()["eu", "us"].bytes or 0) > goal, 140)
        assert not file.exists()

    start(lab_with_link_reset, "us")
    wait_for_progress()
    lab_with_link_reset.set("eu", "us", both=True, cut=True)
    time.sleep(5)
    lab_with_link_reset.set("eu", "us", both=True, cut=False)
    wait_for_progress()
    node.kill()
    lab_with_link_reset.set(rate_mbit=100)
    start(lab_with_link_reset, "us")
    eventually(file.exists, 140)
    assert file.read_bytes() == layer
