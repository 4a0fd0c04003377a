"""The list and the export of the writes that only a halted member has."""

from __future__ import annotations

import shutil
from pathlib import Path

import httpx
from starlette.responses import Response

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, descriptor_of, digest_of
from consensus.model.names import Digest, RepositoryName
from node.api.peer.salvage import with_salvage
from node.features.external.client.bulk import BulkCopy
from node.features.external.client.copy import ImageCopier
from node.features.external.client.layout import LayoutReader, writing_layout
from node.features.operations.divergence import salvage
from tests.support.management import ManagedNode, document, managed_node
from tests.support.security.images import python_image
from tests.support.security.node import ScanningNode

IMAGE = python_image(flask="1.0")


async def export(node: ManagedNode, cursor: int, directory: Path) -> tuple[list[str], dict[str, str]]:
    with node.node.state_reader.snapshot() as txn:
        return await salvage.export_images(txn, node.node.blobs, salvage.writes_after(txn, cursor), directory)


async def test_only_the_writes_after_the_common_history_are_listed(tmp_path: Path) -> None:
    async with managed_node(tmp_path / "halted") as node:
        await node.node.push_image("team/app", "v1")
    shutil.copytree(tmp_path / "halted", tmp_path / "cluster")

    async with managed_node(tmp_path / "halted") as halted, managed_node(tmp_path / "cluster") as cluster:
        await halted.node.client.delete("/v2/team/app/manifests/v1")
        await halted.apply(document("Robot", "ci"))
        await cluster.node.push_image("team/app", "v2", "newer")

        transport = httpx.ASGITransport(with_salvage(Response(status_code=403), cluster.socket_app))
        async with httpx.AsyncClient(transport=transport, base_url="http://eu") as http:
            assert (await http.get("/api/v1/resources")).status_code == 403
            with halted.node.state_reader.snapshot() as txn:
                lost = salvage.writes_after(txn, await salvage.last_common_cursor(txn, http))

    listed = [(write.type, write.name) for write in map(salvage.describe_write, lost)]
    assert listed == [("tag.deleted", "team/app:v1"), ("resource.applied", "Robot/ci")]


async def test_an_import_finds_everything_that_was_exported(tmp_path: Path) -> None:
    async with managed_node(tmp_path / "halted") as halted:
        await ScanningNode(halted).push("team/app", IMAGE, "old")
        await ScanningNode(halted).push("team/multi", IMAGE, "old")
        cursor = int((await halted.get("/events", after="latest"))["cursor"])

        old = descriptor_of(IMAGE.manifest, IMAGE_MANIFEST)
        signature = await halted.node.push_image("team/app", "deleted", "signature", subject=old)
        await halted.node.client.delete("/v2/team/app/manifests/deleted")
        index = build_index([old])
        await halted.node.client.put(
            "/v2/team/multi/manifests/v1", content=index, headers={"content-type": IMAGE_INDEX}
        )
        exported, not_exported = await export(halted, cursor, tmp_path / "layout")

    assert exported == [f"team/app@{signature}", f"team/multi@{digest_of(index)}", "team/multi:v1"]
    assert not_exported == {}

    source = LayoutReader(tmp_path / "layout")
    with writing_layout(tmp_path / "imported") as target:
        bulk = BulkCopy(ImageCopier(source, target), prefix="", tags=(), workers=1)
        report = await bulk.run(await source.repositories(), set())
        assert (report.failures, report.verified_tags) == ([], 1)
        assert await target.resolve(RepositoryName("team/app"), Digest.parse(signature))


async def test_an_incomplete_image_is_reported_and_left_out(tmp_path: Path) -> None:
    layer = Digest.parse(digest_of(IMAGE.blobs[-1]))
    async with managed_node(tmp_path / "halted") as halted:
        await ScanningNode(halted).push("team/broken", IMAGE, "v1")
        await halted.node.push_image("team/intact", "v1")
        (layer_file,) = (tmp_path / "halted" / "blobs").rglob(layer.hex)
        layer_file.unlink()
        exported, not_exported = await export(halted, 0, tmp_path / "layout")

    assert "team/intact:v1" in exported
    assert f"no blob {layer}" in not_exported["team/broken:v1"]
    assert await LayoutReader(tmp_path / "layout").repositories() == [RepositoryName("team/intact")]
