"""The steps `projects` and `rules` of `meridian image import --from harbor`, from an imitation of Harbor."""

from __future__ import annotations

import re
import stat
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from node.client.api import ApiClient
from node.features.external.imports.harbor import client, migration
from node.features.external.imports.harbor.draft import owner_for
from node.features.loaded import KIND_CATALOG
from tests.support.distribution import servers
from tests.support.distribution.imitation import imitation
from tests.support.distribution.profiles import Profile
from tests.support.harbor.commands import command, imported, lines, step
from tests.support.harbor.commands import harbor as harbor
from tests.support.harbor.company import load_ldap_project
from tests.support.harbor.server import FakeHarbor, ldap_group, member, robot, rule, webhook
from tests.support.identity.slapd import GROUPS, password_of, running_slapd
from tests.support.lifecycle.retention import Repo
from tests.support.management import document
from tests.support.scripted_server import ScriptedServer
from tests.support.scripted_server import server as server
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal

pytestmark = pytest.mark.e2e


def file_mode(name: str) -> int:
    return stat.S_IMODE(Path(name).stat().st_mode)


async def edit(terminal: Terminal, reference: str, **fields: Any) -> None:
    """Change some fields of the resource KIND/PROJECT/NAME or KIND/NAME."""
    kind, *project, name = reference.split("/")
    current = await terminal.node.admin.get(f"/resources/{kind}/{name}", project="".join(project))
    await terminal.node.admin.apply(current | {"spec": current["spec"] | fields})


async def test_settings_become_resources(terminal: Terminal, harbor: FakeHarbor) -> None:
    events = ["PUSH_ARTIFACT", "PULL_ARTIFACT", "SCANNING_FAILED"]
    address = "https://ci.example.com/a?token=hush"
    harbor.project(
        "team",
        metadata={"public": "true", "prevent_vul": "true"},
        storage=2**30,
        members=[member("admin", 1, entity_id=1), member("ann", 1), member("bob", 4), member("c@example.com", 2)],
        robots=[robot("robot$team+ci", {"team": ["repository:push", "scan:create"]}, expires_at=2_000_000_000)],
        immutability=[rule("immutable_template", tags="!{latest,dev-*}"), rule("immutable_template", disabled=True)],
        retention=[rule("always", tags="v[0-1]*"), rule("latestPulledN", 5, "pr-**")],
        cron="",
        webhooks=[
            webhook("CI hook", events, auth_header="Bearer hush", address=address),
            webhook("chat", events, type="slack", address="https://hooks.slack.com/services/T/B/hush"),
            webhook("pulls", ["PULL_ARTIFACT"]),
            webhook("off", events, enabled=False),
            webhook("cloud", events, payload_format="CloudEvents"),
        ],
    )
    endpoint = {"url": "https://hub.docker.com", "type": "docker-hub", "credential": {"access_key": "hub-user"}}
    harbor.project("hub", registry=endpoint, members=[member("ann", 2)])
    harbor.push("hub/library/alpine", "3")
    harbor.robots = [robot("robot$scanner", {"*": ["repository:pull"], "/": ["user:list"]}, disable=True)]
    harbor.replication = [{"id": 1, "name": "to\nkind: User", "enabled": True}]

    report = await terminal.json(command(harbor, "--dry-run --resources-file harbor.yaml"))
    listed = ["prevent_vul", "c@example.com", "scan:create", "user:list", "immutability rule 2", "retention rule 2"]
    listed += ["PULL_ARTIFACT", "webhook off", "webhook cloud", "hub-user", "replication rule"]
    assert [text for text in listed if text not in lines(report, "decisions", "notes")] == []
    assert "member admin" not in lines(report, "decisions", "notes")
    assert file_mode("harbor.yaml") == 0o600
    assert "hush" not in str(report)
    await terminal.run("apply -f harbor.yaml --dry-run")
    assert not await imported(terminal, harbor)

    await step(terminal, harbor, "projects images rules")
    assert not any(path.startswith("/v2/hub") for path in harbor.requests)
    specs = await imported(terminal, harbor)
    assert specs.keys() == {change["resource"] for change in report["changes"]}
    assert "hush" not in str(specs)
    assert (specs["Project/team"].get("public"), specs["Project/hub"].get("public")) == (True, None)
    assert specs["Quota/team"] == {"max_bytes": "1GiB"}
    assert specs["RoleBinding/team/harbor-list-pull-push-delete"]["subjects"] == ["user:bob"]
    assert specs["RoleBinding/team/harbor-writer"]["subjects"] == ["user:c-example.com"]
    assert specs["RoleBinding/hub/harbor-reader"]["subjects"] == ["user:ann"]
    assert specs["Robot/team/ci"]["expires"] == "2033-05-18T03:33:20Z"
    assert specs["Robot/scanner"] == {"origin": f"{owner_for(harbor.url)}/{harbor.robots[0]['id']}", "disabled": True}
    assert specs["TagRule/team/harbor-rule-1"]["except_tags"] == ["latest", "dev-*"]
    assert specs["RetentionPolicy/team/harbor-rule-1"]["keep_tags"] == ["v0*", "v1*"]
    assert specs["RetentionPolicy/team/harbor-remove-the-rest"]["interval"] == "0s"
    assert specs["Upstream/harbor-hub"]["url"] == "https://registry-1.docker.io"
    hooks = [(spec["format"], spec["events"]) for name, spec in specs.items() if name.startswith("Webhook")]
    assert hooks == [("harbor", ["tag.set"]), ("slack", ["tag.set", "scan.failed"])]

    repeated = await terminal.json(command(harbor, "--dry-run"))
    assert repeated["changes"] == []
    assert "differ" not in lines(repeated, "notes")


async def test_a_step_shows_its_plan_and_asks_on_a_terminal(
    terminal: Terminal, harbor: FakeHarbor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migration, "is_interactive", lambda: True)
    harbor.project("team")
    output = await terminal.run(command(harbor, "--step projects"), "n\n", code=1)
    assert re.search("create Project/team.*Carry out this plan.*nothing was changed", output, re.DOTALL)
    assert not await imported(terminal, harbor)

    assert "1 created" in await terminal.run(command(harbor, "--step projects --yes"))


async def test_settings_that_meridian_would_refuse_do_not_spoil_the_others(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    hooks = [webhook("hook", ["PUSH_ARTIFACT"], address=f"https://{number}.example.com") for number in range(11)]
    hooks.insert(0, webhook("login", ["PUSH_ARTIFACT"], address="https://user:secret@example.com/"))
    retention = [rule("latestPushedK", number) for number in range(1, 22)]
    harbor.project("team", webhooks=hooks, retention=retention, registry={"url": "ftp://example.com"})

    report = await terminal.json(command(harbor, "--dry-run"))
    for text in ("webhook login: the Webhook would be invalid", "limit of 10", "limit of 20", "proxy cache: the"):
        assert text in lines(report, "decisions")
    await step(terminal, harbor, "projects rules")
    assert {name.partition("/")[0] for name in await imported(terminal, harbor)} == {"Project", "Webhook"}


async def test_access_follows_harbor_in_later_runs(terminal: Terminal, harbor: FakeHarbor) -> None:
    members = [member("ann", 1), member("bob", 2), member("cem", 3), member("dan", 3)]
    robots = [robot("robot$team+ci", {"team": ["repository:pull"]})]
    project = harbor.project("team", metadata={"public": "true"}, members=members, robots=robots)
    harbor.project("other", members=[member("bob", 2)])
    await step(terminal, harbor, "projects")

    project.members = [member("ann", 1), member("cem", 3), member("eve", 3)]
    project.robots = []
    project.metadata["public"] = "false"
    report = await step(terminal, harbor, "projects", "--repository 'team/**'")
    assert "adds: user:eve; removes: user:dan" in lines(report, "changes")
    assert "Robot/team/ci: it differs from Harbor's settings" in lines(report, "notes")

    specs = await imported(terminal, harbor)
    assert "public" not in specs["Project/team"]
    assert {name: spec["subjects"] for name, spec in specs.items() if "subjects" in spec} == {
        "RoleBinding/other/harbor-writer": ["user:bob"],
        "RoleBinding/team/harbor-maintainer": ["user:ann"],
        "RoleBinding/team/harbor-reader": ["user:cem", "user:eve"],
    }

    for status in (403, 500):
        harbor.failing = {".*/members": status}
        await step(terminal, harbor, "projects", code=1)
        assert await imported(terminal, harbor) == specs

    harbor.failing = {}
    harbor.projects.remove(project)
    assert "team: project: Harbor no longer has it" in lines(await step(terminal, harbor, "projects"), "decisions")


async def test_later_runs_undo_no_edit_and_no_restriction(terminal: Terminal, harbor: FakeHarbor) -> None:
    metadata = {"public": "true", "enable_content_trust_cosign": "true", "prevent_vul": "true", "severity": "High"}
    retention = [rule("latestPushedK", 5)]
    project = harbor.project("team", metadata=metadata, members=[member("ann", 1)], storage=5, retention=retention)
    harbor.robots = [robot("robot$ci", {"team": ["repository:push"]})]
    await step(terminal, harbor, "projects rules")
    policy = (await imported(terminal, harbor))["AdmissionPolicy/team/harbor-vulnerabilities"]
    assert policy["vulnerabilities"] == {"deny_severity": "high"}

    signers = {"keyless": [{"issuer": "https://login.example.com", "identity": "ci"}]}
    await edit(terminal, "AdmissionPolicy/team/harbor-cosign", require_signature=signers)
    await edit(terminal, "AdmissionPolicy/team/harbor-vulnerabilities", vulnerabilities={"not_covered": "allow"})
    await edit(terminal, "Project/team", public=False, description="ours")
    await edit(terminal, "User/ann", disabled=True, description="has left")
    await edit(terminal, "Robot/ci", disabled=True, repositories=["team/app"], allowed_networks=["10.0.0.0/8"])
    await edit(terminal, "Quota/team", max_bytes="1GiB")
    project.retention.append(rule("latestPushedK", 1, repositories="new/**"))
    before = await terminal.run("export")

    assert "REFUSES" not in lines(await step(terminal, harbor, "projects"), "decisions")
    report = await step(terminal, harbor, "rules")
    assert report["decisions"] == []
    assert "Quota/team: it differs from Harbor's settings" in lines(report, "notes")
    assert "retention policies: they differ" in lines(report, "notes")
    assert await terminal.run("export") == before

    await edit(terminal, "Robot/ci", disabled=False)
    harbor.robots[0]["disable"] = True
    await step(terminal, harbor, "projects")
    assert (await imported(terminal, harbor))["Robot/ci"]["disabled"]


async def test_a_quota_that_meridian_already_has_stays(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team", storage=5)
    await step(terminal, harbor, "projects")
    await terminal.node.admin.apply(document("Quota", "team", {"max_bytes": "1GiB"}))
    report = await step(terminal, harbor, "rules")
    assert (report["changes"], "already has a Quota" in lines(report, "decisions")) == ([], True)


async def test_what_cannot_be_read_is_listed_and_stops_retention(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team", retention=[rule("latestPushedK", 1)], members=[member("ann", 1)], storage=5)
    harbor.failing = {".*/(immutabletagrules|members|summary|users|robots)": 403}

    decisions = lines(await step(terminal, harbor, "projects rules"), "decisions")
    assert list(await imported(terminal, harbor)) == ["Project/team", "Quota/team"]
    for subject in ("team: immutability rules", "team: members", "system robots", "users"):
        assert f"{subject}: could not be read: the source returned 403" in decisions
    assert "it could remove immutable tags" in decisions
    assert "other projects" in decisions


async def test_a_list_that_shrinks_between_pages_is_read_again(
    terminal: Terminal, harbor: FakeHarbor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "PAGE_SIZE", 2)
    members = harbor.project("team", members=[member(name, 3) for name in ("ann", "bob", "cem", "dan")]).members
    harbor.after_request = lambda path: path.endswith("/members") and len(members) == 4 and members.pop(0)
    await step(terminal, harbor, "projects")
    specs = await imported(terminal, harbor)
    assert specs["RoleBinding/team/harbor-reader"]["subjects"] == ["user:bob", "user:cem", "user:dan"]


@pytest.mark.parametrize("storage", [-1, 2**30])
async def test_the_report_has_the_lines_that_make_retention_remove_more(
    terminal: Terminal, harbor: FakeHarbor, storage: int
) -> None:
    harbor.project("team", storage=storage, retention=[rule("latestPulledN", 1)])
    for tag in ("unused", "in-use"):
        harbor.push("team/app", tag, days=60)
    harbor.pull("team/app", "in-use", days=1)
    report = await step(terminal, harbor, "projects images rules")

    remarks = lines(report, "notes" if storage == -1 else "decisions")
    assert ("PUSHES WILL FAIL" in remarks) == (storage != -1)
    for line in ("`remove_untagged_after: 7d`", "`per_image: true`", "`keep_pulled_within: 30d`"):
        assert line in remarks

    await edit(terminal, "RetentionPolicy/team/harbor-remove-the-rest", remove_untagged_after="7d")
    changed = {"keep_tags": [], "tags": ["*"], "per_image": True, "keep_pulled_within": "30d"}
    await edit(terminal, "RetentionPolicy/team/harbor-rule-1", **changed)
    decisions = await Repo(terminal.node.admin, "team/app").decisions()
    assert (decisions["unused"][:6], decisions["in-use"][:4]) == ("remove", "keep")


async def test_the_rule_of_a_proxy_cache_removes_untagged_images(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("hub", registry={"url": "https://example.com"}, retention=[rule("nDaysSinceLastPull", 7, extras="")])
    await step(terminal, harbor, "projects rules")
    specs = await imported(terminal, harbor)
    assert specs["RetentionPolicy/hub/harbor-remove-the-rest"]["remove_untagged_after"] == "7d"


async def test_the_allowlist_that_harbor_uses_becomes_an_exception(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.allowlist = {"items": [{"cve_id": "CVE-2023-44487"}]}
    own = {"items": [{"cve_id": "CVE-2020-14343"}]}
    uses_own = {"prevent_vul": "true", "reuse_sys_cve_allowlist": "false"}
    harbor.project("own", metadata=uses_own, allowlist=own | {"expires_at": 4_000_000_000})
    harbor.project("expired", metadata=uses_own, allowlist=own | {"expires_at": 1})
    harbor.project("system", metadata={"prevent_vul": "true"}, allowlist=own)
    harbor.project("unprotected", allowlist=own)

    assert "ExternalScanner. With `not_covered: allow`" in lines(await step(terminal, harbor, "projects"), "decisions")
    specs = await imported(terminal, harbor)
    exceptions = {
        name: (spec["vulnerabilities"], spec["expires"]) for name, spec in specs.items() if "Exception" in name
    }
    assert exceptions == {
        "VulnerabilityException/own/harbor-allowlist": (["CVE-2020-14343"], "2096-10-02T07:06:40Z"),
        "VulnerabilityException/system/harbor-allowlist": (["CVE-2023-44487"], "2100-01-01T00:00:00Z"),
    }


@pytest.mark.parametrize("setting", ["enable_content_trust", "enable_content_trust_cosign"])
async def test_images_that_harbor_would_block_are_blocked_from_the_first_step(
    terminal: Terminal, harbor: FakeHarbor, setting: str
) -> None:
    harbor.project("team", metadata={"public": "true", setting: "true"})
    await step(terminal, harbor, "projects")
    await Repo(terminal.node.admin, "team/app").image("v1")

    response = await terminal.node.admin.node.client.get("/v2/team/app/manifests/v1")
    assert (response.status_code, "harbor-" in response.text) == (403, True)


async def test_receivers_keep_their_names_in_any_order(terminal: Terminal, harbor: FakeHarbor) -> None:
    addresses = ["https://a.example.com/1", "https://b.example.com/1", "https://b.example.com/2"]
    hook = webhook("ci", ["PUSH_ARTIFACT"])
    hook["targets"] = [{"type": "http", "address": address, "auth_header": address} for address in addresses]
    harbor.project("team", webhooks=[hook])
    assert len((await step(terminal, harbor, "projects rules"))["changes"]) == 3

    hook["targets"].reverse()
    report = await step(terminal, harbor, "rules")
    assert (report["changes"], report["notes"]) == ([], [])


async def test_members_of_identity_providers(terminal: Terminal, harbor: FakeHarbor) -> None:
    dns = {11: "CN=Devs,ou=groups,dc=x", 12: "cn=ops,ou=a,dc=x", 13: "CN=Ops,ou=b,dc=x"}
    harbor.groups = [ldap_group(number, "label", dn) for number, dn in dns.items()]
    groups = [member("admins", 3, "g", entity_id=11), member("ops", 3, "g", entity_id=12)]
    harbor.project("team", members=[member("ann", 3), *groups])

    async def subjects(auth_mode: str, options: str = "--identity-provider corp") -> Any:
        harbor.auth_mode = auth_mode
        await step(terminal, harbor, "projects", options)
        return (await imported(terminal, harbor)).get("RoleBinding/team/harbor-reader", {}).get("subjects")

    assert await subjects("ldap_auth", "") is None
    assert await subjects("ldap_auth") == ["group:corp/devs", "user:corp/ann"]
    assert await subjects("oidc_auth") == ["group:corp/admins", "group:corp/ops"]
    harbor.configuration["oidc_auto_onboard"] = True
    assert await subjects("oidc_auth") == ["group:corp/admins", "group:corp/ops", "user:corp/ann"]


async def test_an_ldap_group_with_capitals_keeps_its_access(
    terminal: Terminal, harbor: FakeHarbor, tmp_path_factory: pytest.TempPathFactory
) -> None:
    load_ldap_project(harbor)
    harbor.push("team/app", "v1")
    with running_slapd(tmp_path_factory.mktemp("slapd")) as slapd:
        slapd.add(f"cn=Payments Team,{GROUPS}", "groupOfNames", member=slapd.add_user("hana"))
        slapd.add_user("ivan")
        await terminal.node.admin.apply(document("LdapProvider", "corp", slapd.spec))
        report = await step(terminal, harbor, "projects", "--identity-provider corp")
        await step(terminal, harbor, "images")

        for name, status in (("hana", 200), ("ivan", 401)):
            login, _ = await terminal.node.log_in((name, password_of(name)))
            assert await terminal.node.pull("team/app", login) == status
    assert "system administrator: the group cn=Registry-Admins" in lines(report, "decisions")


async def test_only_an_administrator_can_import(terminal: Terminal, harbor: FakeHarbor) -> None:
    await terminal.log_in(await terminal.node.robot("auditor", "auditor"))
    assert "needs the permission manage" in await terminal.run(command(harbor, "--step images"), code=1)
    assert not harbor.requests


def test_existing_access_is_read_linearizably(server: ScriptedServer) -> None:
    server.add({"principal": "user:admin", "allowed": True, "reason": ""})
    server.add({"items": [], "next": None})
    server.add({"items": [], "next": None, "cursor": "0"})
    server.add({"cluster_version": 17})
    with closing(ApiClient(f"http://{server.address}")) as api:
        assert migration.new_draft(api, KIND_CATALOG, "harbor", overwrite=False).foreign == []
    assert [request.headers["meridian-consistency"] for request in server.requests] == ["linearizable"] * 4


async def test_wrong_options_and_logins(terminal: Terminal, harbor: FakeHarbor) -> None:
    assert "--step projects" in await terminal.run(command(harbor, ""), code=2)
    assert "--map-project" in await terminal.run(command(harbor, "--dry-run --prefix old"), code=2)
    assert "two projects" in await terminal.run(command(harbor, "--dry-run --map-project team"), code=2)
    assert "need --from harbor" in await terminal.run(f"image import {harbor.url} --step images", code=2)
    assert "cannot write" in await terminal.run(command(harbor, "--dry-run --resources-file absent/x.yaml"), code=1)

    output = await terminal.run(command(harbor, "--dry-run"), code=1, MERIDIAN_SOURCE_PASSWORD="wrong")
    assert "refused the login" in output


async def test_another_registry_is_reported_as_not_being_harbor(terminal: Terminal, harbor: FakeHarbor) -> None:
    with imitation(Profile()) as registry:
        other = f"image import {registry.url} --from harbor --source-username {servers.USERNAME} --dry-run"
        output = await terminal.run(other, code=1, MERIDIAN_SOURCE_PASSWORD=servers.PASSWORD)
    assert "does not seem to be Harbor" in output

    harbor.failing["/projects"] = 403
    assert "cannot list the projects" in await terminal.run(command(harbor, "--dry-run"), code=1)
