"""An import does not undo what clients have done in Meridian. The source is a layout, which needs no server."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from consensus.model.names import RepositoryName, Tag
from node.features.external.client.bulk import BulkCopy
from node.features.external.client.client import RemoteManifest
from node.features.external.client.copy import ImageCopier
from node.features.external.client.layout import writing_layout
from node.features.external.client.push import referrers_tag
from node.features.external.imports import history
from tests.support.distribution.memory import MemorySource
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal

APP = RepositoryName("team/app")


@dataclass
class Site:
    terminal: Terminal
    source: MemorySource = field(default_factory=MemorySource)

    async def run_import(self, options: str = "") -> Any:
        with writing_layout(Path("layout")) as layout:
            await BulkCopy(ImageCopier(self.source, layout), prefix="", tags=(), workers=1).run([APP], [APP])
        return await self.terminal.json(f"image import oci:layout {options}")

    async def digest(self, reference: object) -> str | None:
        response = await self.terminal.node.admin.node.client.head(f"/v2/{APP}/manifests/{reference}")
        return response.headers.get("docker-content-digest") if response.is_success else None

    async def push(self, tag: str) -> str:
        return await self.terminal.node.admin.node.push_image(APP.value, tag)

    async def delete(self, reference: object) -> None:
        (await self.terminal.node.admin.node.client.delete(f"/v2/{APP}/manifests/{reference}")).raise_for_status()

    def image(self, tag: str, content: bytes) -> RemoteManifest:
        return self.source.image(f"{APP}:{tag}", content)


@pytest.fixture
async def site(terminal: Terminal) -> Site:
    await terminal.log_in(await terminal.node.robot("importer", "writer"))
    return Site(terminal)


async def test_a_tag_that_a_client_has_moved_is_overwritten_only_on_request(site: Site) -> None:
    old = str(site.image("prod", b"old").digest)
    await site.run_import()
    newer = await site.push("prod")

    report = await site.run_import()
    assert report["differences"] == [{"name": "team/app:prod", "action": "kept", "previous": newer, "digest": old}]
    assert "left alone:   1 tag or image" in await site.terminal.run("image import oci:layout")
    assert await site.digest("prod") == newer

    await site.run_import("--overwrite")
    assert await site.digest("prod") == old


async def test_the_tags_of_an_import_keep_following_the_source_without_the_permission_delete(site: Site) -> None:
    signature_tag = f"{referrers_tag(site.image('v1', b'signed').digest)}.sig"
    for content in (b"first", b"second", b"third"):
        expected = [str(site.image(tag, tag.encode() + content).digest) for tag in ("prod", signature_tag)]
        await site.run_import()
        assert [await site.digest("prod"), await site.digest(signature_tag)] == expected

    await site.terminal.run("image import oci:layout --reset-times", code=1)


async def test_a_deleted_tag_stays_deleted_whatever_image_it_had(site: Site) -> None:
    site.image("deleted", b"one")
    site.image("moved", b"two")
    await site.run_import()
    await site.push("moved")
    for tag in ("deleted", "moved"):
        await site.delete(tag)

    assert (await site.run_import())["deleted"] == ["team/app:deleted", "team/app:moved"]
    assert [await site.digest("deleted"), await site.digest("moved")] == [None, None]
    assert (await site.run_import("--copy-deleted"))["tags"]["created"] == 2


async def test_a_deleted_image_or_attachment_stays_deleted(site: Site) -> None:
    image = site.image("v1", b"deleted")
    note = site.source.referrer(site.image("v2", b"kept"), b"note")
    await site.run_import()
    await site.delete(image.digest)
    await site.delete(note.digest)
    site.source.tagged[APP][Tag("alias")] = image.digest

    assert (await site.run_import())["deleted"] == ["team/app:alias", "team/app:v1", f"team/app@{note.digest}"]
    assert [await site.digest(image.digest), await site.digest(note.digest)] == [None, None]


async def test_a_new_index_gets_the_child_that_it_shares_with_a_deleted_one(site: Site) -> None:
    child = site.source.image("", b"child")
    old = site.source.index("team/app:v1", child)
    await site.run_import()
    await site.delete(old.digest)
    await site.delete(child.digest)

    site.source.index("team/app:v2", child, site.source.image("", b"other"))
    assert (await site.run_import())["deleted"] == ["team/app:v1"]
    assert await site.digest(child.digest) == str(child.digest)


@pytest.mark.parametrize(
    ("path", "fields"), [("repository-deletions", {}), ("repository-renames", {"target": "team/new"})]
)
async def test_a_deleted_or_renamed_repository_does_not_return(site: Site, path: str, fields: dict[str, str]) -> None:
    site.image("v1", b"image")
    await site.run_import()
    await site.terminal.node.admin.post(f"/{path}/{APP}", **fields)
    assert (await site.run_import())["deleted"] == ["team/app:v1"]
    assert await site.digest("v1") is None


async def test_a_deletion_during_the_import_is_respected(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.image("v1", b"image")
    await site.run_import()
    copy = ImageCopier.copy
    node_loop = asyncio.get_running_loop()

    async def delete_and_copy(copier: ImageCopier, *arguments: Any) -> Any:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(site.delete("v1"), node_loop))
        return await copy(copier, *arguments)

    monkeypatch.setattr(history, "REFRESH_SECONDS", 0)
    monkeypatch.setattr(ImageCopier, "copy", delete_and_copy)
    assert (await site.terminal.json("image import oci:layout"))["deleted"] == ["team/app:v1"]
    assert await site.digest("v1") is None


async def test_a_rename_holds_although_the_old_name_is_used_again(site: Site) -> None:
    site.image("v1", b"image")
    await site.run_import()
    admin = site.terminal.node.admin
    await admin.post(f"/repository-renames/{APP}", target="team/new")
    await admin.node.push_image(str(APP), "other")
    assert (await site.run_import())["deleted"] == ["team/app:v1"]


async def test_a_deletion_follows_its_repository_to_a_new_name(site: Site) -> None:
    site.image("v1", b"image")
    site.image("v2", b"another image")
    await site.run_import("--prefix old")
    (await site.terminal.node.admin.node.client.delete(f"/v2/old/{APP}/manifests/v1")).raise_for_status()
    await site.terminal.node.admin.post(f"/repository-renames/old/{APP}", target=str(APP))
    assert (await site.run_import())["deleted"] == ["team/app:v1"]
