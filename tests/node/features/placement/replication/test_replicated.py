"""A member reports each tag once, when its store has every blob of the image."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, build_manifest, descriptor_of
from consensus.errors import LogUnavailable
from consensus.model.names import RepositoryName, Tag
from consensus.state.commands.images import RecordReplicated, TaggedImage
from consensus.system import clock
from node.cluster.inventory_db import Inventory
from node.features.operations.divergence.salvage import writes_after
from node.features.placement.replication import replicated
from tests.support.consensus.state_node import mark_as_restored
from tests.support.content import typed_digest
from tests.support.gateway.audit import tamper
from tests.support.gateway.controllers import controller_context
from tests.support.lifecycle.webhooks import put_blob, put_manifest, set_tags
from tests.support.management import ManagedNode, document, managed_node
from tests.support.replication.platforms import entry
from tests.support.waiting import until


class Member:
    """A node with an inventory that the test fills. `asked` counts the blobs that were looked up in the store."""

    def __init__(self, api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
        self.api, self.file, self.asked = api, api.services.config.data / "inventory" / "test.sqlite", 0
        self.inventory = Inventory.open(self.file, api.node.blobs.store_id)
        self.restart()
        stat = api.node.blobs.stat

        async def counted(digest: Any) -> int:
            self.asked += 1
            return await stat(digest)

        monkeypatch.setattr(api.node.blobs, "stat", counted)

    def restart(self) -> None:
        self.tracker = replicated.ReplicatedImageTracker(controller_context(self.api), self.file)

    async def reported(self) -> list[str]:
        """Run a few rounds, and return the tags of all `image.replicated` events."""
        for _ in range(3):
            await self.tracker.run_round()
        return [each["tag"] for each in await self.api.items("/events", types="image.replicated")]

    async def push_remote_image(self, layer: bytes, tag: str = "", **fields: Any) -> bytes:
        """Push an image whose layer is then listed neither in the log nor in the inventory."""
        await put_blob(self.api, layer)
        manifest = build_manifest(descriptor_of(layer), [], **fields)
        await put_manifest(self.api, manifest, tag, IMAGE_MANIFEST)
        tamper(self.api.services.config, "DELETE FROM blob_locations")
        return manifest


@pytest.fixture
async def member(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Member]:
    async with managed_node(data_dir) as api:
        with closing((result := Member(api, monkeypatch)).inventory):
            yield result


async def test_region_that_may_not_serve_an_image_does_not_report_it(member: Member) -> None:
    await set_tags(member.api, "a")
    await member.api.apply(document("ResidencyRule", "rule", {"repositories": ["**"], "denied_regions": ["eu"]}))
    assert await member.reported() == []


async def test_each_change_to_a_tag_is_reported_once(member: Member) -> None:
    await set_tags(member.api, "a", "b", f"sha256-{'0' * 64}.sig")
    assert await member.reported() == ["a", "b"]
    member.restart()
    await put_manifest(member.api, b"a", "a")
    await put_manifest(member.api, b"a", "b")
    await put_manifest(member.api, b"a", "c")
    assert await member.reported() == ["a", "b", "b", "c"]
    repeated, moved = (TaggedImage(RepositoryName("team/app"), Tag(tag), typed_digest(b"a")) for tag in "ab")
    await put_manifest(member.api, b"new", "b")
    await member.api.services.proposer.propose(RecordReplicated((repeated, moved)))
    assert len(await member.api.items("/events", types="image.replicated")) == 4


async def test_index_waits_for_all_descendants_but_not_for_referrers(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicated, "MAX_RECHECKED_BLOBS", 0)
    first, second = [descriptor_of(await member.push_remote_image(each), IMAGE_MANIFEST) for each in (b"1", b"2")]
    await put_manifest(member.api, inner := build_index([second]), "", IMAGE_INDEX)
    await put_manifest(member.api, build_index([first, descriptor_of(inner, IMAGE_INDEX)]), "v1", IMAGE_INDEX)
    await member.push_remote_image(b"signature", subject=first)
    member.asked = 0
    assert await member.reported() == []
    member.inventory.add_copy(typed_digest(b"1").packed)
    assert (await member.reported(), member.asked) == ([], 0)
    member.inventory.add_copy(typed_digest(b"2").packed)
    assert (await member.reported(), member.asked) == (["v1"], 2)


async def test_index_waits_only_for_the_platforms_that_the_rules_select(member: Member) -> None:
    async def select(platform: str) -> None:
        spec = {"repositories": ["**"], "regions": ["eu"], "platforms": [platform]}
        await member.api.apply(document("ReplicationRule", "rule", spec))

    amd = entry(await member.push_remote_image(b"amd"), "linux/amd64")
    arm = entry(await member.push_remote_image(b"arm"), "linux/arm64")
    await put_manifest(member.api, build_index([amd, arm]), "v1", IMAGE_INDEX)
    member.inventory.add_copy(typed_digest(b"amd").packed)
    assert await member.reported() == []

    for platform in ("linux/s390x", "linux/arm64"):  # The index lacks the first, and the region lacks the second.
        await select(platform)
        assert await member.reported() == []
    await select("linux/amd64")
    assert await member.reported() == ["v1"]


async def test_listed_blob_that_the_store_lacks_is_looked_up_once(member: Member) -> None:
    await member.push_remote_image(b"evicted", "v1")
    member.inventory.add_copy(typed_digest(b"evicted").packed)
    await member.api.node.blobs.delete(typed_digest(b"evicted"))
    member.asked = 0
    assert (await member.reported(), member.asked) == ([], 1)
    await put_blob(member.api, b"evicted")
    member.inventory.add_copy(typed_digest(b"evicted").packed)
    assert await member.reported() == ["v1"]


async def test_blob_that_a_client_uploads_later_is_noticed(member: Member) -> None:
    await member.push_remote_image(b"layer", "v1")
    assert await member.reported() == []
    await put_blob(member.api, b"layer")
    await member.api.node.commit_pending()
    assert await member.reported() == ["v1"]


async def test_report_survives_a_lost_quorum(member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object) -> None:
        raise LogUnavailable("no quorum")

    await set_tags(member.api, "a")
    with monkeypatch.context() as patch:
        patch.setattr(member.api.services.proposer, "propose", fail)
        with pytest.raises(LogUnavailable):
            await member.tracker.run_round()
    assert await member.reported() == ["a"]


async def test_history_and_rollbacks_ignore_the_events(member: Member) -> None:
    api = member.api
    first = await put_manifest(api, b"first", "v1")
    await set_tags(api, "other")
    moment_ms = clock.wall_ms() + 1
    await until(lambda: clock.wall_ms() > moment_ms + 1)
    await member.reported()
    await put_manifest(api, b"second", "v1")
    assert await member.reported() == ["v1", "other", "v1"]
    assert [each["type"] for each in await api.items("/repositories/team/app/tags/v1/history")] == ["tag.set"] * 2
    for options in ({"tags": "v1"}, {"tags": "*", "at": datetime.fromtimestamp(moment_ms / 1000, UTC).isoformat()}):
        changes = (await api.post("/rollbacks", repositories="team/app", dry_run=True, **options))["changes"]
        assert [(each["tag"], each["target"]) for each in changes] == [("v1", first)]


async def test_old_tags_and_standalone_nodes_report_nothing(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with managed_node(data_dir) as api:
        await set_tags(api, "old")
        pushed_ms = clock.wall_ms()
        await until(lambda: clock.wall_ms() > pushed_ms)
        mark_as_restored(api.services.this_member.state_dir)
        await set_tags(api, "new")
        await replicated.report_replicated_images(controller_context(api))
        with closing((member := Member(api, monkeypatch)).inventory):
            assert await member.reported() == ["new"]


async def test_salvage_does_not_take_a_report_for_a_change(member: Member) -> None:
    await set_tags(member.api, "v1")
    assert await member.reported() == ["v1"]
    with member.api.services.state.snapshot() as txn:
        assert [event.type for event in writes_after(txn, 0)] == ["manifest.pushed", "tag.set"]


async def test_new_tags_are_reported_after_a_restore_under_a_fast_clock(member: Member) -> None:
    await set_tags(member.api, "restored")
    tamper(member.api.services.config, "UPDATE meta SET tracked_since_ms = 9000000000000")
    tamper(member.api.services.config, "INSERT OR REPLACE INTO stores SELECT 1, 'restored', applied FROM meta")
    await set_tags(member.api, "new")
    assert await member.reported() == ["new"]
