"""A member with a 3 MiB cache evicts the least recently read blobs, but never one that others may need from it."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import httpx
import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.node import NodeProcess
from tests.support.content import MIB
from tests.support.nodes import blobs_at, running_cluster, set_policy, wait_until_ready
from tests.support.oci_client import push_layers
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

GRACE_SECONDS = 5.0  # A blob is not evicted for this long after it was read.
CACHE_SETTINGS = {"storage.cache_max_bytes": 3 * MIB}
REQUIRED_RULE = {"name": "kept", "repositories": ["team/app"], "tags": ["kept"], "regions": ["us"]}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    with running_cluster(tmp_path, "eu", "us", "ap", gateways=1) as running:
        yield running


def can_pull(client: httpx.Client, digest: str) -> bool:
    return client.get(f"/v2/team/app/blobs/{digest}").status_code == 200


def has_stored(node: NodeProcess, digest: str) -> bool:
    return digest in blobs_at(node)


def pull(node: NodeProcess, *digests: str) -> None:
    with node.client() as client:
        for digest in digests:
            eventually(partial(can_pull, client, digest))
            eventually(partial(has_stored, node, digest))  # The client may receive a blob before it is stored.


@pytest.mark.timeout(300)
def test_eviction_keeps_required_pushed_and_last_reachable_copies(cluster: ProcessCluster) -> None:
    eu, us, ap = (cluster[name] for name in ("eu", "us", "ap"))
    set_policy(eu, rules=[REQUIRED_RULE])
    with eu.client() as client:
        names = ("kept", "a", "b", "c", "d", "e")
        kept, *others = (min(push_layers(client, name, os.urandom(MIB))) for name in names)
    with us.client() as client:
        own = min(push_layers(client, "own", os.urandom(MIB)))
    eventually(lambda: kept in blobs_at(us))
    pull(us, *others)
    assert blobs_at(us) == {kept, own, *others}
    us.change_settings(gc_grace=f"{GRACE_SECONDS}s")
    us.configure(CACHE_SETTINGS)
    us.signal(signal.SIGHUP)
    us.wait_for("node_reloaded")
    wait_until_ready(cluster["us"])
    eventually(lambda: len(blobs_at(us)) <= 5, 90)
    assert {kept, own, *others[3:]} <= blobs_at(us)
    pull(ap, *others[:3])
    eu.kill()
    pull(us, *others[:3])
    eventually(lambda: blobs_at(us) == {kept, own, *others})
    eventually(lambda: us.events("cache_over_limit"), 90)
    assert blobs_at(us) == {kept, own, *others}, "cached copies at ap must not count, because ap may evict them"
