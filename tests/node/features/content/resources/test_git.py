"""Resources that live in Git: directories, secrets by reference, pruning and drift."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from consensus.state.read.resources import get_resource
from node.features.lifecycle.webhooks.kinds import WEBHOOK
from tests.support.identity.team import Team
from tests.support.identity.team import team as team
from tests.support.management import document, problems
from tests.support.saved_files import save
from tests.support.terminal import terminal as terminal

RULE = "{kind: TagRule, name: %s, spec: {repositories: ['**'], immutable: [v1]}}"
HOOK = "kind: Webhook\nname: ci\nspec:\n  url: https://ci.example.com\n  %s"


@pytest.fixture
def directory(team: Team) -> Path:
    Path("git").mkdir()
    return Path("git")


async def stored_secret(team: Team) -> str:
    stored = team.node.services.state.read_blocking(lambda txn: get_resource(txn, "Webhook", "ci"))
    return await team.node.admin.keyring.decrypt(
        json.loads(stored.spec)["secret"], WEBHOOK.secret_purpose("ci", "secret")
    )


async def test_directory_is_read_whatever_the_case_of_its_suffixes(team: Team, directory: Path) -> None:
    for name in ("a.YAML", "b.Yml", "c.JSON", "d.yaml.txt"):
        save(directory / name, RULE % name[0])
    save(directory / "README.md", "Not a document.")
    assert (await team.run("root", "apply -f git --owner git --prune")).count("created") == 4
    assert "needs --owner or --project" in await team.run("root", "apply -f git --prune", code=2)


async def test_secrets_come_from_the_environment_or_a_file_beside_the_document(
    team: Team, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOOK_SECRET", " first ")
    save(directory / "hook.yaml", HOOK % "secret: {from_env: HOOK_SECRET}")
    assert await team.run("root", "apply -f git") == "Webhook/ci created\n"
    assert await stored_secret(team) == " first "

    save(directory / "secret", "second")
    save(directory / "hook.yaml", HOOK % "secret: {from_file: secret}")
    drift = await team.run("root", "diff -f git", code=1)
    assert "secret spec.secret changes" in drift
    assert "second" not in drift
    await team.run("root", "apply -f git")
    assert await stored_secret(team) == "second"


async def test_unusable_references_are_refused(team: Team, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EMPTY", "")
    monkeypatch.setenv("LATIN", "caf\udce9")
    monkeypatch.setenv("UNSUBSTITUTED", "$(HOOK_SECRET)")
    for field, message in (
        ("secret: {from_env: ABSENT}", "the environment variable ABSENT is not set"),
        ("secret: {from_env: EMPTY}", "the environment variable EMPTY is empty"),
        ("secret: {from_env: UNSUBSTITUTED}", "only a placeholder"),
        ("secret: {from_file: absent}", "cannot read git/absent"),
        ("secret: {from_env: A, from_file: b}", "expected either"),
        ("ca_certificate: {from_env: HOME}", "not a secret field"),
        ("secret: '{from_env: HOOK_SECRET}'", "only a placeholder"),
        ("secret: ' '", "the secret is blank"),
        ("secret: {from_env: LATIN}", "LATIN is not UTF-8 text"),
        ("secret: ${HOOK_SECRET}", "write {from_env: NAME}"),
    ):
        save(directory / "hook.yaml", HOOK % field)
        first_line = (await team.run("root", "apply -f git", code=1)).splitlines()[0]
        assert first_line.startswith("git/hook.yaml:5: spec.")
        assert message in first_line


async def test_server_never_reads_a_reference(team: Team) -> None:
    hook = document("Webhook", "ci", {"url": "https://ci.example.com", "secret": {"from_env": "HOME"}})
    assert "only the CLI reads them" in problems(await team.node.admin.try_apply(hook))["resources[0].spec.secret"]


async def test_diff_reports_changes_and_resources_without_an_owner(team: Team, directory: Path) -> None:
    admin = team.node.admin
    await admin.apply(*(resource for resource in await admin.items("/resources") if "owner" not in resource), owner="x")
    save(directory / "rule.yaml", RULE % "releases")
    await team.run("root", "apply -f git --owner git")
    command = "diff -f git --owner git"
    lines = (await team.run("root", command)).splitlines()
    assert lines[0].startswith("note: Project/pay is managed by hand")
    assert lines[-1] == "the cluster matches the files"

    await admin.apply(document("Group", "extra", {"members": []}))
    assert "Group/extra has no owner" in await team.run("root", command, code=1)
    await admin.apply(document("Group", "extra", {"members": []}), owner="git")
    await admin.apply(document("TagRule", "releases", {"repositories": ["**"], "immutable": ["v2"]}))
    applied = admin.services.state.applied()
    drift = json.loads(await team.run("root", f"{command} --json", code=1))
    assert [(change["name"], change["action"]) for change in drift["changes"]] == [
        ("releases", "updated"),
        ("extra", "deleted"),
    ]
    assert (drift["unowned"], admin.services.state.applied()) == ([], applied)


async def test_refusals_say_what_to_write(team: Team) -> None:
    rule = {"repositories": ["**"]}
    for kind, spec, advice in (
        ("TagRule", rule | {"immutable": [1.20]}, "put the value in quotes"),
        ("TagRule", rule | {"immutable": "v1"}, "write a list, such as [a] or [a, b]"),
        ("TagRule", rule | {"immutable": None}, "give a value, or leave the field out"),
        ("Robot", {"disabled": "true"}, "write true or false, without quotes"),
        ("Robot", {"expires": "30/06/2027"}, "such as 2027-06-30, or a time such as 2027-06-30T12:00:00Z"),
        ("Robot", {"expires": "2027-06-30T12:00:00"}, "2027-06-30T12:00:00Z"),
        ("Robot", {"expires": 2027}, "2027-06-30T12:00:00Z"),
    ):
        (message,) = problems(await team.node.admin.try_apply(document(kind, "a", spec))).values()
        assert message.endswith(advice)


async def test_date_alone_is_an_expiry(team: Team) -> None:
    await team.run("root", "apply -f -", "{kind: Robot, name: ci, spec: {expires: 2099-06-30}}")
    assert (await team.node.admin.get("/resources/Robot/ci"))["spec"] == {"expires": "2099-06-30T00:00:00Z"}
