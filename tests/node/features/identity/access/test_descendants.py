"""Robot keys end with the account or the key that made them, and those of a provider's users expire."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from chaos.harness.access import binding
from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.version import SAFE_DEFAULTS_VERSION
from node.auth.principal import Principal
from node.auth.providers.identity import ExternalIdentity
from node.auth.tokens import API
from tests.support.access import Credentials, SecuredNode, Sender, advance_wall_clock
from tests.support.console.client import Browser
from tests.support.identity.projects import in_project, new_key, project_with_lead
from tests.support.identity.team import Team
from tests.support.identity.team import team as team
from tests.support.management import Json, document
from tests.support.terminal import terminal as terminal

DAY = 86_400
PROVIDER = document("OidcProvider", "corp", {"issuer": "https://login.example", "client_id": "id"})


async def statuses(node: SecuredNode, *senders: Sender) -> list[int]:
    return [(await node.call(sender, "GET", "/auth/identity")).status_code for sender in senders]


async def chain(node: SecuredNode, creator: Sender, role: str = "maintainer") -> list[Credentials]:
    """Return the keys of the robots pay/a, pay/b and pay/c. The creator makes the first, and each key the next."""
    await node.admin.apply(document("Project", "pay"), *(in_project("pay", document("Robot", name)) for name in "abc"))
    await node.admin.apply(*(binding(name, f"robot:pay/{name}", role) for name in "abc"))
    keys = []
    for name in "abc":
        creator = await new_key(node, creator, f"pay/{name}")
        keys.append(creator)
    return keys


def id_of(key: Credentials) -> str:
    return key[1].split("_")[1]


async def provider_session(node: SecuredNode, role: str) -> Sender:
    """Log in as corp/dan, who has a role on all repositories."""
    await node.admin.services.proposer.propose(RaiseClusterVersion(SAFE_DEFAULTS_VERSION))
    await node.admin.apply(PROVIDER, binding("devs", "group:corp/devs", role))
    logins = node.services.logins
    assert logins
    state = await node.services.read(node.services.access.load)
    login = await logins.external.record(state, "corp", ExternalIdentity("dan", "dan", ("devs",)))
    principal = Principal(await node.services.read(node.services.access.load), login)
    issued = await logins.issue(principal, [API], offline=False, secret="")
    return {"authorization": f"Bearer {issued.access}"}


async def set_access(node: SecuredNode, **settings: str) -> None:
    await node.admin.change_settings(access=settings)


async def delete_user(node: SecuredNode, dry_run: bool) -> Json:
    return dict((await node.admin.client.delete("/users", params={"user": "bob", "dry_run": dry_run})).json())


async def delete_resource(node: SecuredNode, dry_run: bool) -> Json:
    return dict((await node.admin.client.delete("/resources/User/bob", params={"dry_run": dry_run})).json())


async def prune(node: SecuredNode, dry_run: bool) -> Json:
    """The directory still has two of the robots, and changes one of them."""
    robots = [document("Robot", "a"), document("Robot", "b", {"description": "new"})]
    documents = [in_project("pay", robot) for robot in robots]
    return await node.admin.apply(*documents, owner="git", prune=True, dry_run=dry_run)


@pytest.mark.parametrize("delete", [delete_user, delete_resource, prune])
async def test_deleting_a_user_ends_its_keys_and_the_preview_lists_them(
    secured: SecuredNode, delete: Callable[[SecuredNode, bool], Awaitable[Json]]
) -> None:
    bob = await secured.user("bob", "maintainer")
    await secured.admin.apply(document("User", "bob"), owner="git")
    keys = await chain(secured, bob)
    token = await secured.bearer(keys[0], "registry:api:*")
    other_key = await new_key(secured, await secured.user("carol", "maintainer"), "pay/c")

    preview = await delete(secured, True)
    assert all(id_of(key) in json.dumps(preview) for key in keys)
    assert id_of(other_key) not in json.dumps(preview)
    assert delete is delete_user or preview["impact"]["needs_confirmation"]
    assert await statuses(secured, bob, token, *keys) == [200] * 5

    result = await delete(secured, False)
    assert all(id_of(key) in json.dumps(result) for key in keys)
    assert await statuses(secured, other_key, bob, token, *keys) == [200, *[401] * 5]


@pytest.mark.parametrize("path", ["/users?user=corp/dan", "/resources/OidcProvider/corp"])
async def test_deleting_the_user_of_a_provider_ends_its_keys(secured: SecuredNode, path: str) -> None:
    keys = await chain(secured, await provider_session(secured, "maintainer"))
    (await secured.admin.client.delete(path)).raise_for_status()
    assert await statuses(secured, *keys) == [401] * 3


@pytest.mark.e2e
async def test_the_command_keeps_the_keys_on_request_and_can_end_them_later(team: Team) -> None:
    await team.node.admin.apply(binding("bob", "user:bob", "maintainer"))
    keys = await chain(team.node, team.users["bob"])
    assert id_of(keys[2]) in await team.run("root", "user delete bob --dry-run")
    await team.run("root", "user delete bob --keep-keys --revoke-keys", code=2)

    assert "can only list, pull and push" in await team.run("root", "user delete bob --keep-keys")
    assert await statuses(team.node, team.users["bob"], *keys) == [401, 200, 200, 200]
    assert [key["state"] for key in (await team.json("root", "user delete bob"))["keys"]] == ["revoked"] * 3
    assert await statuses(team.node, *keys) == [401] * 3
    assert "not found" in await team.run("root", "user delete bob", code=1)


@pytest.mark.parametrize(("choice", "status"), [({}, 401), ({"keep_keys": "on"}, 200)])
async def test_the_console_lists_the_keys_and_can_keep_them(
    secured: SecuredNode, choice: dict[str, str], status: int
) -> None:
    keys = await chain(secured, await secured.user("bob", "maintainer"))
    browser = await Browser(secured).log_in(await secured.user("root", "admin"))
    question = await browser.send_form("/ui/access/users/delete", {"name": "bob"})
    assert all(id_of(key) in question.text for key in keys)

    await browser.send_form("/ui/access/users/delete", {"name": "bob", "confirmed": "yes", **choice})
    assert await statuses(secured, *keys) == [status] * 3


async def test_a_key_that_is_made_during_the_deletion_of_its_creator_is_not_handed_out(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    bob = await secured.user("bob", "admin")
    await secured.admin.apply(document("Robot", "ci"))
    proposer = secured.admin.services.proposer
    propose = proposer.propose

    async def propose_after_the_deletion(_: object, command: WriteResources) -> Any:
        await propose(WriteResources((ResourceWrite("User", "bob", None),)))
        return await propose(command)

    monkeypatch.setattr(type(proposer), "propose", propose_after_the_deletion)
    assert (await secured.call(bob, "POST", "/robots/ci/keys")).status_code == 401


@pytest.mark.parametrize("role", ["maintainer", "admin"])
async def test_the_keys_of_the_user_of_a_provider_expire_after_90_days(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch, role: str
) -> None:
    first, *_ = await chain(secured, await provider_session(secured, role))
    local_key = await secured.robot("local")
    advance_wall_clock(monkeypatch, 89 * DAY)
    second = await new_key(secured, first, "pay/b")
    grant = in_project("pay", binding("readers", "group:corp/readers", "reader", "pay/**"))
    (await secured.call(first, "POST", "/apply", resources=[grant])).raise_for_status()

    advance_wall_clock(monkeypatch, DAY + 1)
    assert await statuses(secured, local_key, first, second) == [200, 401, 401]
    for lifetime, status in (("120d", 200), ("30d", 401), ("0s", 200)):
        await set_access(secured, provider_key_lifetime=lifetime)
        assert await statuses(secured, first, second) == [status] * 2


@pytest.mark.parametrize(("role", "robot"), [("maintainer", "pay/b"), ("admin", "pay/b"), ("admin", "pay/a")])
async def test_no_key_outlives_its_maker_under_the_longest_lifetime(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch, role: str, robot: str
) -> None:
    first, *_ = await chain(secured, await secured.user("bob", "admin"), role)
    advance_wall_clock(monkeypatch, 20 * DAY)
    second = await new_key(secured, first, robot)
    await set_access(secured, max_key_lifetime="30d")

    advance_wall_clock(monkeypatch, 9 * DAY)
    assert await statuses(secured, second) == [200]
    advance_wall_clock(monkeypatch, DAY + 1)
    assert await statuses(secured, first, second) == [401, 401]


async def test_the_key_that_an_administrator_makes_with_a_token_ends_with_it(secured: SecuredNode) -> None:
    root = await secured.user("root", "admin")
    token = (await secured.call(root, "POST", "/tokens", name="laptop", ttl_seconds=DAY)).json()
    keys = await chain(secured, ("root", token["secret"]), "admin")
    (listed,) = await secured.admin.items("/robots/c/keys", project="pay")
    assert listed["expires"] == token["expires"]

    revoked = await secured.call(root, "DELETE", "/tokens/laptop")
    assert len(revoked.json()["warnings"]) == 3
    assert await statuses(secured, *keys) == [401] * 3


@pytest.mark.parametrize("end", ["revoke", "replace", "rotate", "expire", "delete"])
async def test_a_key_ends_with_the_key_that_made_it(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    first, *others = await chain(secured, await secured.user("bob", "maintainer"))
    token = await secured.bearer(others[1], "registry:api:*")
    client = secured.admin.client
    if end == "revoke":
        result = (await client.delete(f"/robots/a/keys/{id_of(first)}?project=pay")).json()
    elif end == "delete":
        result = (await client.delete("/resources/Robot/a?project=pay")).json()
    elif end == "expire":
        expires = (datetime.now(UTC) + timedelta(seconds=10)).isoformat()
        result = await secured.admin.apply(in_project("pay", document("Robot", "a", {"expires": expires})))
    else:
        result = await secured.admin.post("/robots/a/keys", project="pay", overlap_seconds=10 * (end == "rotate"))
    assert len(result["warnings"]) == (0 if end == "expire" else 2)

    advance_wall_clock(monkeypatch, 11)
    assert await statuses(secured, first, token, *others) == [401] * 4


async def test_a_robot_can_replace_its_own_key_but_not_that_of_its_maker(secured: SecuredNode) -> None:
    first, second, _ = await chain(secured, await secured.user("bob", "admin"), "admin")
    assert (await secured.call(second, "POST", "/robots/a/keys", project="pay")).status_code == 403
    replaced = (await secured.call(first, "POST", "/robots/a/keys", project="pay", overlap_seconds=0)).json()
    assert await statuses(secured, first, (replaced["username"], replaced["secret"])) == [401, 200]


async def test_a_maintainer_is_not_told_of_the_keys_of_other_projects(secured: SecuredNode) -> None:
    lead = await project_with_lead(secured, "pay")
    first, *_ = await chain(secured, await secured.user("bob", "admin"))
    await secured.admin.apply(document("Project", "web"), in_project("web", document("Robot", "hidden")))
    hidden = await new_key(secured, first, "web/hidden")

    response = await secured.call(lead, "DELETE", "/resources/Robot/a", project="pay")
    assert ("robot:pay/b" in response.text, "hidden" in response.text) == (True, False)
    assert await statuses(secured, hidden) == [401]


@pytest.mark.parametrize("change", ["reset", "disable", "apply", "keep"])
async def test_keys_end_with_a_token_that_ends_with_its_users_login(secured: SecuredNode, change: str) -> None:
    bob = await secured.user("bob", "admin")
    token = "bob", (await secured.call(bob, "POST", "/tokens", name="laptop")).json()["secret"]
    keys = await chain(secured, token)
    assert await statuses(secured, *keys) == [200] * 3

    client = secured.admin.client
    if change == "reset":
        await client.put("/users/bob/password", json={"password": "another long password of his"})
    elif change == "disable":
        await client.put("/users", json={"user": "bob", "disabled": True})
    elif change == "apply":
        await secured.admin.apply(document("User", "bob", {"disabled": True}))
    else:
        await client.delete("/users", params={"user": "bob", "keep_keys": True})
    assert await statuses(secured, *keys) == [200 if change == "keep" else 401] * 3


async def test_pipeline_cannot_prune_the_user_who_made_its_key(secured: SecuredNode) -> None:
    bob = await secured.user("bob", "admin")
    await secured.admin.apply(document("User", "bob"), owner="git")
    pipeline, *_ = await chain(secured, bob, "admin")
    refused = await secured.call(pipeline, "POST", "/apply", resources=[], owner="git", prune=True)
    assert (refused.status_code, await statuses(secured, bob, pipeline)) == (409, [200, 200])
