"""The commands on repositories and tags, from the CLI to the state machine, and the rules that a rename meets."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from consensus.state.apply import history as restores
from consensus.state.apply.repositories import deletion as batches
from consensus.state.commands.events import TrimEvents
from node.features.lifecycle.repositories import deletion, rename
from tests.support.console.client import Browser, console_node
from tests.support.identity.team import Team, push
from tests.support.identity.team import team as team
from tests.support.lifecycle.retention import Repo, signature_tag
from tests.support.management import Json, document, managed_node, problems
from tests.support.terminal import terminal as terminal

AT_OLD = {"repositories": ["pay/app"]}
AT_NEW = {"repositories": ["shop/api"]}
# A resource that forbids renaming pay/app to shop/api, and a part of the error.
REFUSALS: list[tuple[str, Json, str]] = [
    ("TagRule", AT_OLD | {"immutable": ["*"]}, "pay/app:v1 is immutable"),
    ("TagRule", AT_NEW | {"deny": ["v1"]}, "shop/api:v1 is not allowed"),
    ("Quota", {"max_bytes": 1}, "quota of project shop exceeded"),
    ("ResidencyRule", AT_OLD | {"allowed_regions": ["eu"]}, "a residency rule keeps"),
    ("Upstream", {"url": "https://example.com", "prefix": "pay"}, "cache of an upstream"),
]


async def tags_of(team: Team, repository: str) -> list[str]:
    return [tag["name"] for tag in await team.node.admin.items(f"/repositories/{repository}/tags")]


async def undo(team: Team, output: str, code: int = 0) -> str:
    return await team.run("carol", output.partition("To undo this, run: meridian ")[2], code=code)


@pytest.mark.e2e
async def test_rename_obeys_tag_rules_quotas_and_residency(team: Team) -> None:
    admin = team.node.admin
    await push(team.node, "pay/app")
    for kind, spec, message in REFUSALS:
        await admin.apply(document(kind, "shop", spec))
        for option in ("--dry-run", ""):
            assert message in await team.run("root", f"repo rename pay/app shop/api {option}", code=1)
        (await admin.client.delete(f"/resources/{kind}/shop")).raise_for_status()
    assert "renamed pay/app to shop/api" in await team.run("root", "repo rename pay/app shop/api")


async def test_only_administrators_rename_and_only_to_a_name_without_content(team: Team) -> None:
    for name in ("pay/app", "pay/web"):
        await push(team.node, name)
    assert "meridian image promote" in await team.run("carol", "repo rename pay/app pay/api", code=1)
    assert "reserved" in await team.run("root", "repo rename pay/app meridian/advisories", code=1)
    assert "already exists" in await team.run("root", "repo rename pay/app pay/web", code=1)
    await team.run("carol", "repo delete pay/web --yes")
    assert "can be restored" in await team.run("root", "repo rename pay/app pay/web", code=1)

    await team.run("root", "repo rename pay/app pay/api")
    await team.run("root", "repo rename pay/api pay/app")


async def test_rule_that_arrives_after_the_checks_stops_the_rename(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    commit = rename._commit

    async def add_rule_and_commit(*arguments: Any) -> bool:
        await team.node.admin.apply(document("TagRule", "late", {"immutable": ["*"]}, project="pay"))
        return await commit(*arguments)

    await push(team.node, "pay/app")
    monkeypatch.setattr(rename, "_commit", add_rule_and_commit)
    assert "TagRule pay/late" in await team.run("root", "repo rename pay/app pay/api", code=1)


async def test_history_moves_to_another_project_without_naming_the_first(team: Team) -> None:
    admin = team.node.admin
    await admin.post("/projects", name="shop", maintainers=["user:bob"], public=True)
    first = await admin.node.push_image("pay/app", "v1", "first")
    await admin.node.push_image("pay/app", "v1", "second")
    await team.run("carol", "repo update pay/app --description Payments --readme -", "# Use\x1b[2J")
    assert "Anyone can pull" in await team.run("root", "repo rename pay/app shop/app --dry-run")
    await team.run("root", "repo rename pay/app shop/app")

    shown = await team.run("bob", "repo show shop/app")
    assert "Payments\n" in shown
    assert shown.endswith("\n\n# Use\\x1b[2J\n")
    history = await team.json("bob", "tag history shop/app:v1")
    assert [(event["repository"], event["actor"]) for event in history["items"]] == [("shop/app", "")] * 2
    events = await team.node.call(team.users["bob"], "GET", "/events")
    assert '"detail":"renamed"' in events.text
    assert "pay" not in events.text
    assert first in await team.run("bob", "tag rollback shop/app:v1 --json")
    assert "renamed to shop/app" in await team.run("carol", "tag list pay/app", code=1)
    await admin.client.put("/projects/shop", json={"public": False})
    assert "it was renamed." in await team.run("carol", "tag list pay/app", code=1)


async def test_show_and_list_repositories_of_a_project(team: Team) -> None:
    for name in ("pay-eu/app", "pay/app", "pay2/app"):
        await push(team.node, name)
    assert (await team.json("root", "repo list --project pay"))["repositories"] == ["pay/app"]
    assert "not found" in await team.run("carol", "repo show pay/new", code=1)

    rule = document("TagRule", "releases", {"immutable": ["v*"], "deny": ["latest"]}, project="pay")
    await team.node.admin.apply(rule, document("Quota", "pay", {"max_bytes": "10GiB"}))
    shown = await team.run("carol", "repo show pay/app")
    for expected in ("1 tag", "8 B", "of 10.0 GiB", "forbids moving and deleting v*", 'denies "latest"'):
        assert expected in shown
    assert (await team.json("carol", "repo show pay/app:v1"))["forbidden"] == ["move", "delete"]
    assert "latest: create, move" in await team.run("carol", "repo show pay/new:latest")


async def test_retention_run_can_be_undone_after_a_rename(team: Team) -> None:
    admin = team.node.admin
    for tag in ("v1", "v2"):
        await admin.node.push_image("pay/app", tag, tag)
    await admin.apply(document("RetentionPolicy", "last", {"keep_last": 1}, project="pay"))
    run = await admin.post("/retention/runs", confirm=True)
    await team.run("root", "repo rename pay/app pay/api")
    await admin.post("/retention/undo", run=run["id"])
    assert await tags_of(team, "pay/api") == ["v1", "v2"]


async def test_undo_and_rollback_continue_a_large_restore(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restores, "RESTORE_BATCH_COST", 1)
    monkeypatch.setattr(restores, "MAX_READ_COST", 40)
    admin = team.node.admin
    tags = [f"v{number:02}" for number in range(16)]
    digests = [await admin.node.push_image("pay/app", tag, tag) for tag in tags]
    await admin.apply(document("RetentionPolicy", "last", {"keep_last": 1}, project="pay"))
    run = await admin.post("/retention/runs", confirm=True)
    assert (await admin.post("/retention/undo", run=run["id"]))["tags"] == 15

    for digest in digests[:2]:
        (await admin.node.client.delete(f"/v2/pay/app/manifests/{digest}")).raise_for_status()
    before = await admin.node.proposer.propose(TrimEvents(0, 0))
    await team.run("carol", "tag restore pay/app:v00 pay/app:v01")
    after = await admin.node.proposer.propose(TrimEvents(0, 0))
    assert after.index - before.index > 3
    assert await tags_of(team, "pay/app") == tags


async def test_large_repository_is_deleted_and_restored(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "BATCH_SIZE", 2)
    monkeypatch.setattr(deletion, "REQUEST_SECONDS", 0)
    admin = team.node.admin
    for tag in ("v1", "v2", "v3"):
        await admin.node.push_image("pay/app", tag, tag)
    await admin.apply(document("TagRule", "last", AT_OLD | {"immutable": ["v3"]}))
    assert "immutable" in await team.run("carol", "repo delete pay/app --yes", code=1)
    await admin.client.delete("/resources/TagRule/last")
    assert "add --yes" in await team.run("carol", "repo delete pay/app", code=2)
    assert "3 tags and 3 manifests" in await team.run("carol", "repo delete pay/app --dry-run")

    output = await team.run("carol", "repo delete pay/app --yes")
    assert (await admin.node.client.get("/v2/pay/app/tags/list")).status_code == 404
    assert "restored 3 tags and 3 manifests" in await undo(team, output)

    output = await team.run("carol", "repo delete pay/app --yes")
    newer = await admin.node.push_image("pay/app", "v3", "newer")
    assert "1 tag and 0 manifests were not restored" in await undo(team, output, code=1)
    assert newer in await team.run("carol", "tag list pay/app --json")


async def test_console_continues_a_large_deletion_and_restore(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def finish(page: str, form: dict[str, str]) -> dict[str, str]:
        while (response := await browser.send_form(f"/ui/repositories/-/{page}/pay/app", form)).status_code == 200:
            next_step = response.text.split('id="next-step"')[1]
            form = dict(re.findall(r'name="(\w+)" value="([^"]*)"', next_step))
        assert response.status_code == 303
        return form

    monkeypatch.setattr(batches, "BATCH_SIZE", 1)
    monkeypatch.setattr(deletion, "REQUEST_SECONDS", 0)
    async with console_node(data_dir) as node:
        for tag in ("v1", "v2"):
            await node.admin.node.push_image("pay/app", tag, tag)
        browser = await Browser(node).log_in(await node.user("root", "admin"))
        deleted = await finish("settings", {"change": "delete", "confirmed": "yes"})
        await node.admin.node.push_image("pay/app", "v2", "newer")
        assert (await finish("deleted", {"deletion": deleted["deletion"], "confirmed": "yes"}))["skipped"] == "1"
        assert len(await node.admin.items("/repositories/pay/app/tags")) == 2


async def test_deletion_does_not_continue_in_the_next_repository_with_the_name(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "BATCH_SIZE", 1)
    monkeypatch.setattr(deletion, "REQUEST_SECONDS", 0)
    admin = team.node.admin
    await push(team.node, "pay/app")
    started = await admin.post("/repository-deletions/pay/app")
    await admin.post("/repository-renames/pay/app", target="pay/api")
    await push(team.node, "pay/app")
    response = await admin.client.post("/repository-deletions/pay/app", json={"deletion": started["deletion"]})
    assert "cannot continue" in problems(response, 409)[""]


async def test_deleted_repositories_are_listed_until_they_are_restored(team: Team) -> None:
    for name in ("pay/app", "pay/web", "other/app", "pay/app"):
        await push(team.node, name)
        await team.run("root", f"repo delete {name} --yes")
    await push(team.node, "pay/kept")

    paged = await team.node.admin.items("/deleted-repositories", limit=1)
    assert [(row["name"], row["tags"]) for row in paged] == [("other/app", 1), ("pay/app", 1), ("pay/web", 1)]
    assert (await team.json("root", "repo list --deleted --project other"))["repositories"] == ["other/app"]
    assert (await team.json("carol", "repo list --deleted"))["repositories"] == ["pay/app", "pay/web"]

    await team.run("carol", "repo restore pay/web")
    table = await team.run("carol", "repo list --deleted")
    assert [line.split()[:3] for line in table.splitlines()] == [
        ["REPOSITORY", "TAGS", "MANIFESTS"],
        ["pay/app", "1", "1"],
    ]


async def test_restore_reports_that_the_first_events_of_the_deletion_are_trimmed(team: Team) -> None:
    await push(team.node, "pay/app")
    deleted = await team.json("carol", "repo delete pay/app --yes")
    await team.node.admin.node.proposer.propose(TrimEvents(deleted["deletion"] + 1, 0))
    assert deletion.PARTLY_EXPIRED in await team.run("carol", "repo restore pay/app", code=1)


async def test_tags_are_deleted_and_restored_together(team: Team) -> None:
    for name in ("pay/app", "pay/web", "pay/fixed", "other/app"):
        await push(team.node, name)
    await team.node.admin.apply(document("TagRule", "fixed", {"repositories": ["pay/fixed"], "immutable": ["*"]}))
    for refused in ("pay/web:absent", "pay/fixed:v1", "other/app:v1", f"pay/web:v1@sha256:{'0' * 64}"):
        await team.run("carol", f"tag delete pay/app:v1 {refused} --yes", code=1)
    await team.run("carol", "tag delete pay/app:v1 --dry-run")

    output = await team.run("carol", "tag delete pay/app:v1 pay/web:v1 --yes")
    assert await tags_of(team, "pay/app") == await tags_of(team, "pay/web") == []
    await undo(team, output)
    assert await tags_of(team, "pay/app") == await tags_of(team, "pay/web") == ["v1"]


async def test_index_is_listed_deleted_and_restored_as_one_image(team: Team) -> None:
    async def listed() -> list[str]:
        return [image["digest"] for image in (await team.json("carol", "image list pay/app"))["items"]]

    repo = Repo(team.node.admin, "pay/app")
    amd, arm, index = await repo.docker_push("v1")
    await repo.push_again(index, "stable")
    await repo.image(signature_tag(index))
    sbom = await repo.image(subject=arm)
    await repo.image(subject=sbom)
    tags = await repo.tags()
    assert await listed() == [index]
    before_deletion = await team.json("carol", "image list pay/app")

    assert f"pay/app:stable@{index}" in await team.run("carol", f"image delete pay/app@{arm} --yes", code=1)
    await team.run("bob", f"image delete pay/app@{index} --yes", code=1)
    await team.run("carol", "image delete pay/app:v1", code=2)
    output = await team.run("carol", "image delete pay/app:v1 --yes")
    assert "2 tags: stable, v1" in output
    assert not await repo.manifests()
    await undo(team, output)
    assert (await repo.tags(), await repo.manifests()) == (tags, set(repo.pushed))
    restored = await team.json("carol", "image list pay/app")
    assert restored["items"][0]["pushed"] == before_deletion["items"][0]["pushed"]

    await repo.delete(index)
    assert {amd, arm} <= set(await listed())
    output = await team.run("carol", f"image delete pay/app@{arm[:19]} --yes")
    assert not {arm, sbom} & await repo.manifests()
    await undo(team, output)
    assert {arm, sbom} <= await repo.manifests()


async def test_rename_takes_a_blob_that_was_uploaded_a_moment_ago(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.registry.intents.writer.BATCH_SECONDS", 3600.0)
    async with managed_node(tmp_path) as api:
        await api.node.push_image("pay/app", "v1")
        digest = await api.node.push_blob("pay/app", b"of the next image")
        await api.post("/repository-renames/pay/app", target="shop/api")
        responses = [await api.node.client.get(f"/v2/{name}/blobs/{digest}") for name in ("pay/app", "shop/api")]
        assert [response.status_code for response in responses] == [404, 200]
