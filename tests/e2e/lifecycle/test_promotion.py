"""Promotions in three regions: atomicity, replication, durability and signatures."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle
from pathlib import Path
from threading import Event

import httpx
import pytest

from chaos.harness.images import build_manifest, descriptor_of, digest_of
from tests.clients.workspace import Workspace
from tests.support.cli import succeeds
from tests.support.content import noise
from tests.support.management import document
from tests.support.nodes import blobs_at, set_policy
from tests.support.oci_client import push_blob, push_image, push_layers, push_manifest, retry_on_503
from tests.support.regions import AP, EU, US, IsolatedRegions, isolated_regions
from tests.support.waiting import eventually

ROUNDS = 20


@pytest.fixture(scope="module")
def regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedRegions]:
    with isolated_regions(tmp_path_factory.mktemp("regions")) as running:
        yield running


def promote(regions: IsolatedRegions, region: int, targets: dict[str, str]) -> httpx.Response:
    images = [{"source": source, "target": target} for source, target in targets.items()]
    return regions.clients[region].post("/api/v1/promotions", json={"images": images})


def test_no_reader_sees_half_of_a_promotion(regions: IsolatedRegions) -> None:
    """Each promotion raises two tags to the same number, so a later read never has a lower number than an earlier."""
    for name in ("api", "web"):
        push_blob(regions.clients[EU], b"{}", f"stage/{name}")
        for number in range(ROUNDS):
            manifest = build_manifest(descriptor_of(b"{}"), [], annotations={"name": name, "number": str(number)})
            push_manifest(regions.clients[EU], f"v{number}", manifest, f"stage/{name}")
    done = Event()

    def read(first: int) -> list[int]:
        # Every sequence reads both tags in both orders, within one region and across two.
        other, numbers = (first + 1) % 3, []
        steps = cycle([(first, "api"), (first, "web"), (first, "api"), (other, "web"), (first, "api"), (other, "web")])
        while not done.is_set():
            region, name = next(steps)
            response = retry_on_503(lambda: regions.clients[region].get(f"/v2/live/{name}/manifests/stable"))  # noqa: B023
            assert response.status_code in (200, 404)
            if "meridian-stale" not in response.headers:
                numbers.append(int(response.json()["annotations"]["number"]) if response.is_success else -1)
        return numbers

    with ThreadPoolExecutor(3) as pool:
        readers = [pool.submit(read, region) for region in (EU, US, AP)]
        try:
            for number in range(ROUNDS):
                targets = {f"stage/{name}:v{number}": f"live/{name}:stable" for name in ("api", "web")}
                retry_on_503(lambda: promote(regions, number % 3, targets)).raise_for_status()  # noqa: B023
        finally:
            done.set()
    for numbers in (each.result() for each in readers):
        assert numbers == sorted(numbers)
        assert len({*numbers}) > 5


def test_target_gets_its_durable_copies_and_its_replicas(regions: IsolatedRegions) -> None:
    eu, us, ap = regions.nodes
    layers = [push_layers(regions.clients[EU], f"v{n}", noise(5000, n), repository="build/app") for n in range(2)]
    set_policy(
        eu,
        durability=[{"repositories": ["durable/**"], "copies": 3}, {"repositories": ["impossible/**"], "copies": 4}],
        rules=[{"name": "mirror", "repositories": ["mirror/**"], "regions": ["ap"]}],
    )
    refused = promote(regions, US, {"build/app:v0": "impossible/app"})
    assert (refused.status_code, refused.headers["retry-after"]) == (503, "1")
    assert "durability rule of impossible/app" in refused.text
    assert regions.get(US, "v0", "impossible/app") is None
    retry_on_503(lambda: promote(regions, US, {"build/app:v0": "durable/app"})).raise_for_status()
    assert layers[0] <= blobs_at(us) & blobs_at(ap)
    retry_on_503(lambda: promote(regions, US, {"build/app:v1": "mirror/app"})).raise_for_status()
    eventually(lambda: layers[1] <= blobs_at(ap))


@pytest.mark.slow
def test_immutable_image_is_signed_twice_and_verifies_after_promotion(regions: IsolatedRegions, tmp_path: Path) -> None:
    rule = document("ImmutabilityRule", "all", {"repositories": ["signed/**", "prod/**"]})
    regions.nodes[EU].api("/apply", {"resources": [rule]}).raise_for_status()
    digest = digest_of(push_image(regions.clients[EU], "v1", "signed/app"))
    workspace = Workspace(tmp_path / "home", regions.nodes[EU].address)
    workspace.run("cosign", "generate-key-pair")
    workspace.run("cosign", "signing-config", "create", "--out=config.json")
    workspace.run("cosign", "trusted-root", "create", "--out=root.json")
    sign = ("cosign", "sign", "--yes", "--key=cosign.key", f"{workspace.registry}/signed/app@{digest}")
    verify = (
        "cosign",
        "verify",
        "--key=cosign.pub",
        "--insecure-ignore-tlog",
        f"{regions.nodes[AP].address}/prod/app:v1",
    )
    as_tag = ("--new-bundle-format=false", "--use-signing-config=false", "--tlog-upload=false")
    for number in range(2):
        workspace.run(*sign, "--trusted-root=root.json", "--signing-config=config.json")
        workspace.run(*sign, *as_tag, f"--annotations=number={number}")

    server = f"--server=http://{regions.nodes[US].address}"
    (image,) = json.loads(succeeds(tmp_path, "promote", "signed/app:v1", "--to=prod/", "--json", server))["images"]
    assert (image["target"], image["digest"], image["attachments"]) == ("prod/app", digest, 3)
    for option in ("--trusted-root=root.json", "--new-bundle-format=false"):
        verified = json.loads(workspace.run(*verify, option))
        assert [each["critical"]["image"]["docker-manifest-digest"] for each in verified] == [digest] * 2
    retagged = succeeds(tmp_path, "promote", f"prod/app@{digest}", "--to=prod/app:a", "--tag=b", server)
    assert [line.split()[2] for line in retagged.splitlines()] == ["TAG", "a", "b", "image"]
