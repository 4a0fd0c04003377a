"""Tests for the commands that manage users, robots and personal access tokens."""

from __future__ import annotations

import json
from typing import Any

import pytest

from chaos.harness.access import binding
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


@pytest.fixture
async def admin(terminal: Terminal) -> Terminal:
    await terminal.log_in(await terminal.node.user("root", "admin"))
    return terminal


async def names(terminal: Terminal, kind: str) -> list[str]:
    return [each["name"] for each in await terminal.json(f"get {kind}")]


async def is_accepted(terminal: Terminal, key: dict[str, Any]) -> bool:
    return (await terminal.node.client.get("/token", auth=(key["username"], key["secret"]))).is_success


async def test_robot_is_created_rotated_and_deleted_with_its_binding(admin: Terminal) -> None:
    first = await admin.json("robot create ci --role writer --repository team/** --ttl 30d")
    assert (first["username"], bool(first["expires"])) == ("robot+ci", True)
    assert "Robot ci exists already" in await admin.run("robot create ci", code=1)
    assert (await admin.run("auth can-i push team/app --as robot:ci")).startswith("yes: RoleBinding robot-ci")
    assert (await admin.run("auth can-i push other --as robot:ci", code=1)).startswith("no: ")
    assert (await admin.run("auth can-i drill --as robot:ci", code=1)).startswith("no: ")
    assert (await admin.run("robot list")).splitlines()[1].split()[:2] == ["ci", "team/**"]

    second = await admin.json("robot rotate ci")
    assert [each["id"] for each in (await admin.json("robot show ci"))["keys"]] == [first["id"], second["id"]]
    assert await is_accepted(admin, first)
    await admin.run(f"robot revoke ci {first['id']}")
    assert [await is_accepted(admin, each) for each in (first, second)] == [False, True]
    third = await admin.json("robot rotate ci --overlap 0")
    assert [await is_accepted(admin, each) for each in (second, third)] == [False, True]

    await admin.run("robot delete ci")
    assert (await is_accepted(admin, third), await names(admin, "RoleBinding")) == (False, ["user-root"])


async def test_robot_has_address_ranges_and_shows_its_last_use(admin: Terminal) -> None:
    far = await admin.json("robot create far --allow-network 10.0.0.0/8")
    near = await admin.json("robot create near --allow-network 10.0.0.0/8 --allow-network 192.0.2.0/24")
    assert [await is_accepted(admin, key) for key in (far, near)] == [False, True]

    async def last_used(name: str) -> Any:
        return (await admin.json(f"robot show {name}"))["keys"][0]["last_used"]

    await until(lambda: last_used("near"))
    assert await last_used("far") is None
    assert "LAST USED" in await admin.run("robot show near")


async def test_lifetime_of_a_token_is_limited(admin: Terminal) -> None:
    assert "between 1s and 366d" in await admin.run("token create laptop --ttl 367d", code=2)
    await admin.run("token create laptop --ttl 366d")


async def test_failed_creation_leaves_nothing_behind(admin: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "needs the role typo" in await admin.run("robot create ci --role typo", code=1)
    monkeypatch.setattr("node.features.identity.access.keys.MAX_KEYS", 0)
    assert "at most 0 keys" in await admin.run("robot create ci --role writer", code=1)
    assert (await names(admin, "Robot"), await names(admin, "RoleBinding")) == ([], ["user-root"])


async def test_binding_of_another_subject_is_neither_replaced_nor_deleted(admin: Terminal) -> None:
    await admin.node.admin.apply(binding("robot-ci", "user:root", "reader"))
    assert "RoleBinding robot-ci exists already" in await admin.run("robot create ci --role writer", code=1)
    await admin.run("robot create ci")
    await admin.run("robot delete ci")
    assert "robot-ci" in await names(admin, "RoleBinding")


async def test_maintainer_manages_only_the_robots_of_a_project(terminal: Terminal) -> None:
    await terminal.node.admin.post("/projects", name="team")
    await terminal.log_in(await terminal.node.user("lead", "maintainer", "team/**"))
    for options, reason in (
        ("--role writer --repository team/a", "use --project"),
        ("--project team --role typo --repository team/a", "the role typo does not exist"),
        ("--project team --role admin --repository team/a", "you lack drill, inspect, manage on team/a"),
    ):
        assert reason in await terminal.run(f"robot create ci {options}", code=1)
    assert await is_accepted(terminal, await terminal.json("robot create ci --project team --role writer"))
    assert (await terminal.run("auth can-i push other --as robot+team/ci", code=1)).startswith("no: ")
    refusal = await terminal.run("auth can-i push other --as bob", code=1)
    assert ("access denied" in refusal, "can-i" in refusal) == (True, False)
    assert await terminal.run("robot delete ci --project team") == "robot:team/ci deleted\n"
    assert (await terminal.node.admin.client.get("/resources/RoleBinding/robot-ci?project=team")).status_code == 404


async def test_user_changes_their_own_password_and_is_deleted(admin: Terminal) -> None:
    old, new = "the first password", "the second password"
    assert "at least 12" in await admin.run("user create bob --password-stdin", "short", code=2)
    await admin.run("user create bob --role reader", f"{old}\n{old}\n")
    assert [each["name"] for each in await admin.json("user list")] == ["bob", "root"]
    await admin.log_in(("bob", old), "--name bob")
    await admin.run("user update --password-stdin", f"{new}\nwrong\n", code=1)
    await admin.run("user update root --password-stdin", f"{new}\n{old}\n", code=1)
    await admin.run("user update --password-stdin", f"{new}\n{old}\n")
    assert await admin.principal() == "user:bob"
    assert await is_accepted(admin, {"username": "bob", "secret": new})

    root = f"--server {admin.url.removeprefix('http://')}"
    assert "cannot delete yourself" in await admin.run(f"user delete root {root}", code=1)
    assert await admin.run(f"user delete bob {root}") == "user:bob deleted\n"
    assert "user-bob" not in await admin.run(f"get RoleBinding {root}")
    await admin.run("whoami", code=1)


async def test_personal_token_has_its_limits_until_it_is_revoked(admin: Terminal) -> None:
    key = await admin.json("token create laptop --action pull --repository team/**")
    variables = {"MERIDIAN_USERNAME": key["username"], "MERIDIAN_PASSWORD": key["secret"]}
    for question, code in (("pull team/app", 0), ("push team/app", 1), ("pull other", 1)):
        await admin.run(f"auth can-i {question}", "", code, **variables)
    assert "outside the limits of the token laptop" in await admin.run("admin rotate-key", "", 1, **variables)
    assert (await admin.run("token list --user root")).splitlines()[1].split()[-2:] == ["pull", "team/**"]
    await admin.run("token revoke laptop")
    assert (await admin.json("token list"), await is_accepted(admin, key)) == ([], False)
    assert "--action pull" in await admin.run("token create pusher --action push")


async def test_deny_rule_that_can_lock_out_administrators_causes_a_warning(admin: Terminal) -> None:
    for role, glob, expected in (("admin", "**", True), ("admin", "team/**", False), ("writer", "**", False)):
        rule = json.dumps(binding("deny", "group:staff", role, glob, effect="deny"))
        assert ("locks out" in await admin.run("apply -f - --dry-run", rule)) == expected
    everyone = json.dumps(binding("deny", "authenticated", "admin", effect="deny"))
    assert "no administrator" in await admin.run("apply -f - --dry-run", everyone, code=1)
