"""The rules of a salvage, on a standalone node that is rolled back and then takes other writes."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import closing
from pathlib import Path

import httpx
import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, descriptor_of, digest_of
from chaos.harness.node import NodeProcess
from consensus.state.read.view import StateReader
from node.features.loaded import KIND_CATALOG
from node.features.operations.divergence.salvage import Salvage
from node.runtime.identity import NodeIdentity
from node.storage.filesystem import FilesystemStore
from tests.support.nodes import running_node
from tests.support.oci_client import push_blob, push_image, push_layers, push_manifest

pytestmark = pytest.mark.slow

APP = "/v2/team/app"
POLICY = "/resources/UpgradePolicy/default"


async def replay(node: NodeProcess, halted: Path) -> dict[str, str]:
    identity = NodeIdentity.load(halted)
    assert identity
    blobs = FilesystemStore.at(halted / "blobs", store_id=identity.store_id, min_free_bytes=0)
    with closing(blobs), closing(StateReader(halted / "state")) as reader, reader.snapshot() as txn:
        async with httpx.AsyncClient(base_url=f"http://{node.address}", trust_env=False, timeout=60) as http:
            writes = await Salvage(txn, blobs, http, kinds=KIND_CATALOG, replay=True).run()
    return {each.name.removeprefix("team/app"): each.status for each in writes}


def test_replay_never_undoes_what_the_cluster_has_done_since(tmp_path: Path) -> None:
    with running_node(tmp_path / "node", gateways=1) as node:
        with node.client() as client:
            moved, deleted, retagged, child, gone = (push_image(client, tag) for tag in "abcde")
            blob = push_blob(client, b"unreferenced")
        node.stop()
        shutil.copytree(node.data_dir, tmp_path / "common")
        node.start_and_wait()
        with node.client() as client:
            index = build_index([descriptor_of(child, IMAGE_MANIFEST)])
            client.put(f"{APP}/manifests/a", content=index, headers={"content-type": IMAGE_INDEX}).raise_for_status()
            push_layers(client, "", b"signature", subject=digest_of(index))
            push_manifest(client, "revived", gone)
            for path in (f"manifests/{digest_of(deleted)}", f"manifests/{digest_of(retagged)}", f"blobs/{blob}"):
                client.delete(f"{APP}/{path}").raise_for_status()
            referrers = client.get(f"{APP}/referrers/{digest_of(index)}").json()["manifests"]
        node.api(POLICY, {"spec": {"hold": True}}, method="PUT").raise_for_status()
        node.stop()
        halted = node.data_dir.rename(tmp_path / "halted")
        (tmp_path / "common").rename(node.data_dir)
        node.start_and_wait()
        node.api(POLICY, {"spec": {"hold": False}}, method="PUT").raise_for_status()
        with node.client() as client:
            push_manifest(client, "new", retagged)
            for manifest in (child, gone):
                client.delete(f"{APP}/manifests/{digest_of(manifest)}").raise_for_status()
            conflicts = dict.fromkeys(("UpgradePolicy/default", f"@{digest_of(retagged)}", ":revived"), "conflict")
            names = [":a", ":b", ":c", f"@{blob}", f"@{referrers[0]['digest']}"]
            names += [f"@{digest_of(each)}" for each in (index, deleted)]
            assert asyncio.run(replay(node, halted)) == dict.fromkeys(names, "replayed") | conflicts
            assert client.get(f"{APP}/tags/list").json()["tags"] == ["a", "new"]
            assert client.get(f"{APP}/manifests/{digest_of(child)}").content == child  # The index needs it.
            assert client.get(f"{APP}/referrers/{digest_of(index)}").json()["manifests"] == referrers

            push_manifest(client, "a", moved)
            assert asyncio.run(replay(node, halted))[":a"] == "conflict"
            assert client.get(f"{APP}/manifests/a").content == moved
