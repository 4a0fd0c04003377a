"""`project usage --transfers` agrees with the bytes that the links of the lab have carried."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness import oci
from chaos.harness.images import IMAGE_MANIFEST, digest_of
from chaos.harness.node import NodeProcess
from chaos.lab.cluster import Lab, LabSettings, create_lab
from chaos.lab.namespaces import namespaces_unavailable_reason
from chaos.lab.topology import load_topology
from consensus.version import PULLS_AND_TRANSFERS_VERSION
from tests.support.cli import meridian
from tests.support.content import MIB, noise
from tests.support.management import document
from tests.support.nodes import blobs_at, fetched_bytes
from tests.support.oci_client import push_blob, send_with_retries
from tests.support.replication.platforms import image_of
from tests.support.waiting import eventually

LAYER_BYTES = 24 * MIB
SMALL_BYTES = 64 * 1024

pytestmark = pytest.mark.skipif(bool(namespaces_unavailable_reason()), reason="needs namespaces")


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with create_lab(load_topology(), tmp_path, settings=LabSettings(default_copies=2)) as cluster:
        try:
            asyncio.run(cluster.start())
            eventually(
                lambda: cluster["eu"].api("/cluster/version").json()["cluster_version"] >= PULLS_AND_TRANSFERS_VERSION
            )
            yield cluster
        finally:
            asyncio.run(cluster.close())


def layer_of(name: str, size_bytes: int = LAYER_BYTES) -> bytes:
    return noise(size_bytes, name)


def push(node: NodeProcess, repository: str, *layers: bytes, tag: str = "v1") -> set[str]:
    """Push an image, and return the digests of its layers."""
    blobs = (json.dumps({"name": repository}).encode(), *layers)
    image = image_of(*blobs)
    with node.client() as client:
        for blob in blobs:
            push_blob(client, blob, repository)
        send_with_retries(client, oci.put_manifest(repository, tag, image, IMAGE_MANIFEST)).raise_for_status()
    return set(map(digest_of, layers))


def pull(node: NodeProcess, repository: str, tag: str = "v1") -> None:
    with node.client() as client:
        image = send_with_retries(client, oci.get_manifest(repository, tag)).raise_for_status().json()
        for blob in (image["config"], *image["layers"]):
            send_with_retries(client, oci.get_blob(repository, blob["digest"])).raise_for_status()


def upload_through_another_region(owner: NodeProcess, other: NodeProcess) -> None:
    layer = layer_of("forwarded")
    with owner.client() as first, other.client() as second:
        location = first.post("/v2/team/roaming/blobs/uploads/").raise_for_status().headers["location"]
        url = httpx.URL(location).copy_merge_params({"digest": digest_of(layer)})
        second.put(url.raw_path.decode(), content=layer).raise_for_status()


def bytes_on_links(lab: Lab) -> Counter[str]:
    """Return the bytes of the packets that have reached each region from the others."""
    arrived = Counter[str]()
    for (_, sink), counters in lab.counters().items():
        arrived[sink] += counters.bytes or 0
    return arrived


def run(lab: Lab, *arguments: str) -> str:
    result = meridian(*arguments, cwd=lab["eu"].directory)
    assert result.returncode == 0, result
    return result.stdout


def report(lab: Lab) -> Any:
    return json.loads(run(lab, "project", "usage", "team", "--transfers", "--json"))


def never_pulled(lab: Lab) -> dict[tuple[str, str], int]:
    """Return the whole layers that were never pulled in ap, by repository and rule or cause."""
    layers = {
        (row["repository"], row["rule"] or row["cause"]): round((row["never_pulled_bytes"] or 0) / LAYER_BYTES)
        for row in report(lab)["repositories"]
        if row["destination"] == "ap"
    }
    return {names: count for names, count in layers.items() if count}


def test_report_agrees_with_the_links(lab: Lab) -> None:
    eu, ap = lab["eu"], lab["ap"]
    before = bytes_on_links(lab)

    model = layer_of("used")
    small_layers = [layer_of(f"small {number}", SMALL_BYTES) for number in range(20)]
    used = push(eu, "team/used", model, *small_layers)  # The second copies go to us, which is nearest.
    unused = push(eu, "team/unused", layer_of("first"), layer_of("second"))
    push(eu, "team/cold", layer_of("cold"))
    push(eu, "team/warmed", layer_of("warmed"))
    upload_through_another_region(eu, ap)
    pull(ap, "team/cold")
    pull(eu, "team/warmed")

    eu.apply(document("ReplicationRule", "useful", {"repositories": ["team/used"], "regions": ["us", "ap"]}))
    eventually(lambda: used <= blobs_at(ap) & blobs_at(lab["us"]))
    pull(ap, "team/used")
    run(lab, "region", "warm", "ap", "--like", "eu")

    changed = push(eu, "team/used", layer_of("header", MIB) + model, tag="v2")  # The second copy is sent whole.
    eventually(lambda: changed <= blobs_at(ap) & blobs_at(lab["us"]))
    pull(ap, "team/used", "v2")

    fetched_before = fetched_bytes(ap)
    eu.apply(document("ReplicationRule", "wasteful", {"repositories": ["team/unused"], "regions": ["ap"]}))
    eventually(lambda: fetched_bytes(ap) > fetched_before + LAYER_BYTES // 4)
    lab.set("eu", "ap", both=True, cut=True)  # The requests in flight fail, and us has to send the rest.
    eventually(lambda: unused <= blobs_at(ap))
    lab.set("eu", "ap", both=True, cut=False)

    eventually(lambda: never_pulled(lab) == {("team/unused", "wasteful"): 2, ("team/warmed", "warming"): 1})
    transfers = report(lab)
    on_links = bytes_on_links(lab) - before
    print(run(lab, "project", "usage", "team", "--transfers"), on_links, transfers["moved_bytes"])

    assert {row["cause"] for row in transfers["causes"]} >= {
        "second_copy",
        "rule",
        "pull",
        "warming",
        "forwarded_upload",
    }
    assert transfers["saved_bytes"] == pytest.approx(len(model), rel=0.1)
    assert "unknown" not in {row["cause"] for row in transfers["causes"]}
    assert transfers["moved_bytes"] == pytest.approx(on_links.total(), rel=0.1)
    links = eu.api("/usage/team").json()["total"]["moved"]
    assert transfers["moved_bytes"] == sum(link["size_bytes"] for link in links)
    for region in ("us", "ap"):  # Most bytes that reach eu are acknowledgements.
        moved_bytes = sum(row["moved_bytes"] for row in transfers["causes"] if row["destination"] == region)
        assert moved_bytes == pytest.approx(on_links[region], rel=0.1)
