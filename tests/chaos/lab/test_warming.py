"""A fourth region joins drained, is warmed and enters DNS, with the three commands of the guide."""

from __future__ import annotations

import asyncio
import json
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import dns.edns
import dns.message
import dns.query
import httpx
import pytest

from chaos.harness import oci
from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, digest_of
from chaos.harness.node import NodeProcess
from chaos.lab.cluster import Lab, LabSettings, create_lab
from chaos.lab.nameservers import GLOBAL_NAME, dns_unavailable_reason
from chaos.lab.topology import DEFAULT_TOPOLOGY, parse_topology
from chaos.lab.wan import best_wan_kind
from tests.support.cli import MERIDIAN, clean_environment, meridian
from tests.support.content import noise
from tests.support.management import document
from tests.support.nodes import blobs_at, fetched_bytes
from tests.support.oci_client import retry_on_503
from tests.support.replication.platforms import entry, image_of
from tests.support.runbooks import runbook
from tests.support.waiting import eventually

NO_DNS = dns_unavailable_reason(best_wan_kind()[0])
FOUNDERS = ("eu", "us", "ap")
LAYER_BYTES = 1_000_000
PULLED_APPS = 6

pytestmark = [pytest.mark.skipif(bool(NO_DNS), reason=NO_DNS or "-"), pytest.mark.timeout(500)]


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    """A lab of four regions, in which sa has an empty node that the others do not know."""
    text = DEFAULT_TOPOLOGY.read_text().replace('["eu", "us", "ap"]', '["eu", "us", "ap", "sa"]')
    for other, round_trip_ms in (("eu", 200), ("us", 120), ("ap", 300)):
        text += f'\n[[links]]\nbetween = ["sa", "{other}"]\nround_trip_ms = {round_trip_ms}\n'

    with create_lab(parse_topology(text), tmp_path, settings=LabSettings(default_copies=2, dns=True)) as cluster:
        for name in FOUNDERS:
            cluster.enroll(name, cluster[name], {other: cluster.wan.peer_addresses(name, other) for other in FOUNDERS})
        cluster.found(*FOUNDERS)
        cluster["sa"].before_start = None
        cluster["sa"].configure({"cluster.role": "learner"})
        try:
            asyncio.run(cluster.start(*FOUNDERS))
            cluster.initialize()
            cluster.store_ca()
            asyncio.run(cluster.nameservers.start(absent=["sa"]))
            yield cluster
        finally:
            asyncio.run(cluster.close())


def push_app(node: NodeProcess, repository: str) -> dict[str, str]:
    """Push an index of two platforms as v1, and return the digest of each platform's own layer."""
    layers = {platform: noise(LAYER_BYTES, repository + platform) for platform in ("linux/amd64", "linux/arm64")}
    entries = []
    with node.client() as client:
        for platform, layer in layers.items():
            blobs = (b"{}", noise(LAYER_BYTES, f"base {platform}"), layer)
            for blob in blobs:
                oci.send(client, oci.post_blob(repository, blob, digest_of(blob))).raise_for_status()
            image = image_of(*blobs)
            oci.send(client, oci.put_manifest(repository, digest_of(image), image, IMAGE_MANIFEST)).raise_for_status()
            entries.append(entry(image, platform))
        oci.send(client, oci.put_manifest(repository, "v1", build_index(entries), IMAGE_INDEX)).raise_for_status()
    return {platform: digest_of(layer) for platform, layer in layers.items()}


def pull(node: NodeProcess, repository: str) -> int:
    """Pull the first platform of v1, as a machine without any layers does. Return the bytes of its blobs."""
    with node.client() as client:

        def get(request: oci.Request) -> bytes:
            return retry_on_503(lambda: oci.send(client, request)).raise_for_status().content

        index = json.loads(get(oci.get_manifest(repository, "v1")))
        image = json.loads(get(oci.get_manifest(repository, index["manifests"][0]["digest"])))
        return sum(len(get(oci.get_blob(repository, blob["digest"]))) for blob in [image["config"], *image["layers"]])


def is_in_dns(lab: Lab) -> bool:
    """Return whether the name server of sa sends its own clients to sa."""
    address = lab.nameservers.addresses["sa"]
    query = dns.message.make_query(GLOBAL_NAME, "A", options=[dns.edns.ECSOption(address, 32)])
    return address in [str(record) for records in dns.query.udp(query, address, timeout=5).answer for record in records]


def health_statuses(node: NodeProcess, stop: threading.Event) -> set[int]:
    statuses = set()
    with node.client() as client:
        while not stop.wait(0.02):
            with suppress(httpx.TransportError):
                statuses.add(client.get("/healthz").status_code)
    return statuses


def wan_bytes_into_sa(lab: Lab) -> int:
    return sum(counters.bytes for (_, sink), counters in lab.counters().items() if sink == "sa")


def test_fourth_region_joins_drained_is_warmed_and_enters_dns(lab: Lab) -> None:
    eu, us, sa = lab["eu"], lab["us"], lab["sa"]
    layers = {f"team/app{number}": push_app(eu, f"team/app{number}") for number in range(PULLED_APPS + 1)}
    released = push_app(eu, "releases/tool")
    eu.apply(document("ReplicationRule", "everywhere", {"repositories": ["releases/**"], "regions": ["*"]}))
    *popular, only_in_eu = layers
    trace = random.Random(1).choices(popular, weights=range(PULLED_APPS, 0, -1), k=14) + popular
    for repository in trace:
        pull(us, repository)
    pull(eu, only_in_eu)

    stop = threading.Event()
    with runbook("manage-members.md", "Add a region") as book, ThreadPoolExecutor(1) as pool:
        statuses = pool.submit(health_statuses, sa, stop)
        try:
            token = meridian(*book.arguments("cluster token create"), cwd=eu.directory).stdout.strip()
            join = [token if word == "TOKEN" else word for word in book.arguments("cluster join")]
            lab.run("sa", *MERIDIAN, *join, "--no-start", cwd=sa.directory, env=clean_environment({}))
            asyncio.run(lab.start("sa"))

            warm = book.arguments("region warm")
            preview = meridian(*warm, "--dry-run", "--json", cwd=eu.directory)
            assert preview.returncode == 0, preview
            assert json.loads(preview.stdout)["images"] == PULLED_APPS
            assert not is_in_dns(lab)
        finally:
            stop.set()
        assert statuses.result() == {503}
        result = meridian(*warm, cwd=eu.directory)

    assert result.returncode == 0, result
    eventually(lambda: is_in_dns(lab))
    eventually(lambda: set(released.values()) <= blobs_at(sa))
    stored = blobs_at(sa)
    assert stored.isdisjoint(platforms["linux/arm64"] for platforms in layers.values())
    assert layers[only_in_eu]["linux/amd64"] not in stored

    fetched_before = fetched_bytes(sa)
    wan_before = wan_bytes_into_sa(lab)
    pulled_bytes = sum(pull(sa, repository) for repository in trace)
    assert fetched_bytes(sa) == fetched_before
    assert wan_bytes_into_sa(lab) - wan_before <= 0.05 * pulled_bytes  # This includes the log and the leases.
