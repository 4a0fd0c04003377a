"""The drill of a saturated link: transfers fill the 10 Mbit/s of ap, which stays in the cluster and takes pushes."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Iterator, Sequence
from itertools import count
from pathlib import Path

import httpx
import pytest

from chaos.harness import oci
from chaos.harness.client import NO_TLS, upload_path
from chaos.harness.images import CONFIG, PLAIN_LAYER, build_manifest, descriptor_of, digest_of
from chaos.lab.cluster import Lab, create_lab
from chaos.lab.namespaces import namespaces_unavailable_reason
from chaos.lab.topology import parse_topology
from tests.support.cli import meridian

MB = 10**6
REPOSITORY = "team/app"
AVAILABLE_ALGORITHMS = Path("/proc/sys/net/ipv4/tcp_available_congestion_control")
TOPOLOGY = """
regions = ["eu", "us", "ap"]
congestion_control = "{algorithm}"
default = {{round_trip_ms = 150, rate_mbit = 10, queue_ms = 250}}
links = [{{between = ["eu", "us"], round_trip_ms = 80, rate_mbit = 200, queue_ms = 100}}]
"""

pytestmark = [
    pytest.mark.exclusive,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(namespaces_unavailable_reason()), reason=namespaces_unavailable_reason() or "-"),
]


@pytest.fixture(scope="module", params=["bbr", "cubic"])
def lab(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    if request.param not in AVAILABLE_ALGORITHMS.read_text().split():
        pytest.skip(f"the kernel does not have {request.param}")
    topology = parse_topology(TOPOLOGY.format(algorithm=request.param))
    with create_lab(topology, tmp_path_factory.mktemp(request.param)) as cluster:
        try:
            asyncio.run(cluster.start())
            asyncio.run(cluster.move_leader("eu"))
            yield cluster
        finally:
            asyncio.run(cluster.close())


async def send(lab: Lab, region: str, request: oci.Request) -> httpx.Response:
    """Send a request from the host, whose links to the regions are not shaped, and require its success."""
    url = f"http://{lab[region].address}"
    async with httpx.AsyncClient(base_url=url, timeout=120, trust_env=False, verify=NO_TLS) as client:
        response = await oci.send(client, request)
    assert response.status_code == request.success, f"{request} in {region}: {response.text}"
    return response


async def push_layers(lab: Lab, region: str, sizes: Sequence[int]) -> list[bytes]:
    layers = [os.urandom(size) for size in sizes]
    await asyncio.gather(*(send(lab, region, oci.post_blob(REPOSITORY, layer)) for layer in layers))
    return layers


async def pull_in_turn(lab: Lab, region: str, layers: Sequence[bytes]) -> None:
    for layer in layers:
        response = await send(lab, region, oci.get_blob(REPOSITORY, digest_of(layer)))
        assert digest_of(response.content) == digest_of(layer)


async def assert_ap_works_during(lab: Lab, transfers: Sequence[Awaitable[object]]) -> None:
    """Push to ap, probe its health and run `doctor` there while the transfers run."""
    broken_links = {region: len(node.events("raft_link_ended")) for region, node in lab.nodes.items()}
    before = lab.counters()["eu", "ap"]
    load = asyncio.gather(*transfers)

    async def keep_pushing() -> None:
        for number in count():
            config, layer = await push_layers(lab, "ap", [100, 1000])
            manifest = build_manifest(descriptor_of(config, CONFIG), [descriptor_of(layer, PLAIN_LAYER)])
            await send(lab, "ap", oci.put_manifest(REPOSITORY, f"v{number}", manifest))
            if load.done():
                return

    async def keep_probing() -> None:
        while not load.done():
            await send(lab, "ap", oci.Request("GET", "/healthz", 200))
            await asyncio.wait([load], timeout=0.5)

    async def ask_doctor() -> None:
        await asyncio.wait([load], timeout=3)
        node = lab["ap"]
        result = await asyncio.to_thread(meridian, "doctor", cwd=node.directory)
        assert result.returncode == 0, result.stdout + result.stderr
        assert "cluster recover" not in result.stdout

    results = await asyncio.gather(load, keep_pushing(), keep_probing(), ask_doctor(), return_exceptions=True)
    assert [result for result in results if isinstance(result, BaseException)] == []
    assert {region: len(node.events("raft_link_ended")) for region, node in lab.nodes.items()} == broken_links

    # Without a window, pulls with BBR lose a fifth of the packets. The log often survives that, but only by chance.
    after = lab.counters()["eu", "ap"]
    dropped = (after.dropped or 0) - (before.dropped or 0)
    assert dropped < 0.1 * ((after.packets or 0) - (before.packets or 0))


async def test_pulls_of_large_layers(lab: Lab) -> None:
    layers = await push_layers(lab, "eu", [15 * MB] * 3)
    await assert_ap_works_during(lab, [pull_in_turn(lab, "ap", [layer]) for layer in layers])


async def test_pulls_of_small_layers_in_stripes(lab: Lab) -> None:
    layers = await push_layers(lab, "eu", [2 * MB] * 8)
    await assert_ap_works_during(lab, [pull_in_turn(lab, "ap", layers[start::4]) for start in range(4)])


@pytest.mark.parametrize("region", ["ap", "eu"])
async def test_small_pushes_with_their_second_copies(lab: Lab, region: str) -> None:
    """The copies fill the link from ap or to it, because us may not have them."""
    repository = f"small-{region}/app"
    rules = {"DurabilityRule": {"copies": 2}, "ResidencyRule": {"denied_regions": ["us"]}}
    resources = [
        {"kind": kind, "name": f"small-{region}", "spec": {"repositories": [repository], **spec}}
        for kind, spec in rules.items()
    ]
    with lab["eu"].api_client() as api:
        api.post("/apply", json={"resources": resources}).raise_for_status()

    async def push_images(pusher: int) -> None:
        for number in range(4):
            config, *layers = blobs = [os.urandom(size) for size in (100, *[200_000] * 5)]
            await asyncio.gather(*(send(lab, region, oci.post_blob(repository, blob)) for blob in blobs))
            manifest = build_manifest(
                descriptor_of(config, CONFIG), [descriptor_of(layer, PLAIN_LAYER) for layer in layers]
            )
            response = await send(lab, region, oci.put_manifest(repository, f"v{pusher}-{number}", manifest))
            assert "warning" not in response.headers

    await assert_ap_works_during(lab, [push_images(pusher) for pusher in range(5)])


async def test_forwarded_uploads(lab: Lab) -> None:
    async def upload_through_ap(layer: bytes) -> None:
        started = await send(lab, "eu", oci.start_upload(REPOSITORY))
        await send(lab, "ap", oci.finish_upload(upload_path(started), digest_of(layer), layer))

    await assert_ap_works_during(lab, [upload_through_ap(os.urandom(MB * 3 // 2)) for _ in range(12)])
