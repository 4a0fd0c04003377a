"""Real nodes mirror to Distribution, to zot and to each other."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from bench.harness import servers
from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import IMAGE_MANIFEST
from chaos.harness.node import NodeProcess
from tests.clients.workspace import Workspace
from tests.support.cli import succeeds
from tests.support.content import MIB, noise
from tests.support.distribution.proxy import faulty_proxy
from tests.support.distribution.servers import PASSWORD, USERNAME, distribution_with_tokens, running_registry
from tests.support.nodes import blobs_at, running_cluster, running_node, wait_until_ready
from tests.support.oci_client import retry_on_503
from tests.support.security.images import Pushable, image_of
from tests.support.security.remote import apply_resource, push
from tests.support.waiting import eventually

LOOPBACK: dict[str, Any] = {"outbound.allowed_networks": ["127.0.0.1/32"]}
MEMBERS = ("eu", "us", "ap")
COSIGN_FORMATS = {
    "bundle": (("--signing-config=config.json", "--trusted-root=root.json"), ("--trusted-root=root.json",)),
    "tag": (
        ("--use-signing-config=false", "--tlog-upload=false", "--new-bundle-format=false"),
        ("--new-bundle-format=false",),
    ),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    directory, settings = tmp_path_factory.mktemp("mirrors"), dict.fromkeys(MEMBERS, LOOPBACK)
    with running_cluster(directory, *MEMBERS, gateways=1, settings=settings) as running:
        yield running


@pytest.fixture(scope="module")
def zot(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with running_registry(servers.ZOT, tmp_path_factory.mktemp("zot")) as address:
        yield address


@pytest.fixture
def distribution(tmp_path: Path) -> Iterator[str]:
    with running_registry(servers.DOCKER_REGISTRY, tmp_path) as address:
        yield address


def push_image(node: NodeProcess, name: str, content: bytes = b"") -> Pushable:
    with node.client() as client:
        repository, tag = name.split(":")
        push(client, repository, image := image_of(content or name.encode()), tag)
    return image


def digest_at(address: str, name: str) -> str | None:
    url = f"http://{address}/v2/{name.replace(':', '/manifests/')}"
    return httpx.head(url, headers={"accept": IMAGE_MANIFEST}).headers.get("docker-content-digest")  # type: ignore[no-any-return]


def status(node: NodeProcess, name: str) -> dict[str, Any]:
    return next((each for each in node.api("/mirrors").json().get("items", ()) if each["name"] == name), {})


def check_signatures_verify(node: NodeProcess, target: str, directory: Path, **credentials: str) -> None:
    """Sign mirrored images in both of cosign's formats, and verify the signatures in the target."""
    workspace = Workspace(directory, target, {"COSIGN_PASSWORD": ""})
    workspace.store_credentials((USERNAME, PASSWORD) if credentials else None)
    workspace.run("cosign", "generate-key-pair")
    workspace.run("cosign", "signing-config", "create", "--out=config.json")
    workspace.run("cosign", "trusted-root", "create", "--out=root.json")
    spec = {"url": f"http://{target}", "repositories": ["signed/*"], "tags": ["v*"], "prefix": "copies"}
    apply_resource(node, "Mirror", "signed", **spec, **credentials)
    for form, (signing, verifying) in COSIGN_FORMATS.items():
        push_image(node, name := f"signed/{form}:v1")
        verify = (
            "cosign",
            "verify",
            "--key=cosign.pub",
            "--insecure-ignore-tlog",
            *verifying,
            f"{target}/copies/{name}",
        )
        eventually(lambda: "no signatures found" in workspace.run_unchecked(*verify).stderr)  # noqa: B023
        workspace.run("cosign", "sign", "--yes", "--key=cosign.key", *signing, f"{node.address}/{name}")
        eventually(lambda: workspace.run_unchecked(*verify).returncode == 0)  # noqa: B023


@pytest.mark.slow
def test_cosign_verifies_in_distribution_and_the_command_shows_the_mirrors(tmp_path: Path) -> None:
    with (
        running_node(tmp_path / "node", gateways=1, settings=LOOPBACK) as node,
        distribution_with_tokens(tmp_path / "target") as target,
    ):
        spec = {"url": f"http://{target}", "repositories": ["signed/tag"], "username": USERNAME}
        apply_resource(node, "Mirror", "locked", **spec, password="wrong-password")
        check_signatures_verify(node, target, tmp_path / "home", username=USERNAME, password=PASSWORD)
        eventually(lambda: [status(node, name)["state"] for name in ("locked", "signed")] == ["failing", "ok"])
        text = succeeds(node.directory, "get", "mirrors")
        assert "image: signed/tag:v1; reason: the target refused the login with 401" in " ".join(text.split())
        assert (
            json.loads(succeeds(node.directory, "get", "mirrors", "--json"))[1]["state"]["target"] == f"{target}/copies"
        )
        page = httpx.get(f"http://{node.address}/ui/policies/registries").text
        assert "signed/tag:v1" in page


@pytest.mark.slow
def test_cosign_verifies_in_zot(cluster: ProcessCluster, zot: str, tmp_path: Path) -> None:
    check_signatures_verify(cluster["eu"], zot, tmp_path / "home")


@pytest.mark.slow
def test_leader_kills_and_an_outage_lose_no_image_and_no_deletion(cluster: ProcessCluster, zot: str) -> None:
    expected: dict[str, str | None] = {}
    moves: list[str] = []
    seen: list[str] = []

    def kill_leader_while_pushing(number: int) -> None:
        leader = asyncio.run(cluster.leader())
        survivor = next(node for name, node in cluster.nodes.items() if name != leader)
        for index in range(8):
            if index == 4:
                cluster[leader].kill()
            name = f"kills/app:v{number}.{index}"
            expected[name] = push_image(survivor, name, noise(2 * MIB, name)).digest
            moves.append(push_image(survivor, "kills/app:latest", name.encode()).digest)
            seen.extend(filter(None, [digest_at(zot, "kills/app:latest")]))
        cluster[leader].start()
        wait_until_ready(cluster[leader])

    def has_converged() -> bool:
        seen.extend(filter(None, [digest_at(zot, "kills/app:latest")]))
        return seen[-1:] == moves[-1:] and all(digest_at(zot, name) == each for name, each in expected.items())

    with faulty_proxy(zot) as proxy:
        apply_resource(cluster["eu"], "Mirror", "kills", url=proxy.url, repositories=["kills/*"], delete_tags=True)
        kill_leader_while_pushing(1)
        eventually(has_converged)
        proxy.fault = "down"
        with cluster["eu"].client() as client, httpx.Client(base_url=f"http://{zot}") as direct:
            expected["kills/app:v1.1"] = push(direct, "kills/app", image_of(b"not from the mirror"), "v1.1")
            expected["kills/app:v1.0"] = None
            for tag in ("v1.0", "v1.1"):
                retry_on_503(lambda: client.delete(f"/v2/kills/app/manifests/{tag}")).raise_for_status()  # noqa: B023
        kill_leader_while_pushing(2)
        eventually(lambda: status(cluster["eu"], "kills").get("state") == "failing")
        proxy.fault = ""
        kill_leader_while_pushing(3)
        eventually(lambda: status(cluster["eu"], "kills").get("state") == "ok")
        eventually(has_converged)
    assert seen == sorted(seen, key=moves.index)


def test_layers_do_not_pass_through_a_leader_in_a_denied_region(cluster: ProcessCluster, distribution: str) -> None:
    leader = asyncio.run(cluster.leader())
    pushed, sending = (name for name in MEMBERS if name != leader)
    apply_resource(cluster[leader], "ResidencyRule", "home", repositories=["home/*"], denied_regions=[leader])
    apply_resource(
        cluster[leader], "Mirror", "home", url=f"http://{distribution}", repositories=["home/*"], region=sending
    )
    before = blobs_at(cluster[leader])
    image = push_image(cluster[pushed], "home/app:v1")
    eventually(lambda: digest_at(distribution, "home/app:v1") == image.digest)
    assert status(cluster[leader], "home")["member"] == sending
    assert json.loads(image.manifest)["layers"][0]["digest"] not in blobs_at(cluster[leader]) - before


@pytest.mark.slow
def test_another_member_of_the_region_takes_over(tmp_path: Path, zot: str) -> None:
    names = ("eu-1", "eu-2", "us-1")
    settings = {name: LOOPBACK | {"node.region": name[:2]} for name in names}
    with running_cluster(tmp_path, *names, gateways=1, settings=settings) as cluster:
        node = cluster["us-1"]
        apply_resource(node, "Mirror", "pair", url=f"http://{zot}", repositories=["pair"], region="eu")
        eventually(lambda: status(node, "pair").get("member") == "eu-1")
        cluster["eu-1"].kill()
        image = push_image(node, "pair:v1")
        eventually(lambda: digest_at(zot, "pair:v1") == image.digest)
        cluster["eu-1"].start()
        eventually(lambda: "meridian_mirror_failing_seconds{" not in cluster["eu-2"].admin("/metrics").text)
        eventually(lambda: status(node, "pair").get("member") == "eu-1")


@pytest.mark.slow
@pytest.mark.parametrize("prefix", [pytest.param("", marks=pytest.mark.slow), "copies"])
def test_two_registries_that_mirror_to_each_other_do_not_loop(tmp_path: Path, prefix: str) -> None:
    with (
        running_node(tmp_path / "a", gateways=1, settings=LOOPBACK) as first,
        running_node(tmp_path / "b", gateways=1, settings=LOOPBACK) as second,
    ):
        pairs = {"a": (first, second), "b": (second, first)}
        for source, target in pairs.values():
            spec = {"url": f"http://{target.address}", "repositories": ["**"], "prefix": prefix, "delete_tags": True}
            apply_resource(source, "Mirror", "peer", **spec)
        for number in range(10):
            images = {name: push_image(pair[0], f"{name}:latest", b"%d" % number) for name, pair in pairs.items()}
        for name, (source, target) in pairs.items():
            copy = f"{prefix}/{name}:latest".removeprefix("/")
            eventually(lambda: digest_at(target.address, copy) == images[name].digest)  # noqa: B023
            eventually(lambda: status(target, "peer").items() >= {("state", "ok"), ("skipped", 1)})  # noqa: B023
            assert digest_at(source.address, f"{name}:latest") == images[name].digest
        for node in (first, second):
            assert len(httpx.get(f"http://{node.address}/v2/_catalog").json()["repositories"]) == 2
