"""Background copies, the loss of a region, repair by pushing again, and the removal of a member."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.images import IMAGE_MANIFEST, build_manifest, descriptor_of, digest_of, write_layout_index
from chaos.harness.node import NodeProcess
from tests.support.cli import meridian
from tests.support.consensus.etcd import ENGINE
from tests.support.management import document
from tests.support.nodes import blobs_at, running_cluster
from tests.support.oci_client import push_layers, stream_blob
from tests.support.runbooks import runbook
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

MEMBERS = ("us-1", "eu-1", "ap-1")
TOOLS = f"{Path(sys.prefix) / 'tools' / 'bin'}{os.pathsep}{os.environ['PATH']}"


def safety(node: NodeProcess) -> dict[str, Any]:
    return dict(node.api("/cluster/blobs").raise_for_status().json())


def affected(report: dict[str, Any]) -> dict[str, tuple[str, list[str]]]:
    return {f"{each['repository']}:{each['tags'][0]}": (each["state"], each["members"]) for each in report["images"]}


def gauge(node: NodeProcess, name: str) -> float:
    return sum(map(float, re.findall(rf"^{name} (\S+)$", node.admin("/metrics").text, re.MULTILINE)))


def write_image(directory: Path) -> bytes:
    """Write an image with the tag v1 as an OCI layout, and return its layer."""
    layer = b"\x1f\x8b\x08" + os.urandom(5000)  # It looks compressed, so that no client changes it.
    config = json.dumps({"os": "linux", "rootfs": {"type": "layers", "diff_ids": [digest_of(layer)]}}).encode()
    manifest = build_manifest(
        descriptor_of(config, "application/vnd.oci.image.config.v1+json"),
        [descriptor_of(layer, "application/vnd.oci.image.layer.v1.tar+gzip")],
    )
    (directory / "blobs" / "sha256").mkdir(parents=True)
    for content in (layer, config, manifest):
        (directory / "blobs" / digest_of(content).replace(":", "/")).write_bytes(content)
    write_layout_index(directory, {"v1": descriptor_of(manifest, IMAGE_MANIFEST)})
    return layer


def push(layout: Path, node: NodeProcess) -> None:
    """Push a layout with the client after which it is named, or with the other one if that is not installed."""
    image = f"{node.address}/scratch/{layout.name}:v1"
    commands = {
        "crane": ["push", str(layout), image],
        "skopeo": ["--insecure-policy", "copy", "--dest-tls-verify=false", f"oci:{layout}:v1", f"docker://{image}"],
    }
    for name in (layout.name, *commands):
        if program := shutil.which(name, path=TOOLS):
            result = subprocess.run([program, *commands[name]], capture_output=True, timeout=90, check=False)
            assert result.returncode == 0, result
            return
    pytest.skip("neither crane nor skopeo is installed")


def single_copies_match_the_stores(first: NodeProcess, second: NodeProcess) -> bool:
    reported = [member["single_copy_blobs"] for member in safety(second)["members"]]
    return reported == [len(blobs_at(first) - blobs_at(second)), len(blobs_at(second) - blobs_at(first))]


@pytest.mark.timeout(300)
def test_lost_region_keeps_copied_images_and_others_are_repaired_by_a_push(tmp_path: Path) -> None:
    layers = {name: write_image(tmp_path / name) for name in ("crane", "skopeo")}
    with (
        running_cluster(tmp_path, *MEMBERS, gateways=1, relayed=()) as cluster,
        runbook("recover-a-cluster.md", "Recover from a lost region") as book,
    ):
        cluster["us-1"].change_settings(default_copies=2)
        us, eu, ap = (cluster[name] for name in MEMBERS)
        asyncio.run(cluster.move_leader("us-1"))
        us.apply(document("DurabilityRule", "scratch", {"repositories": ["scratch/**"], "copies": 1}))
        for name in layers:
            push(tmp_path / name, eu)
        with eu.client() as client:
            (copied,) = push_layers(client, "v1", b"copied")
            (cached,) = push_layers(client, "v1", b"cached", repository="scratch/cached")
        with ap.client() as client:
            assert client.get(f"/v2/scratch/cached/blobs/{cached}").content == b"cached"
        eventually(lambda: safety(us)["single_copy_blobs"] == 4 and cached in blobs_at(ap))
        eventually(lambda: copied in blobs_at(us) | blobs_at(ap))
        assert len(blobs_at(us)) + len(blobs_at(ap)) == 2

        eu.kill()
        assert b"".join(stream_blob(us, copied)) == b"".join(stream_blob(ap, copied)) == b"copied"
        listing = meridian(*book.arguments("status"), cwd=us.directory)
        assert listing.returncode == 0  # The other two members have a quorum.
        assert re.findall(r"(scratch/\w+):v1 is unreachable \(eu-1\)", listing.stdout) == [
            "scratch/crane",
            "scratch/skopeo",
        ]
        eventually(lambda: [gauge(each, "meridian_lost_blobs") for each in (us, ap)] == [4, 4])
        assert gauge(us, "meridian_single_copy_bytes") > 10_000
        refusal = us.api("/cluster/members/eu-1/removal", {})
        assert (refusal.status_code, "recover-a-cluster.md" in refusal.text) == (409, True)
        with us.client() as client:
            failed = client.get(f"/v2/scratch/crane/blobs/{digest_of(layers['crane'])}")
            assert "is stored on eu-1" in failed.json()["errors"][0]["message"]
            assert client.head("/v2/scratch/crane/manifests/v1").status_code == 200
        push(tmp_path / "crane", us)

        forced = meridian(*book.arguments("node remove"), "--json", cwd=us.directory)
        assert affected(json.loads(forced.stdout)) == {"scratch/skopeo:v1": ("lost", ["eu-1"])}
        push(tmp_path / "skopeo", ap)
        for node in (us, ap):
            with node.client() as client:
                for name, layer in layers.items():
                    assert client.get(f"/v2/scratch/{name}/blobs/{digest_of(layer)}").content == layer
        # The cached blob is now recorded on ap, and the copied one in both regions. Both have pulled both layers.
        assert cached in blobs_at(ap) - blobs_at(us)
        eventually(lambda: single_copies_match_the_stores(ap, us))
        assert safety(us)["images"] == []
        eventually(lambda: gauge(us, "meridian_lost_blobs") == 0)


@pytest.mark.timeout(300)
def test_removal_of_the_leader_moves_its_blobs_first(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path, *MEMBERS, gateways=1, relayed=()) as cluster,
        runbook("manage-members.md", "Remove a member") as book,
    ):
        us, eu, ap = (cluster[name] for name in MEMBERS)
        asyncio.run(cluster.move_leader("ap-1"))
        with ap.client() as client:
            digests = push_layers(client, "v1", os.urandom(32 << 20), b"small")
        assert re.search(r"ap-1 +ap .* 2 \(32.0 MiB\)", meridian(*book.arguments("status"), cwd=us.directory).stdout)
        removal = "/cluster/members/ap-1/removal"
        us.set_policy({"residency": [{"repositories": ["team/**"], "denied_regions": ["us", "eu"]}]})
        assert "residency" in us.api(removal, {}).json()["errors"][0]["message"]
        policy = {"residency": [{"repositories": ["team/**"], "denied_regions": ["us"]}]}

        us.set_policy(policy | {"limits": [{"bytes_per_second": 256 * 1024, "classes": ["policy"]}]})
        assert us.api(removal, {}).json()["remaining_blobs"] == 2
        remove = book.arguments("node remove ap-1")
        with ap.client() as client:
            eventually(lambda: client.get("/healthz").status_code == 503)
            assert client.get("/healthz?scope=local").status_code == 200
            assert "is being removed" in client.post("/v2/team/app/blobs/uploads/").text
            assert "stays" in meridian(*book.arguments("node remove ap-1 --cancel"), cwd=us.directory).stdout
            eventually(lambda: client.get("/healthz").status_code == 200)
        us.set_policy(policy)

        result = meridian(*remove, cwd=ap.directory)
        assert (result.returncode, result.stdout) == (0, "ap-1 has been removed\n"), result
        assert ("fewer than 3 voters" in result.stderr) == (ENGINE == "raft")
        ap.kill()
        assert (blobs_at(eu), blobs_at(us)) == (digests, set())
        assert us.api(removal).json()["removed"]
        assert [(each["member"], each["single_copy_blobs"]) for each in safety(us)["members"]] == [
            ("eu-1", 2),
            ("us-1", 0),
        ]
