"""Durable pushes in a cluster of three members, where a region may be lost right after acknowledging a push."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from chaos.harness.policy import policy_documents
from tests.support.content import MIB
from tests.support.nodes import (
    apply_command,
    blobs_at,
    get_command,
    replication_status,
    running_cluster,
    set_policy,
    show_image,
    wait_until_ready,
)
from tests.support.oci_client import push_layers, retry_on_503
from tests.support.waiting import eventually

ROUNDS = int(os.environ.get("MERIDIAN_DURABLE_ROUNDS", "3"))
DURABLE = {"repositories": ["team/*"], "copies": 2, "wait_on_push": True}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with running_cluster(tmp_path, "eu", "us", "ap", gateways=1) as running:
        yield running


def try_push(client: httpx.Client, tag: str, layers: list[bytes]) -> set[str]:
    """Push an image and return its blobs, or an empty set if the push failed, such as during an election."""
    with contextlib.suppress(AssertionError, httpx.HTTPError):
        return push_layers(client, tag, *layers)
    return set()


def try_pull(client: httpx.Client, path: str) -> bytes | None:
    """Return the response body, or None on a temporary failure: no leader, no known source, or a lost source."""
    try:
        response = client.get(path)
    except httpx.TransportError:
        return None
    assert response.status_code in {200, 503}, response.text
    return response.content if response.status_code == 200 else None


@pytest.mark.timeout(310 + 30 * ROUNDS)
def test_acknowledged_push_survives_loss_of_its_region(cluster: ProcessCluster) -> None:
    set_policy(cluster["us"], durability=[DURABLE])
    for number in range(ROUNDS):
        name = ("eu", "us", "ap")[number % 3]
        lost, others = cluster[name], [cluster[other] for other in cluster.nodes if other != name]
        layers = [os.urandom(3 * MIB), os.urandom(100)]
        with lost.client() as client:
            digests = eventually(lambda: try_push(client, f"v{number}", layers))  # noqa: B023
            lost.kill()  # Immediately after the acknowledgement.
        shutil.move(lost.data_dir / "blobs", lost.directory / "gone")  # The disk is lost too.
        for other in others:
            with other.client() as client:
                manifest = eventually(lambda: try_pull(client, f"/v2/team/app/manifests/v{number}"))  # noqa: B023
                assert all(digest.encode() in manifest for digest in digests)
                blobs = [eventually(lambda: try_pull(client, f"/v2/team/app/blobs/{each}"), 40) for each in digests]  # noqa: B023
                assert sorted(blobs) == sorted(layers)
        shutil.move(lost.directory / "gone", lost.data_dir / "blobs")
        lost.start()
        wait_until_ready(cluster[name])
    shown = eventually(lambda: show_image(cluster["ap"], "team/app:v0", "--json").stdout)
    assert json.loads(shown)["durability"]["copies"] == 2


@pytest.mark.timeout(300)
@pytest.mark.slow
def test_durable_push_survives_replicator_kill_during_mirroring(cluster: ProcessCluster) -> None:
    rejected = apply_command(cluster["eu"], policy_documents({"durability": [DURABLE | {"copies": 1}]}))
    assert rejected.returncode == 1
    assert "resources.yaml:1: spec.copies: " in rejected.stderr
    set_policy(cluster["eu"], durability=[DURABLE | {"copies": 4}])
    shown = eventually(lambda: not (found := get_command(cluster["us"], "DurabilityRule")).returncode and found)
    assert "copies: 4" in shown.stdout
    assert "pushes to team/* will be rejected: they need copies in 4 regions" in shown.stderr
    set_policy(cluster["eu"], durability=[DURABLE | {"copies": 3}])
    layer, eu = os.urandom(30 * MIB), cluster["eu"]
    cluster.throttle(20e6)
    # eu announces uploads only to members that it knows.
    eventually(lambda: len(replication_status(eu)["members"]) == 2)
    with eu.client() as client:
        client.timeout = 90  # The policy lets the push wait for a minute.
        location = retry_on_503(lambda: client.post("/v2/team/app/blobs/uploads/")).headers["location"]
        for number, start in enumerate(range(0, len(layer), 6 * MIB)):
            location = client.patch(location, content=layer[start : start + 6 * MIB]).headers["location"]
            if number == 1:
                eventually(lambda: mirrored_bytes(cluster["us"]) >= 8 * MIB)
                os.kill(cluster["us"].child_pid("replicator"), signal.SIGKILL)
        assert retry_on_503(lambda: client.put(location, params={"digest": digest_of(layer)})).status_code == 201
        digests = eventually(lambda: try_push(client, "v1", [b"small", layer]), 90)
    for other in ("us", "ap"):
        assert digests <= blobs_at(cluster[other])


def mirrored_bytes(node: NodeProcess) -> int:
    """Return the number of bytes that the node has mirrored from uploads at other members."""
    return sum(file.stat().st_size for file in (node.data_dir / "upload-mirrors").glob("*/data"))
