"""The access that a person keeps after each kind of removal. `tests/e2e/cluster` tries every credential."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable

import pytest

from chaos.harness.access import binding
from node.auth.credentials import Credential
from node.auth.providers.identity import AccountRefused, ExternalIdentity
from node.features.identity.access import lost_access
from node.features.identity.access.key_status import Key
from node.features.identity.access.offboarding import why_guessable_in_thread
from tests.support.access import Credentials, SecuredNode, Sender, advance_wall_clock
from tests.support.console.client import Browser
from tests.support.identity.issuer import CLIENT_ID, running_issuer
from tests.support.identity.projects import in_project, new_key
from tests.support.identity.team import Team
from tests.support.identity.team import team as team
from tests.support.management import Json, document
from tests.support.terminal import terminal as terminal

pytestmark = pytest.mark.e2e

ISSUER = "https://ci.example"
IDENTITY = document("WorkloadIdentity", "job", {"issuer": ISSUER, "audience": CLIENT_ID, "claims": {"sub": ["id-1"]}})


async def apply(node: SecuredNode, sender: Sender, *documents: Json) -> int:
    return (await node.call(sender, "POST", "/apply", resources=documents, project="pay")).status_code


async def abilities(node: SecuredNode, sender: Sender) -> list[str]:
    """Return which of the actions push, delete and grant the sender has in the project."""
    allowed = []
    for action in ("push", "delete", "grant"):
        response = await node.call(sender, "GET", "/auth/permission", action=action, repositories="pay/app")
        if response.is_success and response.json()["allowed"]:
            allowed.append(action)
    return allowed


@pytest.fixture
async def gitops(team: Team) -> Credentials:
    """The key of a robot that maintains the project. bob, who maintains it through a group, has created the key."""
    staff = document("Group", "staff", {"members": ["user:bob"]})
    await team.node.admin.apply(staff, in_project("pay", binding("staff", "group:staff", "maintainer", "pay/**")))
    key = await team.json("bob", "robot create gitops --project pay --role maintainer")
    return key["username"], key["secret"]


REMOVALS: dict[str, Callable[[Team], Awaitable[str]]] = {
    "delete": lambda team: team.run("root", "user delete bob"),
    "disable": lambda team: team.run("root", "user update bob --disable"),
    "remove the group": lambda team: team.run("carol", "project remove-member pay group:staff --yes"),
    "demote the group": lambda team: team.run("carol", "project add-member pay group:staff --role writer --yes"),
    "leave the group": lambda team: apply_as_root(team, document("Group", "staff", {"members": []})),
    "disable in a file": lambda team: apply_as_root(team, document("User", "bob", {"disabled": True})),
    "deny": lambda team: apply_as_root(team, binding("gone", "user:bob", "maintainer", effect="deny")),
    "deny pushes": lambda team: apply_as_root(team, binding("gone", "user:bob", "writer", effect="deny")),
    "deny a part": lambda team: apply_as_root(team, binding("gone", "user:bob", "writer", "pay/app", effect="deny")),
}


async def apply_as_root(team: Team, resource: Json) -> str:
    return await team.run("root", "apply --yes -f -", json.dumps(resource))


@pytest.mark.parametrize("removal", REMOVALS)
async def test_every_removal_ends_the_keys_and_names_them(team: Team, gitops: Credentials, removal: str) -> None:
    others = await new_key(team.node, team.users["carol"], "pay/gitops")
    assert "robot:pay/gitops" in await REMOVALS[removal](team)
    assert (await team.node.call(gitops, "GET", "/auth/identity")).status_code == 401
    assert await abilities(team.node, others) == ["push", "delete", "grant"]


async def test_the_preview_lists_the_keys_and_a_pipeline_cannot_end_its_own(team: Team, gitops: Credentials) -> None:
    preview = await team.run("carol", "project remove-member pay group:staff --dry-run")
    assert "1 key would be revoked" in preview
    assert "robot:pay/gitops ends with the access of the person who made it" in preview

    assert await apply(team.node, gitops, binding("staff", "group:staff", "reader", "pay/**")) == 409
    assert await abilities(team.node, gitops) == ["push", "delete", "grant"]


async def test_a_rule_for_everyone_ends_no_key(team: Team, gitops: Credentials) -> None:
    await apply_as_root(team, binding("freeze", "authenticated", "maintainer", "pay/frozen", effect="deny"))
    assert await abilities(team.node, gitops) == ["push"]


@pytest.mark.parametrize("everyone", ["anonymous", "authenticated"])
async def test_a_kept_key_survives_the_end_of_public_access(team: Team, gitops: Credentials, everyone: str) -> None:
    await team.node.admin.apply(in_project("pay", binding("all", everyone, "reader", "pay/**")))
    await team.run("carol", "project remove-member pay group:staff --yes --keep-keys")
    await team.run("carol", f"project remove-member pay {everyone} --yes")
    assert await abilities(team.node, gitops) == ["push"]


async def test_a_new_required_group_ends_the_keys_of_those_outside_it(team: Team) -> None:
    node = team.node
    spec = {"issuer": "https://login.example", "client_id": "id"}
    devs = in_project("pay", binding("devs", "group:corp/devs", "maintainer", "pay/**"))
    await node.admin.apply(document("OidcProvider", "corp", spec), devs)
    state = await node.services.read(node.services.access.load)
    await node.services.logins.external.record(state, "corp", ExternalIdentity("dan", "dan", ("devs",)))
    before = await node.services.read(node.services.access.load)
    await team.run("root", "robot create ci --project pay --role writer")
    await node.admin.apply(document("OidcProvider", "corp", spec | {"required_groups": ["staff"]}))
    after = await node.services.read(node.services.access.load)

    creator_ids = {"user:corp/dan": before.accounts["user:corp/dan"].id}
    credential = Credential(id="key", type="key", actions=("pull",), creator_ids=creator_ids)
    key = Key(after.accounts["robot:pay/ci"], credential)
    assert [lost_access._ends(before, state, key) for state in (before, after)] == [False, True]


async def test_applying_an_export_keeps_the_blocks(team: Team) -> None:
    await team.node.admin.node.push_image("pay/app", "v1")
    await team.run("carol", "image block pay/app:v1 --reason leak --yes")
    exported = await team.run("carol", "export --project pay")
    await team.run("carol", "apply --yes -f - --project pay --owner manual --prune", exported)
    assert await team.node.pull("pay/app", team.users["carol"]) == 403


async def test_a_new_role_replaces_the_roles_on_single_repositories(team: Team) -> None:
    await team.node.admin.apply(in_project("pay", binding("narrow", "user:bob", "writer", "pay/app")))
    await team.run("carol", "project add-member pay bob --role reader --yes")
    assert await abilities(team.node, team.users["bob"]) == []


@pytest.mark.parametrize(
    "command", ["user delete bob", "user update bob --disable", "project remove-member pay group:staff --yes"]
)
async def test_kept_keys_are_limited_until_they_are_rotated(team: Team, gitops: Credentials, command: str) -> None:
    output = await team.run("root", f"{command} --keep-keys")
    assert "robot:pay/gitops can only list, pull and push" in output
    assert await abilities(team.node, gitops) == ["push"]
    assert await apply(team.node, gitops, binding("back", "user:bob", "maintainer", "pay/**")) == 403

    rotated = await new_key(team.node, team.users["carol"], "pay/gitops")
    assert [await abilities(team.node, key) for key in (gitops, rotated)] == [["push"], ["push", "delete", "grant"]]


async def test_the_project_and_its_page_name_limited_keys(team: Team, gitops: Credentials) -> None:
    browser = await Browser(team.node).log_in(team.users["carol"])
    assert "can only list" not in (await browser.get("/ui/projects/pay")).text

    await team.run("root", "user delete bob --keep-keys")
    assert "robot:pay/gitops can only list" in (await browser.get("/ui/projects/pay")).text
    assert "robot:pay/gitops can only list" in await team.run("carol", "project show pay")
    assert "comes from user:bob" in await team.run("root", "auth can-i grant pay/app --as robot:pay/gitops", code=1)
    assert "comes from user:bob" in (await team.node.call(gitops, "PUT", "/projects/pay", public=True)).text
    for project in ("", "other"):
        assert (await team.node.call(team.users["carol"], "GET", "/key-warnings", project=project)).status_code == 403


async def test_the_flag_works_after_a_removal_and_only_in_the_project(team: Team) -> None:
    await team.node.admin.post("/projects", name="web", maintainers=["user:bob"])
    await team.run("carol", "project add-member pay bob --role maintainer --yes")
    creators = {"pay/ci": "bob", "pay/kept": "carol", "web/ci": "bob"}
    keys = [await team.json(user, f"robot create {robot} --role writer") for robot, user in creators.items()]

    assert "--revoke-keys" in await team.run("carol", "project remove-member pay bob --yes --keep-keys")
    assert "revoked" in await team.run("carol", "project remove-member pay bob --yes --revoke-keys")
    responses = [await team.node.call((key["username"], key["secret"]), "GET", "/auth/identity") for key in keys]
    assert [response.status_code for response in responses] == [401, 200, 200]


@pytest.mark.parametrize("comeback", ["create", "enable"])
async def test_a_name_that_comes_back_revives_nothing(team: Team, gitops: Credentials, comeback: str) -> None:
    node = team.node
    session, refresh_token = await node.log_in(team.users["bob"])
    token = await team.json("bob", "token create laptop")
    if comeback == "create":
        await team.run("root", "user delete bob --keep-keys")
    else:
        await node.admin.apply(document("User", "bob", {"disabled": True}))
    bob = await node.user("bob", "maintainer", "pay/**") if comeback == "create" else team.users["bob"]
    await team.run("root", "user update bob --enable")

    assert await abilities(node, bob) == ["push", "delete", "grant"]
    assert await abilities(node, gitops) == (["push"] if comeback == "create" else [])
    for sender in (session, ("bob", refresh_token), ("bob", token["secret"])):
        assert await abilities(node, sender) == []


async def test_a_person_who_stays_keeps_the_keys_intact(team: Team, gitops: Credentials) -> None:
    node = team.node
    token = await team.json("bob", "token create laptop")
    session, _ = await node.log_in(team.users["bob"])
    (await node.call(session, "POST", "/auth/logout", everywhere=True)).raise_for_status()
    changed = await node.call(team.users["bob"], "PUT", "/users/bob/password", password="a new long passphrase")
    changed.raise_for_status()
    for sender in (gitops, ("bob", token["secret"])):
        assert await abilities(node, sender) == ["push", "delete", "grant"]


async def test_the_user_of_a_provider_can_be_disabled(team: Team) -> None:
    node = team.node
    await node.admin.apply(document("OidcProvider", "corp", {"issuer": "https://login.example", "client_id": "id"}))
    assert node.services.logins
    for groups in ((), ("devs",)):  # The second login rewrites the record.
        state = await node.services.read(node.services.access.load)
        await node.services.logins.external.record(state, "corp", ExternalIdentity("dan", "dan", groups))
        if not groups:
            await team.run("root", "user update corp/dan --disable")
    assert [user["name"] for user in await team.json("root", "user list") if user["disabled"]] == ["corp/dan"]


async def test_a_user_who_is_refused_for_a_missing_group_loses_that_group(team: Team) -> None:
    node = team.node
    spec = {"issuer": "https://login.example", "client_id": "id", "required_groups": ["devs"]}
    await node.admin.apply(document("OidcProvider", "corp", spec))
    assert node.services.logins
    state = await node.services.read(node.services.access.load)
    await node.services.logins.external.record(state, "corp", ExternalIdentity("dan", "dan", ("devs",)))
    with pytest.raises(AccountRefused):
        await node.services.logins.external.record(state, "corp", ExternalIdentity("dan", "dan", ()))
    assert [user["groups"] for user in await team.json("root", "user list") if user["provider"]] == [[]]


async def test_the_passwords_and_connections_that_a_person_set_are_named(team: Team) -> None:
    node = team.node
    team.users["eve"] = eve = await node.user("eve", "admin")
    key = await team.json("eve", "robot create tool --role admin")
    team.users["tool"] = key["username"], key["secret"]
    await team.run("tool", "user create backup --password-stdin", "a long and unusual passphrase")
    issuer = document("WorkloadIdentity", "platform", {"issuer": ISSUER})
    hook = in_project("pay", document("Webhook", "out", {"url": "https://eve.example/"}))
    (await node.call(eve, "POST", "/apply", resources=[issuer, hook])).raise_for_status()

    output = await team.run("root", "user delete eve")
    assert "user:eve set the current password of user:backup" in output
    assert "check Webhook pay/out, WorkloadIdentity platform, which user:eve last changed" in output


async def test_a_narrow_deny_rule_is_no_removal(team: Team, gitops: Credentials) -> None:
    role = document("Role", "deleter", {"actions": ["delete"]})
    await team.node.admin.apply(role, binding("keep", "group:staff", "deleter", "pay/release", effect="deny"))
    assert await abilities(team.node, gitops) == ["push", "delete", "grant"]


async def test_one_caller_cannot_hold_up_the_rating_of_passwords() -> None:
    finished = []

    async def rate(caller: str) -> None:
        assert await why_guessable_in_thread("123456789012\n", "bob", caller)
        finished.append(caller)

    await asyncio.gather(*map(rate, ["user:bob"] * 5 + ["user:root"]))
    assert finished.index("user:root") == 1


async def test_a_ci_identity_is_limited_until_a_person_applies_it(team: Team, gitops: Credentials) -> None:
    node = team.node
    with running_issuer() as issuer:
        keys = json.dumps({"keys": [issuer.key.as_dict(private=False)]})
        job = "workload+pay/job", issuer.token(iss=ISSUER)
    await node.admin.apply(document("WorkloadIdentity", "platform", {"issuer": ISSUER, "jwks": keys}))
    assert await apply(node, gitops, IDENTITY, binding("job", "workload:pay/job", "maintainer", "pay/**")) == 200
    assert await apply(node, team.users["carol"], IDENTITY) == 200  # This does not make carol its author.
    shorter = {**IDENTITY, "spec": {**IDENTITY["spec"], "session": "10m"}}
    assert await apply(node, team.users["carol"], shorter) == 200  # This adds her to the authors.

    await team.run("root", "user delete bob --keep-keys")
    assert await abilities(node, job) == ["push"]
    assert await apply(node, team.users["carol"], shorter) == 200
    assert await abilities(node, job) == ["push", "delete", "grant"]


async def test_an_old_session_creates_no_credential(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    node = team.node
    await node.admin.apply(document("Robot", "ci"))
    identity = {**IDENTITY, "spec": {**IDENTITY["spec"], "jwks_url": f"{ISSUER}/keys"}}
    requests: list[tuple[str, str, Json]] = [
        ("POST", "/tokens", {"name": "laptop"}),
        ("POST", "/robots/ci/keys", {}),
        ("PUT", "/users/bob/password", {"password": "a new long passphrase"}),
        ("POST", "/apply", {"resources": [identity]}),
        ("PUT", "/resources/OidcProvider/own", {"spec": {"issuer": ISSUER, "client_id": "id"}}),
        ("POST", "/cluster/tokens", {}),
        ("POST", "/cluster/replacements", {"member": "eu"}),
    ]
    old_session, refresh_token = await node.log_in(team.users["root"])
    advance_wall_clock(monkeypatch, 301)
    renewed = (await node.refresh(refresh_token, "registry:api:*")).json()["token"]

    senders: list[Sender] = [old_session, {"authorization": f"Bearer {renewed}"}, ("root", refresh_token)]
    for sender in senders:
        for method, path, fields in requests:
            response = await node.call(sender, method, path, **fields)
            assert response.json()["errors"][0]["code"] == "LOGIN_TOO_OLD", path

    new_session, _ = await node.log_in(team.users["root"])
    for method, path, fields in requests[:5]:  # The others need a cluster.
        (await node.call(new_session, method, path, **fields)).raise_for_status()


async def test_an_old_login_gets_advice_and_a_key_renews_itself(
    team: Team, gitops: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    browser = await Browser(team.node).log_in(team.users["carol"])
    await team.terminal.log_in(team.users["carol"], "--name person")
    await team.terminal.log_in(gitops, "--name program")
    advance_wall_clock(monkeypatch, 301)

    assert "meridian login" in await team.terminal.run("robot create pay/a --server person", code=1)
    await team.terminal.run("robot create pay/b --server program")
    for path, button in (("/ui/projects/pay/robots", "Create robot"), ("/ui/access", "Create token")):
        refused = await browser.submit(path, button, name="c")
        assert (refused.status_code, "needs a recent login" in refused.text) == (403, True)
    assert [robot["name"] for robot in await team.json("carol", "robot list")] == ["b", "gitops"]


@pytest.mark.parametrize(
    ("spec", "remedy"), [({"disabled": True}, "enable it"), ({"expires": "2020-01-01"}, "extend it")]
)
async def test_a_robot_that_cannot_log_in_gets_no_key(team: Team, spec: Json, remedy: str) -> None:
    await team.node.admin.apply(document("Robot", "old", spec))
    assert remedy in await team.run("root", "robot rotate old", code=1)
