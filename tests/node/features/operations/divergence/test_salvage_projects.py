"""A salvage replays the changes to projects and to their resources."""

from __future__ import annotations

from pathlib import Path

import httpx

from node.features.loaded import KIND_CATALOG
from node.features.operations.divergence.salvage import Salvage
from tests.support.management import document, managed_node


async def test_project_is_replayed_before_its_resources(tmp_path: Path) -> None:
    async with managed_node(tmp_path / "halted") as halted, managed_node(tmp_path / "cluster") as cluster:
        await halted.apply(document("ImmutabilityRule", "releases", project="pay"), document("Project", "pay"))

        transport = httpx.ASGITransport(cluster.socket_app)
        async with httpx.AsyncClient(transport=transport, base_url="http://cluster") as http:
            for status in ("replayed", "present"):
                with halted.node.state_reader.snapshot() as txn:
                    writes = await Salvage(txn, halted.node.blobs, http, kinds=KIND_CATALOG, replay=True).run()
                outcomes = [(write.name, write.status) for write in writes]
                assert outcomes == [("Project/pay", status), ("ImmutabilityRule/pay/releases", status)]
