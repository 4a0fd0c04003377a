"""A salvage neither replays a purge nor undoes one."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any, cast

import httpx

from consensus.state.commands.images import PurgeImages
from node.features.loaded import KIND_CATALOG
from node.features.operations.divergence.salvage import Salvage
from tests.support.consensus.images import ImageNode, digest, manifest, steps
from tests.support.consensus.state_node import REPOSITORY


async def test_salvage_reports_purges_and_never_pushes_a_purged_manifest(tmp_path: Path) -> None:
    methods = set()

    def empty_cluster(request: httpx.Request) -> httpx.Response:
        methods.add(request.method)
        page: dict[str, object] = {"items": [], "next": None, "cursor": "0"}
        is_list = request.url.path.endswith(("/events", "/AdmissionPolicy"))
        return httpx.Response(200, json=page) if is_list else httpx.Response(404)

    with closing(ImageNode(tmp_path)) as halted:
        halted.run(manifest("leaked"), manifest("index", "v1", children=["leaked"]), manifest("own", blobs=["layer"]))
        halted.run(PurgeImages(REPOSITORY, steps("own"), (digest("layer"),)))
        async with httpx.AsyncClient(base_url="http://cluster", transport=httpx.MockTransport(empty_cluster)) as http:
            with halted.views.snapshot() as txn:
                salvage = Salvage(txn, cast("Any", None), http, kinds=KIND_CATALOG, replay=True)
                salvage._purged.add(str(digest("leaked")))
                reasons = {write.name: write.reason for write in await salvage.run()}
    assert "the cluster has purged the manifest" in reasons["r:v1"]
    assert all("purges are not replayed" in reasons[f"r@{digest(name)}"] for name in ("own", "layer"))
    assert methods == {"GET", "HEAD"}
