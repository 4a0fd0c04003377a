"""The operation that rolls back one tag, or all tags under a glob."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness.images import IMAGE_INDEX, digest_of
from consensus.model.manifest import parse_manifest
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.base import Command, CommandResult
from consensus.state.commands.events import TrimEvents
from consensus.state.commands.manifests import DeleteManifest, ExpireManifests, MoveTags, PutManifest, TagMove
from consensus.system import clock
from node.features.content.history import changes, rollback
from node.metadata.outcomes import propose_or_raise
from node.telemetry.logs import timestamp
from tests.support.access import advance_wall_clock
from tests.support.gateway.node import index
from tests.support.lifecycle.retention import Repo
from tests.support.management import Json, ManagedNode, managed_node, problems
from tests.support.waiting import until

V1 = {"repositories": "team/app", "tags": "v1"}
ALL = {"repositories": "team/**", "tags": "*"}


async def now() -> str:
    """Return a time that is after all changes so far, and before all later ones."""
    now_ms = clock.wall_ms()
    await until(lambda: clock.wall_ms() > now_ms)
    return timestamp(now_ms)


async def attempt(api: ManagedNode, **fields: Any) -> httpx.Response:
    return await api.client.post("/rollbacks", json=fields)


async def tags(api: ManagedNode) -> dict[str, str]:
    """Return the digest of every `<repository>:<tag>` according to the OCI API."""
    client = api.node.client
    return {
        f"{name}:{tag}": (await client.get(f"/v2/{name}/manifests/{tag}")).headers["docker-content-digest"]
        for name in (await client.get("/v2/_catalog")).json()["repositories"]
        for tag in (await client.get(f"/v2/{name}/tags/list")).json()["tags"]
    }


async def delete(api: ManagedNode, reference: str) -> None:
    (await api.node.client.delete(f"/v2/team/app/manifests/{reference}")).raise_for_status()


def moves(result: Json) -> list[tuple[str, str | None, str | None]]:
    return [(f"{each['repository']}:{each['tag']}", each["current"], each["target"]) for each in result["changes"]]


async def create_tags(api: ManagedNode, repository: str, digest: str, names: list[str]) -> None:
    for start in range(0, len(names), 1000):
        batch = names[start : start + 1000]
        created = (TagMove(RepositoryName(repository), Tag(name), None, Digest.parse(digest)) for name in batch)
        await api.node.proposer.propose(MoveTags(tuple(created), "test"))


async def test_rollback_undoes_the_last_change_even_if_that_was_a_rollback(api: ManagedNode) -> None:
    _, second, third = [await api.node.push_image("team/app", "v1", seed) for seed in "abc"]
    assert moves(await api.post("/rollbacks", **V1)) == [("team/app:v1", third, second)]
    assert await tags(api) == {"team/app:v1": second}
    event = (await api.items("/events"))[-1]
    assert (event["type"], event["detail"], event["address"]) == ("tag.set", "rollback", "127.0.0.1")
    assert moves(await api.post("/rollbacks", **V1)) == [("team/app:v1", second, third)]


async def test_rollback_restores_a_deleted_manifest(api: ManagedNode) -> None:
    digest = await api.node.push_image("team/app", "v1")
    await delete(api, digest)
    (change,) = (await api.post("/rollbacks", **V1))["changes"]
    assert (change["current"], change["target"], change["restored_manifests"]) == (None, digest, 1)
    assert await tags(api) == {"team/app:v1": digest}


async def test_deleted_untagged_manifest_is_restored_under_a_new_tag(api: ManagedNode) -> None:
    digest = await api.node.push_image("team/app", "*")
    await delete(api, digest)
    assert moves(await api.post("/rollbacks", **V1, to=digest)) == [("team/app:v1", None, digest)]
    assert await tags(api) == {"team/app:v1": digest}


async def test_rollback_restores_the_deleted_child_of_a_tag_that_has_not_moved(tmp_path: Path) -> None:
    """A sparse index can be tagged after one of its children was deleted."""
    async with managed_node(tmp_path) as api:
        child = await api.node.push_image("team/app", "*")
        repository = RepositoryName("team/app")
        await propose_or_raise(api.node.proposer, DeleteManifest(repository, Digest.parse(child)))
        content = index(child)
        facts = parse_manifest(content, IMAGE_INDEX).facts
        digest = Digest.parse(digest_of(content))
        sparse = PutManifest(repository, digest, len(content), content, facts, (Tag("v1"),), sparse=True)
        await propose_or_raise(api.node.proposer, sparse)
        (change,) = (await api.post("/rollbacks", **V1, to=digest_of(index(child))))["changes"]
        assert (change["current"], change["restored_manifests"]) == (change["target"], 1)
        assert (await api.node.client.get(f"/v2/team/app/manifests/{child}")).status_code == 200


async def test_preview_reports_every_tag_whose_target_cannot_be_restored(api: ManagedNode) -> None:
    child = await api.node.push_image("team/app", "*", "a")
    for name in ("v1", "v2"):
        await api.node.push_manifest("team/app", name, index(child), media_type=IMAGE_INDEX)
    at = await now()
    for digest in (digest_of(index(child)), child):
        await delete(api, digest)
    (await api.node.client.delete(f"/v2/team/app/blobs/{digest_of(b'layer a')}")).raise_for_status()
    preview = await api.post("/rollbacks", repositories="team/app", tags="*", at=at, dry_run=True)
    assert [bool(change["problem"]) for change in preview["changes"]] == [True, True]


async def test_preview_fails_if_the_rollback_would_not_fit(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in "ab":
        await api.node.push_image("team/app", "v1", seed)
    monkeypatch.setattr(MoveTags, "max_bytes", 100)
    problems(await attempt(api, **V1, dry_run=True), 413)


@pytest.mark.e2e
async def test_manifest_with_very_many_tags_is_deleted_in_batches(api: ManagedNode) -> None:
    digest = await api.node.push_image("team/app", "v1")
    await create_tags(api, "team/app", digest, [f"t{number}" for number in range(2100)])
    await delete(api, digest)
    deletions = Counter(each["index"] for each in await api.items("/events", types="tag.deleted", limit=1000))
    assert ([*deletions.values()], await tags(api)) == ([1000, 1000, 101], {})


async def test_rollback_to_a_digest_or_a_time(api: ManagedNode) -> None:
    first = await api.node.push_image("team/app", "v1", "a")
    second, at = await api.node.push_image("team/app", "v1", "b"), await now()
    third = await api.node.push_image("team/app", "v1", "c")
    await api.node.push_image("team/app", "v10")
    await api.node.push_image("team/app2", "v1")
    assert moves(await api.post("/rollbacks", **V1, to=first)) == [("team/app:v1", third, first)]
    assert moves(await api.post("/rollbacks", **V1, to=first)) == []
    assert moves(await api.post("/rollbacks", **V1, at=at)) == [("team/app:v1", first, second)]
    assert (await tags(api))["team/app:v1"] == second


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("fields", "status", "field"),
    [
        ({}, 409, ""),  # The tag has had only one digest.
        ({"to": f"sha256:{'0' * 64}"}, 409, ""),
        ({"tags": "v2"}, 404, ""),
        ({"repositories": "team/none"}, 404, ""),
        ({"repositories": "taem/**", "at": "2020-01-01T00:00:00Z"}, 404, ""),
        ({"at": "2200-01-01T00:00:00Z"}, 400, "at"),
        ({"tags": "v*"}, 400, "at"),
        ({"at": "2020-01-01T00:00:00"}, 400, "at"),
        ({"at": "2020-01-01T00:00:00Z", "to": f"sha256:{'0' * 64}"}, 400, "to"),
    ],
)
async def test_impossible_request_changes_nothing(api: ManagedNode, fields: Json, status: int, field: str) -> None:
    digest = await api.node.push_image("team/app", "v1")
    assert list(problems(await attempt(api, **V1 | fields), status)) == [field]
    assert await tags(api) == {"team/app:v1": digest}


@pytest.mark.e2e
@pytest.mark.parametrize("keep_new", [False, True])
async def test_glob_restores_created_moved_and_deleted_tags(api: ManagedNode, keep_new: bool) -> None:
    async def push(seed: str, *names: str) -> str:
        for repository, tag in (name.split(":") for name in names):
            digest = await api.node.push_image(repository, tag, seed)
        return digest

    old = await push("old", "team/app:v-moved", "team/app:v-deleted", "team/app:v-back", "team/sub/app:v-moved")
    at = await now()
    new = await push("new", "team/app:v-moved", "team/app:v-back", "team/sub/app:v-moved", "team/new:v-created")
    await push("new", "team/app:v-temporary", "team/app:unmatched", "teams/app:v-unmatched")
    await push("old", "team/app:v-back")
    await delete(api, "v-deleted")
    await delete(api, "v-temporary")
    before, request = await tags(api), {**ALL, "tags": "v-*", "at": at, "keep_new": keep_new}
    expected = [
        ("team/app:v-deleted", None, old),
        ("team/app:v-moved", new, old),
        *([] if keep_new else [("team/new:v-created", new, None)]),
        ("team/sub/app:v-moved", new, old),
    ]
    preview = await api.post("/rollbacks", **request, dry_run=True)
    assert (moves(preview), await tags(api)) == (expected, before)
    assert await api.post("/rollbacks", **request, plan=preview["plan"]) == preview | {"dry_run": False}
    after = before | {name: target for name, _, target in expected}
    assert await tags(api) == {name: digest for name, digest in after.items() if digest}
    assert moves(await api.post("/rollbacks", **request)) == []


async def test_plan_rejects_only_changes_that_alter_the_rollback(api: ManagedNode) -> None:
    old, at = await api.node.push_image("team/app", "v1", "old"), await now()
    await api.node.push_image("team/app", "v1", "new")
    plan = (await api.post("/rollbacks", **ALL, at=at, dry_run=True))["plan"]
    await api.node.push_image("team/app", "v2")
    before = await tags(api)
    assert "since the preview" in problems(await attempt(api, **ALL, at=at, plan=plan), 409)[""]
    assert await tags(api) == before
    await delete(api, "v2")
    await api.post("/rollbacks", **ALL, at=at, plan=plan)
    assert await tags(api) == {"team/app:v1": old}


async def test_push_between_planning_and_applying_wins(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    at, propose = await now(), api.services.proposer.propose
    expected = {f"team/app:{tag}": await api.node.push_image("team/app", tag) for tag in ("v1", "v2")}

    async def push_first(command: Command) -> CommandResult:
        monkeypatch.undo()
        expected["team/app:v2"] = await api.node.push_image("team/app", "v2", "concurrent")
        return await propose(command)

    monkeypatch.setattr(api.services.proposer, "propose", push_first)
    problems(await attempt(api, **ALL, at=at), 409)
    assert await tags(api) == expected


async def test_expired_manifest_is_shown_in_the_preview_and_blocks_the_rollback(api: ManagedNode) -> None:
    old, at = await api.node.push_image("team/app", "v1", "old"), await now()
    new = await api.node.push_image("team/app", "v2", "new")
    await delete(api, old)
    await api.node.proposer.propose(ExpireManifests(clock.wall_ms(), 0))
    blocked, possible = (await api.post("/rollbacks", **ALL, at=at, dry_run=True))["changes"]
    assert (old in blocked["problem"], possible["problem"]) == (True, "")
    assert "team/app:v1" in problems(await attempt(api, **ALL, at=at), 409)[""]
    assert await tags(api) == {"team/app:v2": new}


async def test_time_before_the_trimmed_events_is_gone(api: ManagedNode) -> None:
    too_early = await now()
    old = await api.node.push_image("team/app", "v1", "old")
    earliest = (await api.items("/events"))[-1]["time"]
    await now()
    await api.node.push_image("team/app", "v1", "new")
    await api.node.proposer.propose(TrimEvents(2, 0))
    assert earliest in problems(await attempt(api, **ALL, at=too_early), 410)["at"]
    await api.post("/rollbacks", **ALL, at=earliest)
    assert await tags(api) == {"team/app:v1": old}


async def test_rollback_deletes_no_tags_if_the_registry_forbids_that(tmp_path: Path) -> None:
    async with managed_node(tmp_path, registry={"delete_tags": False}) as api:
        old, at = await api.node.push_image("team/app", "v1", "old"), await now()
        new, _ = [await api.node.push_image("team/app", tag, "new") for tag in ("v1", "v2")]
        assert "registry.delete_tags" in problems(await attempt(api, **ALL, at=at), 409)[""]
        assert await tags(api) == {"team/app:v1": new, "team/app:v2": new}
        await api.post("/rollbacks", **ALL, at=at, keep_new=True)
        assert await tags(api) == {"team/app:v1": old, "team/app:v2": new}


@pytest.mark.e2e
async def test_thousands_of_tags_are_rolled_back_in_one_log_entry(api: ManagedNode) -> None:
    digest, names = await api.node.push_image("team/app", "*"), [f"build-{number:04}" for number in range(2000)]
    await create_tags(api, "team/app", digest, names)
    at = await now()
    await delete(api, digest)
    cursor, applied = (await api.get("/events", after="latest"))["cursor"], api.node.state_reader.applied()
    assert len((await api.post("/rollbacks", **ALL, at=at))["changes"]) == len(names)
    events = await api.items("/events", after=cursor, limit=1000)
    assert [(each["index"], each["tag"]) for each in events] == [(applied + 1, name) for name in ("", *names)]
    assert [each["name"] for each in await api.items("/repositories/team/app/tags", limit=1000)] == names


@pytest.mark.parametrize("limit", [(rollback, "MAX_MOVES", 99), (MoveTags, "max_bytes", 100)], ids=["tags", "bytes"])
async def test_rollback_beyond_a_limit_is_too_large(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch, limit: tuple[object, str, int]
) -> None:
    digest, at = await api.node.push_image("team/app", "*"), await now()
    await create_tags(api, "team/app", digest, [f"v{number}" for number in range(100)])
    monkeypatch.setattr(*limit)
    assert "narrower glob" in problems(await attempt(api, **ALL, at=at), 413)[""]
    assert len(await tags(api)) == 100


@pytest.mark.parametrize("days", [100, -100])
async def test_rollback_to_a_time_undoes_later_changes_from_a_wrong_clock(api: ManagedNode, days: int) -> None:
    for tag in ("v1", "v2"):
        await api.node.push_image("team/app", tag, "good")
    before = await tags(api)
    at = await now()
    await api.node.push_image("team/app", "v1", "bad")
    with pytest.MonkeyPatch.context() as patch:
        advance_wall_clock(patch, days * 86400)
        await api.node.push_image("team/app", "v2", "bad")
    await api.post("/rollbacks", **ALL, at=at)
    assert await tags(api) == before


@pytest.mark.parametrize("batch_events", [2, 200])
async def test_rollback_skips_the_children_that_docker_pushed_under_the_tag(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch, batch_events: int
) -> None:
    monkeypatch.setattr(changes, "BATCH_EVENTS", batch_events)
    repo = Repo(api)
    *_, good = await repo.docker_push("v1")
    problems(await attempt(api, **V1), 409)

    children = await repo.images("v1", "v1")
    during_push = await now()
    bad = await repo.index("v1", *children)
    for digest in (*children, bad):
        await repo.push_again(digest, "v1")

    history = await api.items("/repositories/team/app/tags/v1/history", limit=1)
    assert [change["digest"] for change in history] == [bad, good]
    assert moves(await api.post("/rollbacks", **ALL, at=during_push, dry_run=True)) == [("team/app:v1", bad, good)]
    for expected in (good, bad, good):
        await api.post("/rollbacks", **V1)
        assert await repo.tags() == {"v1": expected}


async def test_rollback_returns_to_a_release_that_later_became_a_child(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    repo = Repo(api)
    _, release = await repo.images("v1", "v1")
    advance_wall_clock(monkeypatch, 2 * 86_400)
    await repo.index("v1", release, await repo.image())
    await api.post("/rollbacks", **V1)
    assert await repo.tags() == {"v1": release}


async def test_only_the_children_right_before_the_push_of_their_index_are_steps(api: ManagedNode) -> None:
    repo = Repo(api)
    child = await repo.image("v1")
    while_child_was_tagged = await now()
    unrelated = await repo.image("v1")
    index = await repo.index("v1", child, await repo.image())
    await repo.push_again(child, "v1")
    await api.post("/rollbacks", **V1)

    history = await api.items("/repositories/team/app/tags/v1/history")
    assert [change["digest"] for change in history] == [index, child, index, unrelated, child]
    planned = await api.post("/rollbacks", **ALL, at=while_child_was_tagged, dry_run=True)
    assert moves(planned) == [("team/app:v1", index, child)]
