"""Immutable tags and quotas in three regions that race, and what real clients show when they are refused."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from threading import Barrier
from typing import Any

import httpx
import pytest

from chaos.harness.images import IMAGE_MANIFEST, build_manifest, descriptor_of, digest_of
from tests.clients.layouts import Layer, Layout
from tests.clients.workspace import Workspace
from tests.support.cli import succeeds
from tests.support.content import MIB, noise
from tests.support.management import document
from tests.support.oci_client import push_blob, retry_on_503
from tests.support.regions import IsolatedRegions, isolated_regions
from tests.support.waiting import eventually

CONFIG = b"{}"


@pytest.fixture(scope="module")
def regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedRegions]:
    with isolated_regions(tmp_path_factory.mktemp("regions")) as running:
        yield running


def apply_rule(regions: IsolatedRegions, kind: str, name: str, **spec: Any) -> None:
    """Apply a resource to the repositories below its own name."""
    if kind != "Quota":
        spec["repositories"] = [f"{name}/**"]
    request = {"resources": [document(kind, name, spec)]}
    retry_on_503(lambda: regions.nodes[0].api("/apply", request)).raise_for_status()


def put(client: httpx.Client, repository: str, tag: str, content: bytes) -> int:
    """Return the registry's decision on a push. A request that an overloaded log has not taken is sent again."""
    headers = {"content-type": IMAGE_MANIFEST}
    send = partial(client.put, f"/v2/{repository}/manifests/{tag}", content=content, headers=headers)
    statuses: list[int] = []

    def is_decided() -> bool:
        response = retry_on_503(send)
        statuses.append(response.status_code)
        return not (response.status_code == 429 and "retry-after" in response.headers)

    eventually(is_decided, poll_seconds=1)
    return statuses[-1]


def test_exactly_one_region_wins_each_race_for_an_immutable_tag(regions: IsolatedRegions) -> None:
    apply_rule(regions, "TagRule", "race", immutable=["*"])
    push_blob(regions.clients[0], CONFIG, "race/app")
    start = Barrier(3)

    def race(tag: str, client: httpx.Client, content: bytes) -> int:
        start.wait()
        return put(client, "race/app", tag, content)

    with ThreadPoolExecutor(3) as pool:
        for tag in (f"v{number}" for number in range(15)):
            contents = [build_manifest(descriptor_of(CONFIG), [], annotations={tag: name}) for name in "abc"]
            statuses = [*pool.map(partial(race, tag), regions.clients, contents)]
            assert sorted(statuses) == [201, 403, 403]
            assert {regions.get(region, tag, "race/app") for region in range(3)} == {contents[statuses.index(201)]}


def test_parallel_pushes_never_exceed_a_quota(regions: IsolatedRegions, tmp_path: Path) -> None:
    pushes = 24
    limit = 51_200  # The 92,000 bytes of layers may wait for their manifests, because that is less than twice this.
    shared = noise(20_000)
    apply_rule(regions, "Quota", "limited", max_bytes=limit)
    uploaded = Barrier(pushes)

    def push(number: int) -> int:
        repository, layers = f"limited/app{number % 2}", (shared, noise(3000, number))
        with regions.nodes[number % 3].client() as client:
            for blob in (CONFIG, *layers):
                push_blob(client, blob, repository)
            uploaded.wait(120)  # Every push passes the early checks, so the state machine has to decide.
            manifest = build_manifest(descriptor_of(CONFIG), [*map(descriptor_of, layers)])
            return put(client, repository, f"v{number}", manifest)

    with ThreadPoolExecutor(pushes) as pool:
        statuses = [*pool.map(push, range(pushes))]
    sizes, tags = {}, 0
    for repository in (f"limited/app{number}" for number in range(2)):
        for tag in regions.clients[1].get(f"/v2/{repository}/tags/list").json()["tags"]:
            content = regions.get(2, tag, repository) or b""
            manifest, tags = json.loads(content), tags + 1
            sizes[digest_of(content)] = len(content)
            sizes |= {each["digest"]: each["size"] for each in (manifest["config"], *manifest["layers"])}
    assert sorted(statuses) == [201] * tags + [403] * (pushes - tags)
    assert limit - 3000 - len(content) < sum(sizes.values()) <= limit  # No push that would fit was refused.
    for node in regions.nodes:
        (status,) = (each for each in node.api("/quotas").json()["items"] if each["name"] == "limited")
        assert (status["size_bytes"], status["tags"]) == (sum(sizes.values()), tags)
    server = f"--server=http://{regions.nodes[0].address}"
    assert "of 50.0 KiB" in succeeds(tmp_path, "get", "quotas", server)
    assert "allows 50.0 KiB" in succeeds(tmp_path, "repo", "show", "limited/app0:v1", server)
    series = 'meridian_quota_limit_bytes{quota="limited"} 51200'
    eventually(lambda: any(series in node.admin("/metrics").text for node in regions.nodes))


@pytest.mark.slow
@pytest.mark.parametrize("client", ["skopeo", "crane", "oras"])
@pytest.mark.parametrize(
    ("kind", "name", "spec", "message"),
    [
        ("TagRule", "named", {"allow": ["ci-*"]}, "TagRule named allows only"),
        ("Quota", "full", {"max_bytes": 0}, "quota of project full exceeded"),
        ("Quota", "small", {"max_bytes": MIB}, "quota of project small exceeded"),
    ],
)
def test_clients_show_the_refusal(  # noqa: PLR0917
    regions: IsolatedRegions, tmp_path: Path, client: str, kind: str, name: str, spec: dict[str, Any], message: str
) -> None:
    apply_rule(regions, kind, name, **spec)
    address, layout = regions.nodes[1].address, Layout(tmp_path / "layout")
    layout.tag("v1", layout.add_image(layers=[Layer(noise(30 * MIB), digest_of(b""))]))
    target = f"{address}/{name}/{client}:v1"
    arguments = {
        "skopeo": ("copy", f"oci:{tmp_path}/layout:v1", f"docker://{target}"),
        "crane": ("push", f"{tmp_path}/layout", target),
        "oras": ("cp", "--from-oci-layout", "--to-plain-http", f"{tmp_path}/layout:v1", target),
    }
    result = Workspace(tmp_path / "home", address).run_unchecked(client, *arguments[client])
    assert result.returncode
    assert message in result.stderr
    assert "retry" not in result.stderr.lower()
