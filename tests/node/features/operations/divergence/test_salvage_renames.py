"""A salvage writes under a name only if it means the same repository in both histories."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, cast

import httpx
import msgspec
import pytest

from consensus.model.names import RepositoryName, Tag, parse_reference
from consensus.state.commands.manifests import DeleteTag
from consensus.state.commands.repositories import DescribeRepository, RenameRepository
from consensus.state.read import events
from node.access import UNRESTRICTED
from node.features.content.history.events import _to_record
from node.features.loaded import KIND_CATALOG
from node.features.operations.divergence.salvage import Salvage
from tests.support.consensus.images import ImageNode, manifest, resource

OLD = RepositoryName("r")
NEW = RepositoryName("s")
RENAME = RenameRepository(OLD, 1, NEW)

Histories = tuple[ImageNode, ImageNode]


@pytest.fixture
def histories(tmp_path: Path) -> Iterator[Histories]:
    with closing(ImageNode(tmp_path / "halted")) as halted, closing(ImageNode(tmp_path / "cluster")) as cluster:
        for node in (halted, cluster):
            node.run(manifest("image", "v1", "v2"))
        yield halted, cluster


async def statuses(halted: ImageNode, cluster: ImageNode) -> dict[str, str]:
    """Return the status of each write, except for those of manifests."""

    def respond(request: httpx.Request) -> httpx.Response:
        with cluster.views.snapshot() as txn:
            if request.method == "HEAD":
                *_, name, _, reference = request.url.path.split("/")
                found = txn.resolve(RepositoryName(name), parse_reference(reference))
                if found:
                    return httpx.Response(200, headers={"docker-content-digest": str(found.digest)})
            if request.url.path.endswith("/AdmissionPolicy"):
                return httpx.Response(200, json={"items": [], "next": None})
            if not request.url.path.endswith("/events"):
                return httpx.Response(404)
            after = request.url.params["after"].replace("latest", str(events.latest_cursor(txn)))
            batch = events.read_events(txn, int(after), int(request.url.params["limit"]))
        items = msgspec.to_builtins([_to_record(UNRESTRICTED, event) for event in batch.events])
        return httpx.Response(200, json={"items": items, "next": None, "cursor": str(batch.cursor)})

    async with httpx.AsyncClient(base_url="http://cluster", transport=httpx.MockTransport(respond)) as http:
        with halted.views.snapshot() as txn:
            writes = await Salvage(txn, cast("Any", None), http, kinds=KIND_CATALOG, replay=False).run()
    return {write.name: write.status for write in writes if "@" not in write.name}


async def test_writes_wait_until_the_members_rename_is_repeated(histories: Histories) -> None:
    halted, cluster = histories
    halted.run(manifest("early", "v3", "v4"), RENAME, DescribeRepository(NEW, "text"), DeleteTag(NEW, Tag("v2"), None))
    halted.run(manifest("unrelated", "v1"), resource("Project", "r", public=True))
    cluster.run(manifest("newer", "v4"))
    conflicts = dict.fromkeys(["r:v1", "s", "s:v2", "s:v3", "s:v4"], "conflict")
    assert await statuses(*histories) == conflicts | dict.fromkeys(["r to s", "Project/r"], "failed")

    cluster.run(RENAME)
    missing = dict.fromkeys(["r:v1", "s:v2", "s:v3", "Project/r"], "missing")
    assert await statuses(*histories) == missing | {"r to s": "present", "s": "missing", "s:v4": "conflict"}


async def test_writes_conflict_with_a_rename_on_the_cluster(histories: Histories) -> None:
    halted, cluster = histories
    halted.run(manifest("private", "v3"), DeleteTag(OLD, Tag("v2"), None), manifest("unrelated", "v1", into="s"))
    cluster.run(RENAME)
    assert set((await statuses(*histories)).values()) == {"conflict"}

    cluster.run(RenameRepository(NEW, 1, OLD))
    assert set((await statuses(*histories)).values()) == {"missing"}
