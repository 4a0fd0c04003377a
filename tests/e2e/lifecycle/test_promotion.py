"""Promotions and renames in three regions: atomicity, replication, durability and signatures."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count, cycle
from pathlib import Path
from threading import Event

import httpx
import pytest

from chaos.harness import oci
from chaos.harness.images import build_manifest, descriptor_of, digest_of
from tests.clients.workspace import Workspace
from tests.support.cli import succeeds
from tests.support.content import noise
from tests.support.management import document
from tests.support.nodes import blobs_at, set_policy
from tests.support.oci_client import push_blob, push_image, push_layers, push_manifest, retry_on_503
from tests.support.regions import AP, EU, US, IsolatedRegions, isolated_regions
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ROUNDS = 20


@pytest.fixture(scope="module")
def regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedRegions]:
    with isolated_regions(tmp_path_factory.mktemp("regions")) as running:
        yield running


def promote(regions: IsolatedRegions, region: int, targets: dict[str, str]) -> httpx.Response:
    images = [{"source": source, "target": target} for source, target in targets.items()]
    return regions.clients[region].post("/api/v1/promotions", json={"images": images})


def try_push(client: httpx.Client, repository: str, tag: str) -> bool:
    """Push an image whose blobs derive from its tag. The only allowed failure is that a rename has moved a blob."""
    config, layer = blobs_of(tag)
    for blob in (config, layer):
        push_blob(client, blob, repository)
    request = oci.put_manifest(repository, tag, build_manifest(descriptor_of(config), [descriptor_of(layer)]))
    response = retry_on_503(lambda: oci.send(client, request))
    assert response.is_success or "MANIFEST_BLOB_UNKNOWN" in response.text, response.text
    return response.is_success


def blobs_of(tag: str) -> tuple[bytes, bytes]:
    return json.dumps({"tag": tag}).encode(), noise(2000, tag)


def test_renames_that_race_with_pushes_in_three_regions_lose_nothing(regions: IsolatedRegions) -> None:
    """Every region keeps pushing to one name, from which the repository is renamed again and again."""
    names = ["race/app"]
    outcomes: dict[str, bool] = {}
    done = Event()

    def push_repeatedly(region: int) -> None:
        numbers = count()
        while not done.is_set():
            tag = f"r{region}-{next(numbers)}"
            outcomes[tag] = try_push(regions.clients[region], "race/app", tag)

    def get(region: int, path: str) -> httpx.Response:
        return retry_on_503(lambda: regions.clients[region].get(f"/v2/{path}"))

    def rename(region: int, target: str) -> None:
        tag = eventually(lambda: get(region, "race/app/tags/list").json().get("tags"))[0]
        for reader in (EU, US, AP):  # This fills their caches.
            assert get(reader, f"race/app/manifests/{tag}").is_success
        path = "/api/v1/repository-renames/race/app"
        retry_on_503(lambda: regions.clients[region].post(path, json={"target": target})).raise_for_status()
        for reader in (EU, US, AP):
            assert get(reader, f"race/app/manifests/{tag}").status_code == 404
            assert get(reader, f"{target}/manifests/{tag}").is_success

    with ThreadPoolExecutor(3) as pool:
        pushers = [pool.submit(push_repeatedly, region) for region in (EU, US, AP)]
        try:
            for number, project in enumerate(["race", "moved"] * 3):
                names.append(f"{project}/app-{number}")
                rename(number % 3, names[-1])
        finally:
            done.set()
    for pusher in pushers:
        pusher.result()

    found = [(name, tag) for name in names for tag in get(EU, f"{name}/tags/list").json().get("tags", ())]
    assert sorted(tag for _, tag in found) == sorted(tag for tag, is_accepted in outcomes.items() if is_accepted)
    for region, (name, tag) in zip(cycle((EU, US, AP)), found):
        for blob in blobs_of(tag):
            assert get(region, f"{name}/blobs/{digest_of(blob)}").content == blob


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
        durability=[
            {"repositories": ["durable/**"], "copies": 3, "wait_on_push": True},
            {"repositories": ["impossible/**"], "copies": 4, "wait_on_push": True},
        ],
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

    def push_and_rename(target: str) -> set[str]:
        blobs = push_layers(regions.clients[EU], "v1", noise(5000, target), repository="build/new")
        path = "/api/v1/repository-renames/build/new"
        retry_on_503(lambda: regions.clients[US].post(path, json={"target": target})).raise_for_status()
        return blobs

    replicated = push_and_rename("mirror/renamed")
    eventually(lambda: replicated <= blobs_at(ap))


def test_immutable_image_is_signed_twice_and_verifies_after_promotion(regions: IsolatedRegions, tmp_path: Path) -> None:
    rule = document("TagRule", "all", {"repositories": ["signed/**", "prod/**"], "immutable": ["*"]})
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
    (image,) = json.loads(succeeds(tmp_path, "image", "promote", "signed/app:v1", "--to=prod/", "--json", server))[
        "images"
    ]
    assert (image["target"], image["digest"], image["attachments"]) == ("prod/app", digest, 3)
    for option in ("--trusted-root=root.json", "--new-bundle-format=false"):
        verified = json.loads(workspace.run(*verify, option))
        assert [each["critical"]["image"]["docker-manifest-digest"] for each in verified] == [digest] * 2
    retagged = succeeds(tmp_path, "image", "promote", f"prod/app@{digest}", "--to=prod/app:a", "--tag=b", server)
    assert [line.split()[2] for line in retagged.splitlines()] == ["TAG", "a", "b", "image"]
