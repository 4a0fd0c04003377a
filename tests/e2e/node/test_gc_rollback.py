"""Garbage collection keeps deleted images for the rollback window, and collects them afterwards."""

from __future__ import annotations

from pathlib import Path

import httpx

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, descriptor_of, digest_of, references
from chaos.harness.node import NodeProcess
from tests.support.nodes import blobs_at, running_node
from tests.support.oci_client import push_blob, push_image
from tests.support.waiting import eventually

GRACE_SECONDS = 4.0  # Longer than a busy machine takes between pushing a blob and pushing its manifest.
MANIFESTS = "/v2/team/app/manifests"


def set_rollback_window(node: NodeProcess, seconds: int) -> None:
    node.change_settings(gc_grace=f"{GRACE_SECONDS}s", history={"rollback_window": f"{seconds}s"})


def push_index(client: httpx.Client, tag: str) -> list[bytes]:
    """Push an index with two untagged children. Return the index, followed by the children."""
    children = [push_image(client, name) for name in ("amd64", "arm64")]
    for name in ("amd64", "arm64"):
        client.delete(f"{MANIFESTS}/{name}").raise_for_status()
    index = build_index([descriptor_of(child, IMAGE_MANIFEST) for child in children])
    client.put(f"{MANIFESTS}/{tag}", content=index, headers={"content-type": IMAGE_INDEX}).raise_for_status()
    return [index, *children]


def delete(client: httpx.Client, manifests: list[bytes]) -> None:
    for digest in map(digest_of, manifests):
        assert client.delete(f"{MANIFESTS}/{digest}").status_code == 202
        assert client.get(f"{MANIFESTS}/{digest}").status_code == 404


def pull(client: httpx.Client, reference: str) -> set[str]:
    """Pull a manifest and everything that it references, and return the digests of the content that was received."""
    manifest = client.get(f"{MANIFESTS}/{reference}").raise_for_status()
    pulled = {digest_of(manifest.content)}
    for kind, digest in references(manifest.headers["content-type"], manifest.content):
        if kind == "manifest":
            pulled |= pull(client, digest)
        else:
            pulled.add(digest_of(client.get(f"/v2/team/app/blobs/{digest}").raise_for_status().content))
    return pulled


def roll_back(client: httpx.Client, tag: str) -> httpx.Response:
    return client.post("/api/v1/rollbacks", json={"repositories": "team/app", "tags": tag})


def test_deleted_images_can_be_restored_only_within_the_rollback_window(tmp_path: Path) -> None:
    with running_node(tmp_path) as node, node.client() as client:
        set_rollback_window(node, 600)
        images = {"single": [push_image(client, "single")], "multi": push_index(client, "multi")}
        contents, blobs = {tag: pull(client, tag) for tag in images}, blobs_at(node)
        assert len(blobs) == 6
        for manifests in images.values():
            delete(client, manifests)
        unreferenced = push_blob(client, b"unreferenced")  # It is newer than the deletions, so it is collected last.
        eventually(lambda: unreferenced not in blobs_at(node))
        assert blobs_at(node) == blobs
        for tag, manifests in images.items():
            (change,) = roll_back(client, tag).raise_for_status().json()["changes"]
            assert (change["target"], change["restored_manifests"]) == (digest_of(manifests[0]), len(manifests))
            assert pull(client, tag) == contents[tag]

        # Only the index is deleted again. The restored image must outlive the window of its earlier deletion.
        delete(client, images["multi"])
        set_rollback_window(node, 1)
        eventually(lambda: blobs_at(node) == blobs & contents["single"])
        assert pull(client, "single") == contents["single"]
        refused = roll_back(client, "multi")
        assert refused.status_code == 409
        (error,) = refused.json()["errors"]
        assert error["message"] == (
            f"cannot roll back team/app:multi: {digest_of(images['multi'][0])} is not in the repository and cannot be "
            "restored; nothing changed"
        )
        assert client.get(f"{MANIFESTS}/multi").status_code == 404
