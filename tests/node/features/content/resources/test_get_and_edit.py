"""`meridian get` with specs and states, and `meridian edit`."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable
from pathlib import Path

import click
import pytest

from node.errors import Conflict, NotFound
from node.features.loaded import KINDS, OPERATIONS
from node.resources.validation import find_kind
from tests.support.identity.team import Team, push
from tests.support.identity.team import team as team
from tests.support.management import document
from tests.support.terminal import terminal as terminal

NAMES = {kind.name: kind.name for kind in KINDS}
HOOK = {"url": "https://deploy.example.com/hook", "secret": "hunter2-hunter2", "events": ["tag.*"]}


def test_kinds_are_found_as_users_guess_them() -> None:
    assert [find_kind(name, NAMES) for name in NAMES] == list(NAMES)
    for guess in ("retentionpolicy", "RetentionPolicies", "retention-policy", "retention_policies"):
        assert find_kind(guess, NAMES) == "RetentionPolicy"


@pytest.mark.parametrize(
    ("guess", "hint"),
    [
        ("RetentionRule", "mean RetentionPolicy"),
        ("providers", "LdapProvider or OidcProvider"),
        ("webhok", "mean Webhook"),
        ("pods", "meridian explain"),
    ],
)
def test_unknown_kind_gets_the_nearest_ones(guess: str, hint: str) -> None:
    with pytest.raises(NotFound, match=hint):
        find_kind(guess, NAMES)


def test_each_state_comes_from_an_operation() -> None:
    requests = {operation.path: operation.request_type for operation in OPERATIONS if operation.method == "GET"}
    for source in (kind.state for kind in KINDS if kind.state):
        assert ("project" in requests[f"/api/v1/{source.path}"].__struct_fields__) == source.takes_project


async def test_table_has_the_whole_spec_and_the_warnings(team: Team) -> None:
    tags = [f"release-{number}.*" for number in range(20)]
    spec = {"repositories": ["pay/**"], "tags": tags, "regions": ["mars"]}
    await team.node.admin.apply(document("ReplicationRule", "releases", spec))
    assert "region mars has no known member" in await team.run("root", "get replication-rules")

    table = await team.run("carol", "get replication-rules")
    assert all(text in table for text in (*tags, "regions: mars", " ago", "(read-only)"))
    assert max(map(len, table.splitlines())) <= 100


async def test_state_can_be_applied_and_never_hides_the_spec(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    await team.node.admin.apply(document("Webhook", "deploy", HOOK, project="pay"))
    shown = await team.run("carol", "get webhooks --project pay -o yaml")
    assert "state: ok" in shown
    assert await team.run("carol", "apply -f -", shown) == "Webhook/pay/deploy unchanged\n"
    assert "state" not in await team.run("carol", "export webhooks")

    def fail(*_: object) -> None:
        raise Conflict("broken")

    monkeypatch.setattr("node.features.lifecycle.webhooks.api._status", fail)
    table = await team.run("carol", "get webhooks")
    assert "cannot be read: broken" in table
    assert "deploy.example.com" in table


async def test_reader_sees_pins_and_quotas_without_access_to_resources(team: Team) -> None:
    await push(team.node, "pay/app")
    await team.run("carol", "project add-member pay user:bob --role reader")
    assert await team.json("bob", "get pins") == []

    await team.run("carol", "image pin create pay/app:v1")
    (pin,) = await team.json("bob", "get pins --project pay")
    assert (pin["state"]["repository"], pin["state"]["actor"]) == ("pay/app", "user:carol")
    assert await team.json("root", "get pins --project other") == []

    (quota,) = await team.json("bob", "get quotas --project pay")
    assert quota["state"]["tags"] == 1
    await team.node.admin.apply(document("Quota", "pay", {"max_tags": 4}))
    assert "tags: 1 of 4 (25%)" in await team.run("bob", "get quota pay --project pay")
    assert "denied" in await team.run("bob", "get webhooks", code=1)


async def test_edit(team: Team, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    directory = tmp_path / "edits"
    directory.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(directory))
    await team.node.admin.apply(document("Webhook", "deploy", HOOK, project="pay"))

    async def edit(change: Callable[[str], str], resource: str = "webhook pay/deploy", code: int = 0) -> str:
        def editor(filename: str) -> None:
            Path(filename).write_text(change(Path(filename).read_text()))

        monkeypatch.setattr(click, "edit", editor)
        return await team.run("root", f"edit {resource}", code=code)

    assert "unchanged" in await edit(str)
    assert "created" in await edit(lambda text: text.replace("{}", "{default_copies: 1}"), "ClusterSettings")
    assert "updated" in await edit(lambda text: text.replace("default_copies: 1", "{}"), "ClusterSettings")
    assert "updated" in await edit(lambda text: text.replace("tag.*", "tag.deleted"))
    with_secret = document("Webhook", "deploy", HOOK | {"events": ["tag.deleted"]}, project="pay")
    assert (await team.node.admin.apply(with_secret))["changes"][0]["action"] == "unchanged"
    assert not list(directory.iterdir())

    refused = await edit(lambda text: text.replace("events:", "evnets:"), code=1)
    (saved,) = directory.iterdir()
    assert f"meridian apply -f {saved}" in refused
    assert "evnets:" in saved.read_text()
    assert "or the name" in await edit(lambda text: text.replace("name: deploy", "name: other"), code=1)

    def change_concurrently(text: str) -> str:
        change = team.node.admin.apply(document("Webhook", "deploy", HOOK, project="pay"))
        asyncio.run_coroutine_threadsafe(change, loop).result()
        return text.replace("tag.deleted", "tag.created").replace("version:", "# version:")

    assert "changed it in the meantime" in await edit(change_concurrently, code=1)
