"""The pull-through cache in three regions, with real clients and real upstreams."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Barrier

import httpx
import pytest

from bench.harness import servers
from chaos.harness.access import call
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from consensus.system import clock
from node.features.external.upstreams.messages import POLL_SECONDS
from node.runtime.faults import Fault, FaultFile, FaultType
from replication.timing import RESPONSE_SECONDS
from tests.clients.containerd import Ctr
from tests.clients.containerd import ctr as ctr
from tests.clients.layouts import Layout
from tests.clients.workspace import Workspace
from tests.support.content import MIB
from tests.support.distribution.origin import ALLOW_LOOPBACK, Origin, get_manifest, is_stored, new_image, pull
from tests.support.distribution.proxy import faulty_proxy
from tests.support.distribution.servers import PASSWORD, USERNAME, distribution_with_tokens, running_registry
from tests.support.nodes import blobs_at, frozen_child, wait_until_ready
from tests.support.oci_client import read_at_least
from tests.support.regions import AP, EU, US, IsolatedRegions, isolated_regions
from tests.support.security.remote import apply_resource
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

HOSTS_TOML = """
server = "http://{upstream}"
[host."http://{mirror}"]
capabilities = ["pull", "resolve"]
"""
REGISTRIES_CONF = """
[[registry]]
location = "registry.invalid"
[[registry.mirror]]
location = "{mirror}"
insecure = true
"""


@pytest.fixture(scope="module")
def regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedRegions]:
    with isolated_regions(tmp_path_factory.mktemp("regions"), ALLOW_LOOPBACK) as running:
        yield running


@pytest.fixture
def workspace(regions: IsolatedRegions, tmp_path: Path) -> Workspace:
    return Workspace(tmp_path / "home", regions.nodes[EU].address)


def test_thirty_clients_cause_one_download_per_layer(regions: IsolatedRegions, origin: Origin) -> None:
    origin.apply(regions.nodes[EU], timeout="1m")  # A pause that exceeded it would cause a second request.
    image = origin.publish("v1", new_image(1000, MIB, 12 * MIB))
    large, streaming = image.blobs[-1], Barrier(30, origin.proxy.resume.set)
    origin.proxy.fault, origin.proxy.only = "pause", digest_of(large)

    def pull_from(number: int) -> str:
        with regions.nodes[number % 3].client() as client:
            assert get_manifest(client, origin.cached, "v1").content == image.manifest
            with client.stream("GET", f"/v2/{origin.cached}/blobs/{digest_of(large)}") as response:
                start = read_at_least(chunks := response.iter_raw(), MIB)
                streaming.wait(45)  # The upstream continues only after every client has received some bytes.
                assert digest_of(start + b"".join(chunks)) == digest_of(large)
            return pull(client, origin.cached, "v1")

    with ThreadPoolExecutor(30) as pool:
        assert set(pool.map(pull_from, range(30))) == {image.digest}
    assert [origin.proxy.count("GET", digest_of(each)) for each in image.blobs] == [1] * 4
    assert origin.proxy.count("GET", "/manifests/") == 1


def test_range_reaches_another_region_before_the_download_does(regions: IsolatedRegions, origin: Origin) -> None:
    origin.apply(regions.nodes[EU], regions=["ap"], timeout="1m")
    layer = origin.publish("v1", new_image(8 * MIB)).blobs[1]
    origin.proxy.fault, origin.proxy.only = "pause", digest_of(layer)
    path = f"/v2/{origin.cached}/blobs/{digest_of(layer)}"
    assert regions.clients[EU].get(path, headers={"range": f"bytes=-{3 * MIB}"}).content == layer[-3 * MIB :]


def test_response_survives_a_late_reply_of_the_fetching_member(regions: IsolatedRegions, origin: Origin) -> None:
    origin.apply(regions.nodes[EU], regions=["ap"], timeout="1m")
    layer = origin.publish("v1", new_image(4 * MIB)).blobs[1]
    origin.proxy.fault = "pause"
    origin.proxy.only = digest_of(layer)
    fetching_gateway = regions.nodes[AP].child_pid("gateway-0")

    with regions.clients[EU].stream("GET", f"/v2/{origin.cached}/blobs/{digest_of(layer)}") as response:
        chunks = response.iter_raw()
        start = read_at_least(chunks, MIB)
        with frozen_child(fetching_gateway):
            time.sleep(POLL_SECONDS + RESPONSE_SECONDS + 1)  # The length of the fault: one call times out.
        origin.proxy.resume.set()
        assert digest_of(start + b"".join(chunks)) == digest_of(layer)


@pytest.mark.parametrize("product", ["distribution", pytest.param("zot", marks=pytest.mark.slow)])
def test_containerd_podman_and_crane_pull_through(
    regions: IsolatedRegions, workspace: Workspace, ctr: Ctr, product: str, tmp_path: Path
) -> None:
    layout, (eu, us, ap) = Layout(tmp_path / "layout"), regions.nodes
    digests = {name: layout.tag(name, layout.add_index(seed=name + product)) for name in ("ctr", "podman", "crane")}
    started = (
        distribution_with_tokens(tmp_path) if product == "distribution" else running_registry(servers.ZOT, tmp_path)
    )
    with started as address, faulty_proxy(address) as proxy:
        for name in digests:
            options = ("--all", "--preserve-digests", "--dest-tls-verify=false", f"--dest-creds={USERNAME}:{PASSWORD}")
            workspace.run(
                "skopeo", "copy", *options, f"oci:{layout.directory}:{name}", f"docker://{address}/library/{name}:v1"
            )
        apply_resource(eu, "Upstream", product, url=proxy.url, prefix=product, username=USERNAME, password=PASSWORD)
        (hosts := tmp_path / "hosts" / proxy.address).mkdir(parents=True)
        (hosts / "hosts.toml").write_text(HOSTS_TOML.format(upstream="127.0.0.1:1", mirror=us.address))
        with (workspace.directory / ".config/containers/registries.conf").open("a") as file:
            file.write(REGISTRIES_CONF.format(mirror=f"{ap.address}/{product}"))

        assert digests["ctr"] in ctr("images", "pull", f"--hosts-dir={hosts.parent}", f"{proxy.address}/library/ctr:v1")
        workspace.run("podman", "pull", "registry.invalid/library/podman:v1")
        (pulled,) = json.loads(workspace.run("podman", "image", "inspect", "registry.invalid/library/podman:v1"))
        assert f"registry.invalid/library/podman@{digests['podman']}" in pulled["RepoDigests"]
        workspace.run("crane", "pull", "--format=oci", f"{eu.address}/{product}/library/crane:v1", tmp_path / "pulled")
        assert Layout(tmp_path / "pulled").tree(digests["crane"]) == layout.tree(digests["crane"])
        downloads = [path.split("/")[-1] for method, path, _ in proxy.requests if method == "GET" and "/blobs/" in path]
        assert len(downloads) == len(set(downloads))
    for name in digests:
        eventually(lambda name=name: is_stored(regions.clients[US], f"{product}/library/{name}", "v1"))  # type: ignore[misc]


def test_layers_stay_out_of_a_denied_region(regions: IsolatedRegions, origin: Origin) -> None:
    origin.apply(regions.nodes[EU], regions=["us", "ap"])
    apply_resource(regions.nodes[EU], "ResidencyRule", origin.name, repositories=[origin.cached], denied_regions=["us"])
    layer = digest_of(origin.publish("v1").blobs[1])
    assert regions.clients[US].get(f"/v2/{origin.cached}/blobs/{layer}").status_code == 403
    assert not origin.proxy.requests
    assert get_manifest(regions.clients[US], origin.cached, "v1").status_code == 403
    pull(regions.clients[EU], origin.cached, "v1")
    eventually(lambda: layer in blobs_at(regions.nodes[EU]))  # A client gets verified bytes before they are synced.
    assert [layer in blobs_at(node) for node in regions.nodes] == [True, False, True]


@contextmanager
def injected(node: NodeProcess, fault_type: FaultType) -> Iterator[None]:
    file = FaultFile(node.runtime_dir)
    deadline = clock.boottime() + 300
    file.write(Fault(faults=(fault_type,), seconds=300, delay_ms=0, actor="test", members=(), deadline=deadline))
    try:
        yield
    finally:
        file.write(None)


def test_another_member_fetches_while_the_store_of_the_first_fails(regions: IsolatedRegions, origin: Origin) -> None:
    ap = regions.nodes[AP]
    origin.apply(regions.nodes[EU], regions=["ap", "us"])
    image = origin.publish("v1")
    with injected(ap, "store-outage"):
        eventually(lambda: ap.admin("/readyz").json()["store"] != "ok")
        assert pull(regions.clients[EU], origin.cached, "v1") == image.digest
    eventually(lambda: ap.admin("/readyz").json()["store"] == "ok")


def test_status_lists_the_images_that_only_a_failed_store_has(regions: IsolatedRegions, origin: Origin) -> None:
    eu, ap = regions.nodes[EU], regions.nodes[AP]
    origin.apply(eu, regions=["ap"])
    origin.publish("v1")
    pull(regions.clients[AP], origin.cached, "v1")

    def states() -> list[str]:
        images = eu.api("/cluster/blobs").raise_for_status().json()["images"]
        return [image["state"] for image in images if image["repository"] == origin.cached]

    with injected(ap, "store-outage"):
        eventually(lambda: states() == ["unreachable"])
    eventually(lambda: states() == [])
    eventually(lambda: ap.admin("/readyz").json()["store"] == "ok")


def test_member_without_a_quorum_gives_that_as_the_reason(regions: IsolatedRegions, origin: Origin) -> None:
    eu = regions.nodes[EU]
    origin.apply(eu, regions=["eu"])
    origin.publish("v1")
    with injected(eu, "isolate"):
        eventually(lambda: regions.clients[EU].get("/healthz").status_code == 503)
        response = get_manifest(regions.clients[EU], origin.cached, "v1")
        assert response.status_code == 503
        assert "no quorum" in response.text
    wait_until_ready(*regions.nodes)
    assert not eu.events("rpc_failed")


def test_another_member_takes_over_from_one_that_is_killed(regions: IsolatedRegions, origin: Origin) -> None:
    origin.apply(regions.nodes[EU], regions=["ap", "us"], timeout="1m")
    image, client = origin.publish("v1", new_image(12 * MIB)), regions.clients[EU]
    origin.proxy.fault, origin.proxy.only = "pause", digest_of(image.blobs[1])
    with ExitStack() as stack:
        response = stack.enter_context(client.stream("GET", f"/v2/{origin.cached}/blobs/{origin.proxy.only}"))
        read_at_least(chunks := response.iter_raw(), MIB)
        regions.nodes[AP].kill()
        stack.callback(regions.start, AP)
        with pytest.raises(httpx.RemoteProtocolError):
            b"".join(chunks)
        origin.proxy.fault = ""
        eventually(lambda: get_manifest(client, origin.cached, "v1").is_success)
        eventually(lambda: client.head(f"/v2/{origin.cached}/blobs/{origin.proxy.only}").is_success)
        eventually(lambda: is_stored(client, origin.cached, "v1"))
        assert pull(client, origin.cached, "v1") == image.digest
        statuses = {each["name"]: each for each in call(regions.nodes[EU], "GET", "/upstreams")["items"]}
        assert statuses[origin.name]["member"] == "us-1"
