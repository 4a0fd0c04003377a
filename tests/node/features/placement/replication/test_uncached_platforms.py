"""An index whose children are not all in the repository, as in a pull-through cache, is never plainly complete."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from click.testing import CliRunner

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, digest_of
from consensus.model.names import RepositoryName, Tag
from node.cluster.inventory_db import Inventory
from node.features.placement.replication.cli.commands import replicate
from node.features.placement.replication.replicated import ReplicatedImageTracker
from node.features.placement.replication.status import ReplicationStatus
from tests.support.console.client import LIVE, Browser, Document
from tests.support.gateway.audit import run_command
from tests.support.gateway.controllers import controller_context
from tests.support.lifecycle.webhooks import put_blob, put_manifest
from tests.support.management import ManagedNode, document, managed_node
from tests.support.replication.platforms import attestation_entry, entry, image_of

pytestmark = pytest.mark.e2e

AMD = image_of(b"amd")
ARM = image_of(b"arm")
RISCV = image_of(b"riscv")
INDEX = build_index(
    [
        entry(AMD, "linux/amd64"),
        entry(ARM, "linux/arm/v6"),
        entry(RISCV, "linux/riscv64"),
        attestation_entry(image_of(b"attestation"), AMD),
    ]
)
UNCACHED = ["linux/arm/v6", "linux/riscv64"]


async def cache(api: ManagedNode, config: bytes) -> None:
    await put_blob(api, config)
    await put_manifest(api, image_of(config), "", IMAGE_MANIFEST)


@pytest.fixture
async def api(data_dir: Path) -> AsyncIterator[ManagedNode]:
    """A node with the index team/app:v1, and only its image for amd64."""
    async with managed_node(data_dir, registry={"sparse_indexes": True}) as node:
        await cache(node, b"amd")
        await put_manifest(node, INDEX, "v1", IMAGE_INDEX)
        yield node


async def uncached(api: ManagedNode, index: bytes) -> list[str]:
    page = await api.get("/repositories/team/app/locations", digests=digest_of(index))
    return list(page["items"][0]["uncached_platforms"])


async def test_commands_and_console_name_the_platforms_that_are_not_cached(api: ManagedNode) -> None:
    status = await ReplicationStatus(api.services).image(RepositoryName("team/app"), Tag("v1"))
    client = Mock(call=Mock(return_value=status))
    with patch("node.client.connection.connect", return_value=client):
        replicated = CliRunner().invoke(replicate, ["team/app:v1"], catch_exceptions=False)
    shown = await run_command(api, "image", "show", "team/app:v1")
    for output in (replicated.output, shown.output):
        assert "not cached in any region: linux/arm/v6, linux/riscv64" in " ".join(output.split())

    page = Document(await Browser(api, "http://localhost").get("/ui/images/team/app:v1", headers=LIVE))
    assert "Stored, except for linux/arm/v6, linux/riscv64" in page.text


@pytest.mark.parametrize(
    ("platforms", "options", "missing"),
    [
        ((), ["--all-platforms"], "linux/arm/v6, linux/riscv64"),
        (("linux/amd64", "linux/arm"), [], "linux/arm/v6"),
        (("linux/riscv64",), [], "linux/riscv64"),
        (("linux/amd64",), [], ""),
    ],
)
async def test_wait_fails_if_a_required_platform_is_not_cached(
    api: ManagedNode, platforms: tuple[str, ...], options: list[str], missing: str
) -> None:
    if platforms:
        spec = {"repositories": ["**"], "regions": [api.services.config.node.region], "platforms": list(platforms)}
        await api.apply(document("ReplicationRule", "rule", spec))
    status = await ReplicationStatus(api.services).image(RepositoryName("team/app"), Tag("v1"))
    client = Mock(call=Mock(return_value=status))

    with patch("node.client.connection.connect", return_value=client):
        result = CliRunner().invoke(replicate, ["team/app:v1", *options], catch_exceptions=False)

    assert result.exit_code == (1 if missing else 0)
    assert (f"no region has cached {missing} of this index" in result.output) == bool(missing)


async def test_locations_name_platforms_until_they_are_cached(api: ManagedNode) -> None:
    outer = build_index([entry(INDEX)])
    await put_manifest(api, outer, "", IMAGE_INDEX)
    assert await uncached(api, INDEX) == await uncached(api, outer) == UNCACHED

    await cache(api, b"arm")
    await cache(api, b"riscv")
    assert await uncached(api, INDEX) == []


@pytest.mark.parametrize("platform", ["", "linux/\x1b[2J"])
async def test_entry_without_a_printable_platform_is_named_by_its_digest(api: ManagedNode, platform: str) -> None:
    index = build_index([entry(ARM, platform)])
    await put_manifest(api, index, "", IMAGE_INDEX)
    assert await uncached(api, index) == [digest_of(ARM)]


@pytest.mark.parametrize("limit", ["MAX_STEPS", "MAX_INDEX_BYTES", "MAX_ABSENT_CHILDREN"])
async def test_limits_do_not_hide_absent_children(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(f"replication.placement.platforms.{limit}", 1)
    assert await uncached(api, INDEX)


@pytest.mark.parametrize(
    ("platforms", "needed"),
    [
        ([], [b"arm", b"riscv"]),
        (["linux/s390x"], [b"arm", b"riscv"]),
        (["linux/amd64"], []),
        (["linux/arm/v6"], [b"arm"]),
        (["linux/riscv64"], [b"riscv"]),
        (["linux/amd64", "linux/riscv64"], [b"riscv"]),
    ],
)
async def test_event_waits_for_the_platforms_that_the_region_needs(
    api: ManagedNode, data_dir: Path, platforms: list[str], needed: list[bytes]
) -> None:
    spec = {"repositories": ["**"], "regions": ["eu"], "platforms": platforms}
    await api.apply(document("ReplicationRule", "rule", spec))
    path = data_dir / "inventory" / "test.sqlite"
    tracker = ReplicatedImageTracker(controller_context(api), path)

    async def is_reported() -> bool:
        await tracker.run_round()
        return bool(await api.items("/events", types="image.replicated"))

    with closing(Inventory.open(path, api.node.blobs.store_id)):
        for config in needed:
            assert not await is_reported()
            await cache(api, config)
        assert await is_reported()
