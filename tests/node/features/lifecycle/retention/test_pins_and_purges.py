"""The operations on pins, and the purge of a digest."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.images import digest_of
from consensus.errors import LogUnavailable
from consensus.model.names import Digest, RepositoryName
from consensus.proposer import Proposer
from consensus.state.commands.base import Command, CommandResult
from consensus.state.commands.blobs import RecordBlobs
from consensus.state.commands.intents import RecordFirstBlob
from consensus.system import clock
from node.features.lifecycle.retention import pins, purge
from node.storage.base import ERASE_DELAY_SECONDS
from node.storage.downloads import FilesystemDownloads
from tests.support.access import secured_node
from tests.support.lifecycle.retention import Repo, signature_tag
from tests.support.management import document, problems

pytestmark = [pytest.mark.e2e, pytest.mark.usefixtures("quick_purges")]

SECRET = digest_of(b"layer secret")


async def test_each_principal_has_its_own_pins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with secured_node(tmp_path) as node:
        await Repo(node.admin).images("v1", "v2")
        await Repo(node.admin, "hidden/app").image("v1")
        await Repo(node.admin, "hidden/app").pin("v1")
        first, second = [await node.robot(name, "writer", "team/**") for name in ("first", "second")]
        v1, v2 = ({"repository": "team/app", "reference": tag} for tag in ("v1", "v2"))
        monkeypatch.setattr(pins, "MAX_PINS_PER_PRINCIPAL", 1)
        for robot, seconds in ((first, 10), (second, 10), (first, 10**6)):
            (pin,) = (await node.call(robot, "POST", "/pins", images=[v1], seconds=seconds)).json()["items"]
        assert "at most 1 pins" in problems(await node.call(first, "POST", "/pins", images=[v2]), 409)[""]
        assert problems(await node.call(first, "POST", "/pins", images=[v1 | {"repository": "hidden/app"}]), 403)
        assert problems(await node.call(first, "POST", "/pins", images=[v1 | {"reference": "absent"}]), 404)
        listed = (await node.call(second, "GET", "/pins")).json()["items"]
        assert sorted(each["actor"] for each in listed) == ["robot:first", "robot:second"]
        expired = node.admin.node.state_reader.read_blocking(partial(pins.expired_pins, clock.wall_ms() + 60_000))
        assert expired
        assert [write.name for write in expired.writes] == [each["name"] for each in listed if each != pin]
        assert problems(await node.call(second, "DELETE", f"/pins/{pin['name']}"), 403)
        assert (await node.call(first, "DELETE", f"/pins/{pin['name']}")).is_success


async def test_missing_image_does_not_keep_the_others_from_being_pinned(repo: Repo) -> None:
    digest = await repo.image("v1")
    result = await repo.api.post(
        "/pins", images=[{"repository": repo.name, "reference": tag} for tag in ("gone", "v1")]
    )
    assert [each["digest"] for each in result["items"]] == [digest]
    assert result["problems"] == ["image gone not found in repository team/app"]


@pytest.mark.parametrize("target", ["index", "layer"])
@pytest.mark.parametrize("commands", [1, 3, 5, 6, 8, 9])
async def test_interrupted_purge_can_be_repeated(
    repo: Repo, monkeypatch: pytest.MonkeyPatch, target: str, commands: int
) -> None:
    index = await repo.index("v1", await repo.image(seed="secret"), await repo.image())
    await repo.image(signature_tag(index))
    digest, propose, calls = index if target == "index" else SECRET, repo.api.services.proposer.propose, count()

    async def fail_once(command: Command) -> CommandResult:
        if next(calls) == commands:
            raise LogUnavailable("no quorum")
        return await propose(command)

    monkeypatch.setattr(purge, "BATCH_STEPS", 1)
    monkeypatch.setattr(repo.api.services.proposer, "propose", fail_once)
    assert problems(await repo.api.client.post("/purges", json={"digest": digest}), 503)
    await repo.api.post("/purges", digest=digest)
    remaining = "SELECT (SELECT count(*) FROM contents), (SELECT count(*) FROM links)"
    assert repo.api.node.state_reader.read_blocking(lambda txn: txn.query(remaining)) == [(0, 0)]


async def test_purge_of_a_layer_deletes_every_image_that_contains_it_for_good(repo: Repo) -> None:
    copy, client = Repo(repo.api, "other/copy"), repo.api.node.client
    leaked, sibling, shared = await repo.image(seed="secret"), await repo.image(), await repo.image("shared")
    await repo.image(signature_tag(await repo.index("v1", leaked, sibling, shared)))
    await repo.image(subject=leaked)
    await repo.pin("v1")
    await copy.delete(await copy.image("v1", seed="secret"))
    preview = await repo.api.post("/purges", digest=SECRET, dry_run=True)
    assert await repo.manifests() == {*repo.pushed}
    result = await repo.api.post("/purges", digest=SECRET)
    assert result == preview | {"dry_run": False}
    assert [(each["repository"], len(each["manifests"])) for each in result["repositories"]] == [
        ("other/copy", 1),
        ("team/app", 5),
    ]
    assert result["shared_blobs"] == []
    assert (await repo.manifests(), await repo.pull("shared")) == ({shared}, {shared})
    for each in (repo, copy):
        assert (await client.get(f"/v2/{each.name}/blobs/{SECRET}")).status_code == 404
        assert problems(await repo.api.client.post("/rollbacks", json={"repositories": each.name, "tags": "v1"}), 409)
    assert repo.api.node.state_reader.read_blocking(lambda txn: txn.query("SELECT count(*) FROM contents")) == [(1,)]
    assert problems(await repo.api.client.post("/purges", json={"digest": SECRET}), 404)


async def test_purge_reports_a_shared_layer_but_not_the_empty_config(repo: Repo) -> None:
    leaked = await repo.image(seed="secret")
    await repo.image(seed="secret", subject=await repo.image("other"))
    result = await repo.api.post("/purges", digest=leaked)
    assert result["shared_blobs"] == [{"digest": SECRET, "repository": "team/app"}]


async def test_purge_of_a_deleted_index_includes_its_children_and_reports_other_copies(repo: Repo) -> None:
    index = await repo.index("v1", await repo.image(seed="secret"))
    await repo.api.node.push_blob("other/app", b"layer secret")
    await repo.delete(index)
    result = await repo.api.post("/purges", digest=index)
    assert await repo.manifests() == set()
    assert result["shared_blobs"] == [{"digest": SECRET, "repository": "other/app"}]


async def test_immutable_tags_are_purged_only_by_force(repo: Repo) -> None:
    digest = await repo.image("v1")
    await repo.push_again(digest, "latest")
    await repo.api.apply(document("TagRule", "rule", {"repositories": ["**"], "immutable": ["v*"]}))
    assert (
        "team/app:v1 is immutable" in problems(await repo.api.client.post("/purges", json={"digest": digest}), 409)[""]
    )
    assert len(await repo.tags()) == 2
    await repo.api.post("/purges", digest=digest, force=True)
    assert await repo.tags() == {}


async def test_purge_deletes_every_file_before_it_reports_success(repo: Repo) -> None:
    await repo.image("v1", seed="secret")
    store = repo.api.node.blobs
    data_dir = store.directory.parent
    digest = Digest.parse(SECRET)
    assert store.quarantine(digest, store.path(digest).stat().st_ino)
    await repo.api.node.push_blob("team/app", b"layer secret")
    downloads = FilesystemDownloads(data_dir / "downloads", store, incarnation="first start")
    download = await downloads.open_download(digest, len(b"layer secret"))
    await download.write(0, b"layer secre")

    result = await repo.api.post("/purges", digest=SECRET)
    assert [*store.directory.rglob(f"*{digest.hex}")] == []
    assert "still being downloaded" in result["pending"][0]["reason"]

    await download.suspend()
    await repo.api.client.post("/purges", json={"digest": SECRET})
    assert [*data_dir.glob("downloads/*/data")] == []


async def test_purge_deletes_a_blob_that_waits_for_garbage_collection(repo: Repo) -> None:
    await repo.api.node.push_blob("team/app", b"layer secret")
    assert (await repo.api.node.client.delete(f"/v2/team/app/blobs/{SECRET}")).status_code == 202
    await repo.api.post("/purges", digest=SECRET)
    assert not repo.api.node.blobs.contains(Digest.parse(SECRET))


@pytest.fixture
def real_erase_delay(quick_purges: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Undo `quick_purges`. A push checks its blob again only if it has taken at least half of the real delay."""
    monkeypatch.setattr("node.storage.filesystem.ERASE_DELAY_SECONDS", ERASE_DELAY_SECONDS)


@pytest.mark.usefixtures("real_erase_delay")
async def test_push_is_not_acknowledged_if_a_purge_erases_its_blob(repo: Repo, monkeypatch: pytest.MonkeyPatch) -> None:
    propose = Proposer.propose

    async def purge_first(proposer: Proposer, command: Command) -> CommandResult:
        if isinstance(command, RecordBlobs | RecordFirstBlob):
            await repo.api.post("/purges", digest=SECRET)
        return await propose(proposer, command)

    monkeypatch.setattr(Proposer, "propose", purge_first)
    response = await repo.api.node.client.post(f"/v2/team/app/blobs/uploads/?digest={SECRET}", content=b"layer secret")
    assert response.status_code == 503


@pytest.mark.parametrize("writer", ["client", "registry"])
@pytest.mark.usefixtures("real_erase_delay")
async def test_blob_that_is_recorded_after_the_last_check_of_an_erasure_is_kept(
    repo: Repo, monkeypatch: pytest.MonkeyPatch, writer: str
) -> None:
    store = repo.api.node.blobs
    digest = Digest.parse(SECRET)
    checked = asyncio.Event()
    acknowledged = asyncio.Event()
    propose = Proposer.propose

    async def still_unused() -> list[Digest]:
        checked.set()
        await acknowledged.wait()
        return [digest]

    async def record_late(proposer: Proposer, command: Command) -> CommandResult:
        if isinstance(command, RecordBlobs):
            group.create_task(store.erase([digest], still_unused, {}))
            await checked.wait()
        return await propose(proposer, command)

    monkeypatch.setattr(Proposer, "propose", record_late)
    async with asyncio.TaskGroup() as group:
        if writer == "client":
            await repo.api.node.push_blob("team/app", b"layer secret")
        else:
            await repo.api.services.registry.artifacts.put_blob(RepositoryName("team/app"), b"layer secret")
        acknowledged.set()
    assert store.contains(digest)


async def test_purge_names_the_copies_that_it_leaves_on_members(repo: Repo) -> None:
    digest = await repo.image("v1", seed="secret")
    result = await repo.api.post("/purges", digest=digest)
    assert any("text of manifests" in description for description in result["other_copies"])


async def test_purge_follows_a_repository_that_is_renamed_meanwhile(
    repo: Repo, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def rename_first(*arguments: Any, force: bool) -> None:
        monkeypatch.setattr(purge, "_apply", apply)
        await repo.api.post(f"/repository-renames/{repo.name}", target="team/moved")
        await apply(*arguments, force=force)

    apply = purge._apply
    monkeypatch.setattr(purge, "_apply", rename_first)
    leaked, clean = await repo.images("leaked", "clean")
    await repo.api.post("/purges", digest=leaked, repositories=repo.name)
    assert await Repo(repo.api, "team/moved", repo.pushed).manifests() == {clean}
