"""Pushes and pulls manifests in three real regions.

Where the user may create mount namespaces, the regions cannot see each other's files.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import httpx

from chaos.harness import oci
from chaos.harness.cluster import LISTENERS, ProcessCluster, can_isolate
from chaos.harness.images import digest_of
from chaos.harness.node import SHORT_LOG, Settings
from chaos.lab.topology import load_topology
from chaos.network.control import LinkShape
from tests.support.nodes import running_cluster, wait_until_ready
from tests.support.registries import PLAIN_MEDIA_TYPE

EU, US, AP = range(3)
MEMBERS = ("eu-1", "us-1", "ap-1")


class IsolatedRegions:
    """The node of each region and an HTTP client for it, indexed by `EU`, `US` and `AP`."""

    def __init__(self, cluster: ProcessCluster, clients: list[httpx.Client]) -> None:
        self.cluster = cluster
        self.nodes = list(cluster.nodes.values())
        self.clients = clients

    def start(self, *regions: int) -> None:
        """Start the regions and wait until they are ready."""
        for region in regions:
            self.nodes[region].start()
        wait_until_ready(*(self.nodes[region] for region in regions))

    def status(self, region: int) -> dict[str, Any]:
        return dict(self.nodes[region].admin("/status").raise_for_status().json())

    def leader(self) -> int:
        """Wait until a region reports that it is the leader, and return it."""
        return MEMBERS.index(asyncio.run(self.cluster.leader()))

    def push(self, region: int, content: bytes, reference: str = "v1", repository: str = "team/app") -> str:
        response = self.put(region, content, reference, repository)
        assert response.status_code == 201, response.text
        return digest_of(content)

    def put(
        self, region: int, content: bytes, reference: str = "v1", repository: str = "team/app", **headers: str
    ) -> httpx.Response:
        request = oci.put_manifest(repository, reference, content, PLAIN_MEDIA_TYPE)
        return oci.send(self.clients[region], request.with_headers(headers))

    def get(self, region: int, reference: str = "v1", repository: str = "team/app") -> bytes | None:
        """Return the manifest, or None on 404. Any other error status fails the test."""
        response = self.clients[region].get(f"/v2/{repository}/manifests/{reference}")
        assert response.status_code in {200, 404}, response.text
        return response.content if response.status_code == 200 else None


@contextmanager
def isolated_regions(
    directory: Path, extra_settings: Settings | None = None, *, wan_scale: float = 0.0
) -> Iterator[IsolatedRegions]:
    """Yield the three regions once they are ready. Their log is short, so a region that was down needs a snapshot.

    All traffic between them is delayed by `wan_scale` times the delays of the WAN lab's default topology.
    """
    settings = {name: {**SHORT_LOG, **(extra_settings or {})} for name in MEMBERS}
    relayed = LISTENERS if wan_scale else ()
    with (
        running_cluster(
            directory, *MEMBERS, gateways=2, settings=settings, relayed=relayed, isolated=can_isolate()
        ) as cluster,
        ExitStack() as stack,
    ):
        if wan_scale:
            _delay_links(cluster, wan_scale)
        yield IsolatedRegions(cluster, [stack.enter_context(node.client()) for node in cluster.nodes.values()])


def _delay_links(cluster: ProcessCluster, wan_scale: float) -> None:
    for (source, sink), link in load_topology().links.items():
        delay_seconds = wan_scale * link.delay_ms / 1000
        cluster.relay.shape([(f"{source}-1", f"{sink}-1")], LinkShape(delay_seconds))
