"""The `meridian project` commands, and `--project` in the commands for resources and robots."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from click.shell_completion import ShellComplete

from chaos.harness.access import binding
from consensus.state.commands.resources import ResourceWrite, WriteResources
from node.cli.main import cli
from tests.support.identity.team import Team, push
from tests.support.identity.team import team as team
from tests.support.management import document
from tests.support.terminal import terminal as terminal


async def roles(team: Team) -> list[tuple[str, str]]:
    members = (await team.json("root", "project show pay"))["members"]
    return [(member["subject"], member["role"]) for member in members if not member["cluster_wide"]]


def member(name: str, *subjects: str, **spec: Any) -> Any:
    return document("RoleBinding", name, {"subjects": subjects, "role": "writer", **spec}, project="pay")


async def test_existing_name_is_taken_and_nothing_changes(team: Team) -> None:
    before = await team.run("root", "export")
    assert "name is taken" in await team.run("root", "project create pay --public --maintainer bob", code=1)
    assert await team.run("root", "export") == before
    await team.run("carol", "project create other", code=1)


async def test_adding_a_member_again_changes_the_role(team: Team) -> None:
    await push(team.node, "pay/app")
    assert await team.node.pull("pay/app", team.users["bob"]) == 401

    await team.run("carol", "project add-member pay bob --role writer")
    await team.run("carol", "project add-member pay user:bob --role reader")
    assert await roles(team) == [("user:bob", "reader"), ("user:carol", "maintainer")]
    assert await team.node.pull("pay/app", team.users["bob"]) == 200
    await team.run("bob", "auth can-i push pay/app", code=1)

    await team.run("carol", "project remove-member pay bob")
    assert await team.node.pull("pay/app", team.users["bob"]) == 401
    assert "not a member" in await team.run("carol", "project remove-member pay bob", code=1)


async def test_subjects_with_similar_names_get_their_own_bindings(team: Team) -> None:
    subjects = ["user:corp/a", "user:corp-a", "group:corp/A b", "group:corp/A c", f"group:corp/{'x' * 190}"]
    subjects += ["robot:pay/ci", "robot:ci", "robot:other/ci", "workload:pay/ci", "authenticated"]
    identity = {"issuer": "https://ci.example", "audience": "a", "claims": {"sub": ["job"]}}
    await team.node.admin.apply(
        document("User", "corp-a"),
        document("Robot", "ci", project="pay"),
        document("WorkloadIdentity", "platform", {"issuer": "https://ci.example"}),
        document("WorkloadIdentity", "ci", identity, project="pay"),
    )
    for subject in subjects:
        await team.run("carol", f"project add-member pay '{subject}' --role reader")
    assert {subject for subject, _ in await roles(team)} == {*subjects, "user:carol"}


async def test_members_from_files_are_changed_and_deny_rules_stay(team: Team) -> None:
    sandbox = member("sandbox", "user:bob", repositories=["pay/sandbox"])
    await team.node.admin.apply(member("devs", "user:bob", "user:root"), sandbox)
    await team.node.admin.apply(member("no", "user:bob", effect="deny", role="reader", repositories=["pay/keys"]))

    assert "can undo this" in await team.run("carol", "project add-member pay bob --role reader")
    await team.run("bob", "auth can-i push pay/app", code=1)
    await team.run("bob", "auth can-i push pay/sandbox", code=1)

    await team.run("carol", "project remove-member pay bob")
    assert await roles(team) == [("user:bob", "reader"), ("user:carol", "maintainer"), ("user:root", "writer")]
    assert "denied: reader" in await team.run("carol", "project show pay")


async def test_removal_reports_access_that_remains(team: Team) -> None:
    await team.node.admin.apply(document("Group", "devs", {"members": ["user:bob"]}))
    for subject in ("bob", "group:devs"):
        assert "warning" not in await team.run("carol", f"project add-member pay {subject} --role writer")
    assert "user:bob can still push" in await team.run("carol", "project remove-member pay bob")


async def test_last_maintainer_cannot_leave_by_accident(team: Team) -> None:
    await team.run("carol", "robot create gitops --project pay --role maintainer")
    for command in ("delete RoleBinding pay/user-carol", "project remove-member pay carol"):
        assert "last maintainer" in await team.run("carol", command, code=1)

    await team.run("carol", "project add-member pay crop/bob --role maintainer")
    for command in ("project add-member pay carol --role reader", "project remove-member pay carol"):
        assert "last maintainer" in await team.run("carol", command, code=1)

    await team.run("carol", "project add-member pay bob --role maintainer")
    await team.run("carol", "project remove-member pay carol")
    await team.run("root", "project remove-member pay bob")


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("subject", "warning"),
    [
        ("group:devs", "there is no such local group"),
        ("group:crop/devs", "there is no identity provider named crop"),
        ("robot:ci", "which is robot:pay/ci"),
    ],
)
async def test_mistyped_member_is_reported(team: Team, subject: str, warning: str) -> None:
    await team.node.admin.apply(document("Robot", "ci", project="pay"))
    assert warning in await team.run("carol", f"project add-member pay {subject} --role reader")
    assert warning in await team.run("carol", "project show pay")


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("subject", "refusal", "warning"),
    [
        ("user:bobb", "user:PROVIDER/bobb", "there is no such user"),
        ("robot:pay/cj", "create the Robot first", "there is no such robot"),
        ("user:ci", "robot:pay/ci", "the project's robot is robot:pay/ci"),
    ],
)
async def test_missing_account_is_refused_and_a_stored_one_is_reported(
    team: Team, subject: str, refusal: str, warning: str
) -> None:
    await team.node.admin.apply(document("Robot", "ci", project="pay"))
    assert refusal in await team.run("carol", f"project add-member pay {subject} --role reader", code=1)

    spec = json.dumps({"subjects": [subject], "role": "reader", "repositories": ["pay/**"]}).encode()
    await team.node.services.proposer.propose(WriteResources((ResourceWrite("RoleBinding", "pay/old", spec),)))
    assert warning in await team.run("carol", "project show pay")


async def test_forgotten_project_option_is_suggested(team: Team) -> None:
    await team.run("carol", "apply -f - --project pay", stdin="{kind: TagRule, name: v, spec: {immutable: [v*]}}")
    for command in ("robot create ci --role writer", "get TagRule v", "delete TagRule v"):
        assert "--project" in await team.run("carol", command, code=1)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("source", "advice"),
    [
        ("{kind: TagRule, name: v, spec: {immutable: [v*]}}", "required, unless the document names a project"),
        ("{kind: TagRule, name: v, spec: {project: pay}}", "outside the spec"),
        ("{kind: TagRule, project: pya, name: v, spec: {immutable: [v*]}}", "you do not maintain the project pya"),
        ("{kind: Quota, name: pay, spec: {max_tags: 9}}", "only an administrator can change"),
    ],
)
async def test_refused_document_gets_advice_that_a_maintainer_can_follow(team: Team, source: str, advice: str) -> None:
    assert advice in await team.run("carol", "apply -f -", stdin=source, code=1)


async def test_default_quota_is_shown_with_units(team: Team) -> None:
    await team.node.admin.apply(document("ClusterSettings", "default", {"default_quota": {"max_bytes": "100GiB"}}))
    assert "default_quota: {max_bytes: 100GiB}" in await team.run("carol", "project show pay")


async def test_members_do_not_reveal_the_robots_of_others(team: Team) -> None:
    await team.node.admin.apply(document("Project", "hr"), document("Robot", "a", project="hr"), document("Robot", "a"))
    for subject in ("robot:hr/a", "robot:hr/b", "robot:none/a", "robot:a", "robot:b"):
        assert "warning" not in await team.run("carol", f"project add-member pay {subject} --role reader")
    assert not any(found["warning"] for found in (await team.json("carol", "project show pay"))["members"])


async def test_unknown_role_lists_the_roles_that_can_be_given(team: Team) -> None:
    await team.node.admin.apply(document("Role", "pusher", {"actions": ["push"]}))
    refusal = await team.run("carol", "project add-member pay bob --role writter", code=1)
    assert refusal.endswith("choose one of pusher, reader, writer, maintainer\n")
    await team.run("carol", "project add-member pay bob --role admin", code=1)


async def test_outsider_cannot_tell_whether_a_project_exists(team: Team) -> None:
    await team.run("root", "project create bobs --maintainer bob")
    commands = ("project show {}", "project update {} --public", "project add-member {} bob --role reader")
    for command in (*commands, "project remove-member {} carol", "project delete {}", "export --project {}"):
        existing = await team.run("bob", command.format("pay"), code=1)
        assert existing.replace("pay", "nope") == await team.run("bob", command.format("nope"), code=1)


async def test_members_list_their_projects_and_the_public_ones(team: Team) -> None:
    await team.run("root", "project create base --public")
    await team.run("root", "project create hr")
    assert [found["name"] for found in await team.json("bob", "project list")] == ["base"]

    await team.node.admin.apply(member("sandbox", "user:bob", repositories=["pay/sandbox"]))
    listed = await team.json("bob", "project list")
    assert [(found["name"], found["role"]) for found in listed] == [("base", "reader"), ("pay", "")]
    assert (await team.json("bob", "project show pay"))["members"] is None
    assert [found["name"] for found in await team.node.admin.items("/projects", limit=1)] == ["base", "hr", "pay"]


async def test_visibility_and_description_change_separately(team: Team) -> None:
    await push(team.node, "pay/app")
    await team.run("carol", "project update pay --description Payments")
    await team.run("carol", "project update pay --public")
    assert await team.node.pull("pay/app", None) == 200
    assert (await team.json("bob", "project show pay"))["description"] == "Payments"

    assert "warning" not in await team.run("carol", "project update pay --private")
    assert await team.node.pull("pay/app", None) == 401
    await team.node.admin.apply(binding("open", "anonymous", "reader"))
    assert "not private" in await team.run("carol", "project update pay --private")


async def test_deletion_needs_force_while_there_are_images_and_keeps_them(team: Team) -> None:
    await push(team.node, "pay/app")
    await team.run("root", "project create pa")
    await team.run("root", "project delete pa")

    assert "still has images" in await team.run("root", "project delete pay", code=1)
    await team.run("carol", "project delete pay --force", code=1)
    deleted = await team.run("root", "project delete pay --force")
    assert "RoleBinding/pay/user-carol deleted" in deleted
    assert "no longer protect them from cluster-wide retention" in deleted
    assert [await team.node.pull("pay/app", team.users[name]) for name in ("root", "carol")] == [200, 401]
    assert "such as pay/app" in await team.run("root", "project create pay --public")


async def test_two_teams_manage_robots_with_the_same_name(team: Team) -> None:
    await team.run("root", "project create hr --maintainer bob")
    await push(team.node, "hr/app")
    first = await team.json("carol", "robot create ci --project pay --role writer")
    other = await team.json("bob", "robot create hr/ci --role reader")
    assert (first["username"], other["username"]) == ("robot+pay/ci", "robot+hr/ci")
    assert "name is taken" in await team.run("carol", "robot create ci --project pay", code=1)
    assert (await team.run("carol", "robot list")).splitlines()[1].split()[:2] == ["pay", "ci"]

    second = await team.json("carol", "robot rotate ci --project pay")
    await team.run("carol", f"robot revoke pay/ci {first['id']}")
    robot = await team.json("carol", "robot show ci --project pay")
    assert [key["id"] for key in robot["keys"]] == [second["id"]]
    await team.run("carol", "robot delete ci --project pay")
    assert await roles(team) == [("user:carol", "maintainer")]
    assert await team.node.pull("hr/app", (other["username"], other["secret"])) == 200


@pytest.mark.e2e
@pytest.mark.parametrize(("user", "option"), [("carol", "--project pay"), ("root", "--project pay"), ("root", "")])
@pytest.mark.parametrize("has_rule", [False, True])
async def test_export_applies_without_a_change(team: Team, user: str, option: str, has_rule: bool) -> None:
    await team.run("carol", "robot create ci --project pay --role writer")
    await team.node.admin.apply(document("Quota", "pay", {"max_tags": 9}, owner="platform"))
    if has_rule:
        hook = document("Webhook", "hook", {"url": "https://example.com/", "authorization": "x"}, project="pay")
        await team.node.admin.apply(document("TagRule", "releases", {"immutable": ["*"]}, project="pay"), hook)

    exported = await team.run(user, f"export {option}")
    assert "kind: Robot\nproject: pay\nname: ci\n" in exported
    pruning = f"{option} --prune" if option else ""
    lines = (await team.run(user, f"apply -f - {pruning}", stdin=exported)).splitlines()
    assert {line.split()[1] for line in lines} == {"unchanged"}


async def test_pruning_keeps_what_commands_created(team: Team) -> None:
    await team.run("carol", "robot create ci --project pay --role writer")
    before = await team.run("root", "export --project pay")
    await team.run("carol", "apply -f - --project pay", stdin="{kind: TagRule, name: old, spec: {immutable: [v*]}}")
    people = [document("User", name) for name in team.users]
    await team.node.admin.apply(*people, binding("user-root", "user:root", "admin"), owner="git", prune=True)

    preview = await team.run("carol", "apply -f - --project pay --prune --dry-run", stdin=before)
    assert "--- current/TagRule/pay/old\n" in preview
    assert "-project: pay\n" in preview

    rule = "{kind: TagRule, name: new, spec: {immutable: [v*]}}"
    output = await team.run("carol", "apply -f - --project pay --prune", stdin=rule)
    assert output == "TagRule/pay/new created\nTagRule/pay/old deleted\n"
    await team.run("carol", "delete TagRule/pay/new")
    assert await team.run("root", "export --project pay") == before


async def test_one_file_can_create_several_projects_with_their_resources(team: Team) -> None:
    rules = [f"{{kind: TagRule, project: {name}, name: v, spec: {{immutable: [v*]}}}}" for name in ("hr", "pay")]
    Path("all.yaml").write_text("\n---\n".join([*rules, "{kind: Project, name: hr, spec: {}}"]))  # noqa: ASYNC240
    assert "all.yaml:1: project" in await team.run("root", "apply -f all.yaml --project pay", code=1)
    await team.run("root", "apply -f all.yaml")
    table = (await team.run("root", "get TagRule")).splitlines()
    assert [line.split()[0] for line in table] == ["NAME", "hr/v", "pay/v"]


async def test_empty_project_option_does_not_mean_the_whole_cluster(team: Team) -> None:
    await team.run("root", "apply -f - --prune --project ''", stdin="{kind: User, name: x, spec: {}}", code=2)


async def test_project_names_are_completed(team: Team) -> None:
    await team.terminal.log_in(team.users["carol"])
    completion = ShellComplete(cli, {}, "meridian", "")
    for words in (["get", "Robot", "--project"], ["project", "show"]):
        items = await asyncio.to_thread(completion.get_completions, words, "p")
        assert [item.value for item in items] == ["pay"]


async def test_reusing_a_name_warns_about_the_deleted_images_that_it_exposes(team: Team) -> None:
    await push(team.node, "pay/app")
    manifest = await team.node.client.get("/v2/pay/app/manifests/v1", auth=team.users["root"])
    digest = manifest.headers["docker-content-digest"]
    (await team.node.client.delete(f"/v2/pay/app/manifests/{digest}", auth=team.users["root"])).raise_for_status()

    assert "restore the deleted images" in await team.run("root", "project delete pay")
    created = await team.run("root", "project create pay --maintainer bob")
    assert "restore the deleted images" in created
    assert "restore the deleted images" not in await team.run("root", "project create pa")

    restored = await team.node.call(team.users["bob"], "POST", "/rollbacks", repositories="pay/app", tags="v1")
    assert (restored.status_code, await team.node.pull("pay/app", team.users["bob"])) == (200, 200)
