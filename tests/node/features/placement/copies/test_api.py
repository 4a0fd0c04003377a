"""The report of the blobs at risk, and the queries behind it."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, build_manifest, descriptor_of, digest_of
from consensus.model.names import Digest
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.read.queries import OWN_BLOBS
from node.cluster.inventory_db import Inventory
from node.features.placement.copies import api, queries
from node.features.placement.copies.counts import BlobCounts
from replication.reports import RepairReport
from tests.support.consensus.commands import REPOSITORY, STORE
from tests.support.management import ManagedNode, managed_node


async def record_elsewhere(node: ManagedNode, content: bytes) -> None:
    blob = BlobDescriptor(Digest.parse(digest_of(content)), len(content))
    await node.services.proposer.propose(RecordBlobs(REPOSITORY, STORE, (blob,)))


async def put(node: ManagedNode, reference: str, content: bytes, media_type: str) -> None:
    url, headers = f"/v2/team/app/manifests/{reference}", {"content-type": media_type}
    (await node.node.client.put(url, content=content, headers=headers)).raise_for_status()


async def test_lost_images_are_listed_with_the_tags_of_their_indexes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "PAGE_SIZE", 2)
    async with managed_node(tmp_path) as node:
        url = f"/v2/team/app/blobs/uploads/?digest={digest_of(b'{}')}"
        (await node.node.client.post(url, content=b"{}")).raise_for_status()
        for content in (b"lost", b"unreferenced"):
            await record_elsewhere(node, content)
        manifest = build_manifest(descriptor_of(b"{}"), [descriptor_of(b"lost")])
        index = build_index([descriptor_of(manifest, IMAGE_MANIFEST)])
        await put(node, digest_of(manifest), manifest, IMAGE_MANIFEST)
        await put(node, "v1", index, IMAGE_INDEX)

        report = await node.get("/cluster/blobs")
        assert [report[key] for key in ("single_copy_bytes", "lost_blobs", "truncated")] == [2, 1, False]
        image = {"repository": "team/app", "tags": ["v1"], "digest": digest_of(manifest), "state": "lost"}
        assert report["images"] == [image | {"members": []}]
        values = ("team/app", Digest.parse(digest_of(index)).packed, 10)
        assert sorted(
            size for _, size in node.services.state.read_blocking(lambda txn: txn.unobserved_rows(OWN_BLOBS, *values))
        ) == [2, 4]

        monkeypatch.setattr(api, "MAX_EXAMINED_BLOBS", 0)
        report = await node.get("/cluster/blobs")
        assert [report[key] for key in ("lost_blobs", "images", "truncated")] == [2, [], True]


async def test_report_with_an_inventory_asks_the_members_only_about_advertised_blobs(tmp_path: Path) -> None:
    cached = Digest.parse(digest_of(b"cached"))
    file = tmp_path / "inventory.db"
    with closing(Inventory.open(file, STORE)) as inventory:
        inventory.add_copy(cached.packed)

    async with managed_node(tmp_path) as node:
        for content in (b"lost", b"cached"):
            await record_elsewhere(node, content)
        services = node.services
        layout = await services.cluster.probe_layout(services.read)
        counts = await BlobCounts().updated(services.read)
        cluster = Mock(call_each=AsyncMock(return_value=[]))
        await api.assess(services.read, cluster, layout, counts, inventory=file)
        await api.assess(services.read, cluster, layout, counts, inventory=tmp_path / "absent.db")

    with_inventory, without_inventory = (call.args[2].digests for call in cluster.call_each.call_args_list)
    assert with_inventory == (str(cached),)
    assert len(without_inventory) == 2


async def test_changed_blobs_are_found_without_a_scan(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as node:
        read = node.services.state.read_blocking
        await record_elsewhere(node, b"old")
        cursor, changed = read(partial(queries.changed_blobs, after=0, limit=10))
        await record_elsewhere(node, b"new")
        assert (changed, read(partial(queries.changed_blobs, after=cursor, limit=10))[1]) == (
            [(1, "team")],
            [(2, "team")],
        )
        plan = read(lambda txn: txn.unobserved_rows(f"EXPLAIN QUERY PLAN {queries._CHANGED}", cursor))
        assert [step for *_, step in plan if step.startswith("SCAN")] == []


async def test_lost_file_counts_until_it_is_pushed_again(tmp_path: Path) -> None:
    async with managed_node(tmp_path) as node:
        services = node.services
        await node.node.push_blob("team/app", b"{}")
        await put(node, "v1", build_manifest(descriptor_of(b"{}"), []), IMAGE_MANIFEST)
        await node.node.blobs.delete(Digest.parse(digest_of(b"{}")))
        layout = await services.cluster.probe_layout(services.read)
        counts = await BlobCounts().updated(services.read)
        repairs = [RepairReport(lost=1, lost_digests=(digest_of(b"{}"),))] * 2

        report = await api.assess(services.read, services.cluster, layout, counts, repairs)
        assert report.lost_blobs == 1
        assert [(image.tags, image.state) for image in report.images] == [(("v1",), "lost")]

        await node.node.push_blob("team/app", b"{}")
        report = await api.assess(services.read, services.cluster, layout, counts, repairs)
        assert (report.lost_blobs, report.images) == (0, ())
