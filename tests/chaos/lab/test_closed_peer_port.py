"""A member whose peer port is closed leaves DNS and takes no pushes, unless no other member is reachable either."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from chaos.harness import oci
from chaos.harness.client import NO_TLS
from chaos.harness.images import CONFIG, build_manifest, descriptor_of
from chaos.lab.cluster import Lab, create_lab
from chaos.lab.namespaces import namespaces_unavailable_reason
from chaos.lab.topology import load_topology
from tests.support.cli import meridian
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(namespaces_unavailable_reason()), reason=namespaces_unavailable_reason() or "-"),
    pytest.mark.skipif(shutil.which("nft") is None, reason="nft is not installed"),
]


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with create_lab(load_topology(), tmp_path) as cluster:
        try:
            asyncio.run(cluster.start())
            yield cluster
        finally:
            asyncio.run(cluster.close())


def close_peer_port(lab: Lab, region: str) -> None:
    port = lab.wan.endpoints[region].peer_api.rpartition(":")[2]
    rules = f"table inet closed {{ chain input {{ type filter hook input priority 0; tcp dport {port} drop; }}; }}"
    lab.run(region, "nft", rules)


def statuses(lab: Lab, region: str) -> list[int]:
    """Return the statuses of both health probes, of an upload and of a manifest push."""
    requests = [
        oci.Request("GET", "/healthz", 200),
        oci.Request("GET", "/healthz?scope=local", 200),
        oci.post_blob(region, b"{}"),
        oci.put_manifest(region, "v1", build_manifest(descriptor_of(b"{}", CONFIG), [])),
    ]
    with httpx.Client(base_url=f"http://{lab[region].address}", timeout=30, trust_env=False, verify=NO_TLS) as client:
        return [oci.send(client, request).status_code for request in requests]


def test_only_a_member_that_another_can_replace_withdraws(lab: Lab) -> None:
    working = [200, 200, 201, 201]
    withdrawn = [503, 200, 503, 503]
    close_peer_port(lab, "ap")
    eventually(lambda: statuses(lab, "ap") == withdrawn, 60)
    assert statuses(lab, "eu") == statuses(lab, "us") == working
    assert "cannot reach the peer API of this member" in meridian("doctor", cwd=lab["ap"].directory).stdout

    close_peer_port(lab, "eu")
    close_peer_port(lab, "us")
    eventually(lambda: all(statuses(lab, region) == working for region in lab.nodes), 60)

    lab.run("us", "nft", "delete table inet closed")
    eventually(lambda: statuses(lab, "ap") == statuses(lab, "eu") == withdrawn, 60)
    assert statuses(lab, "us") == working

    lab.run("ap", "nft", "delete table inet closed")
    eventually(lambda: statuses(lab, "ap") == working, 60)
