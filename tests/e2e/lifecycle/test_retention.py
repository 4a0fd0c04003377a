"""Retention on three real regions: disk use, pulls in other regions, scheduled runs and purges."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from tests.support.cli import meridian, succeeds
from tests.support.content import noise
from tests.support.lifecycle.retention import policy
from tests.support.management import document
from tests.support.nodes import blobs_at, running_cluster, running_node, wait_until_ready
from tests.support.oci_client import push_image, push_layers, retry_on_503
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

NAMES = ("eu-1", "us-1", "ap-1")
LAYER_BYTES = 300_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with running_cluster(tmp_path_factory.mktemp("retention"), *NAMES, gateways=2) as running:
        yield running


def environment(node: NodeProcess) -> dict[str, str]:
    return {"MERIDIAN_SERVER": f"http://{node.setting('listen.address')}"}


def tags(node: NodeProcess, repository: str) -> list[str]:
    with node.client() as client:
        return list(retry_on_503(lambda: client.get(f"/v2/{repository}/tags/list")).json()["tags"])


def preview(node: NodeProcess, repository: str) -> dict[str, Any]:
    response = retry_on_503(lambda: node.api(f"retention/preview?repositories={repository}")).raise_for_status()
    return {row["tag"]: row for row in response.json()["items"]}


def test_last_pull_rule_sees_other_regions_and_waits_for_a_lost_one(cluster: ProcessCluster) -> None:
    eu, ap, repository = cluster["eu-1"], cluster["ap-1"], "pulls/app"
    with eu.client() as client:
        for tag in ("used", "idle"):
            push_image(client, tag, repository)
    with ap.client() as client:
        for _ in range(3):  # The later requests take the fast path.
            client.get(f"/v2/{repository}/manifests/used").raise_for_status()
    eu.apply(policy("pulls", repositories=[repository], keep_pulled_within="1s"))
    rows = preview(eu, repository)
    assert (bool(rows["used"]["last_pulled"]), rows["idle"]["last_pulled"]) == (True, None)
    cluster.kill(["ap-1"])
    try:
        eventually(lambda: preview(eu, repository)["idle"]["reason"].startswith("waiting for the pulls of region ap"))
        assert retry_on_503(lambda: eu.api("retention/runs", {"repositories": repository})).json()["id"] is None
    finally:
        ap.start()
        wait_until_ready(*cluster.nodes.values())
    eventually(lambda: preview(eu, repository)["idle"]["action"] == "remove")
    assert preview(eu, repository)["used"]["last_pulled"] == rows["used"]["last_pulled"]  # It has survived the kill.


def test_scheduled_run_holds_an_unusual_share_until_it_is_confirmed(cluster: ProcessCluster, tmp_path: Path) -> None:
    node = cluster["us-1"]
    with node.client() as client:
        for repository, count in (("ci/large", 12), ("ci/small", 2)):
            for number in range(count):
                push_image(client, f"b{number:02d}", repository)
    node.apply(document("RetentionPolicy", "ci", {"repositories": ["ci/**"], "keep_last": 1, "interval": "1s"}))
    eventually(lambda: tags(node, "ci/small") == ["b01"])
    held = 'meridian_retention_held{policy="ci"} 1.0'
    eventually(lambda: any(held in each.admin("/metrics").text for each in cluster.nodes.values()))
    assert "ci/large" in succeeds(tmp_path, "retention", "history", **environment(node))
    assert len(node.api("retention/runs").json()["items"]) == 1  # Later runs that only hold it again are not recorded.
    refused = meridian("retention", "run", "--repository", "ci/**", cwd=tmp_path, **environment(node))
    assert (refused.returncode, len(tags(node, "ci/large"))) == (1, 12)
    assert "11 of 12 tags" in refused.stderr
    arguments = ("retention", "run", "--repository", "ci/**", "--yes", "--json")
    run = json.loads(succeeds(tmp_path, *arguments, **environment(node)))
    assert [tags(each, "ci/large") for each in cluster.nodes.values()] == [["b11"]] * 3
    eventually(lambda: not any(held in each.admin("/metrics").text for each in cluster.nodes.values()))
    undone = succeeds(tmp_path, "retention", "undo", str(run["id"]), **environment(node))
    assert undone == "restored 11 tags and 11 manifests\n"


def test_purge_deletes_a_layer_from_every_disk_at_once(cluster: ProcessCluster, tmp_path: Path) -> None:
    secret, nodes = noise(LAYER_BYTES, "secret"), [*cluster.nodes.values()]
    with nodes[0].client() as client:
        push_layers(client, "v1", b"config", secret, repository="leak/app")
    for node in nodes:
        with node.client() as client:
            assert client.get(f"/v2/leak/app/blobs/{digest_of(secret)}").content == secret
    eventually(lambda: all(digest_of(secret) in blobs_at(node) for node in nodes))
    assert meridian("image", "purge", digest_of(secret), cwd=tmp_path, **environment(nodes[1])).returncode == 2
    assert "deleted permanently" in succeeds(
        tmp_path, "image", "purge", digest_of(secret), "--yes", **environment(nodes[1])
    )
    eventually(lambda: not any(digest_of(secret) in blobs_at(node) for node in nodes))


def test_pin_and_preview_commands(tmp_path: Path) -> None:
    with running_node(tmp_path, gateways=1) as node, node.client() as client:
        run = partial(succeeds, tmp_path, **environment(node))
        for tag in ("ci-1", "ci-2", "ci-3"):
            push_image(client, tag)
        node.apply(policy(keep_last=1))
        (pin,) = json.loads(run("image", "pin", "create", "team/app:ci-1", "--ttl", "2d", "--json"))["items"]
        *rows, total, hint = run("retention", "run", "--dry-run").splitlines()
        assert [row.split()[1] for row in rows if " keep " in row] == ["ci-1", "ci-3"]
        assert total.startswith("would remove 1 tag and 1 manifest, with up to ")
        assert run(*hint.partition(": meridian ")[2].split()).startswith("removed 1 tag and 1 manifest\n")
        run("image", "pin", "delete", pin["name"])
        assert json.loads(run("get", "pins", "--json")) == []


@pytest.mark.skipif(not shutil.which("skopeo"), reason="skopeo is not installed")
def test_disk_use_falls_in_every_region_after_the_window_and_the_grace_period(tmp_path: Path) -> None:
    def copy(source: str, target: str) -> None:
        options = (
            "--insecure-policy",
            "copy",
            "--src-tls-verify=false",
            "--dest-tls-verify=false",
            "--preserve-digests",
        )
        subprocess.run(["skopeo", *options, source, target], check=True, capture_output=True, timeout=60)

    def url(node: NodeProcess, image: str) -> str:
        return f"docker://{node.setting('listen.address')}/{image}"

    def disk_bytes(node: NodeProcess) -> int:
        return sum(file.stat().st_size for file in (node.data_dir / "blobs").rglob("*") if file.is_file())

    with (
        running_node(tmp_path / "source") as source,
        running_cluster(tmp_path, *NAMES, gateways=1) as cluster,
    ):
        nodes = [*cluster.nodes.values()]
        for number in range(5):
            with source.client() as client:
                push_layers(client, f"ci-{number}", b"{}", noise(LAYER_BYTES, "base"), noise(LAYER_BYTES, number))
            copy(url(source, f"team/app:ci-{number}"), url(nodes[number % 3], f"team/app:ci-{number}"))
            for node in nodes:
                copy(url(node, f"team/app:ci-{number}"), f"dir:{tmp_path / 'pulled'}")
        eventually(lambda: all(disk_bytes(node) >= 6 * LAYER_BYTES for node in nodes))
        nodes[0].change_settings(gc_grace="4s", history={"rollback_window": "2s"})
        nodes[0].apply(policy(tags=["ci-*"], keep_last=1))
        assert succeeds(tmp_path, "retention", "run", **environment(nodes[1])).startswith("removed 4 tags")
        eventually(lambda: all(len(blobs_at(node)) == 3 for node in nodes))
        for node in nodes:
            assert disk_bytes(node) < 3 * LAYER_BYTES
            copy(url(node, "team/app:ci-4"), f"dir:{tmp_path / 'pulled'}")
