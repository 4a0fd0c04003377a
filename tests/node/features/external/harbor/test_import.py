"""`meridian image import --from harbor`, between an imitation of Harbor and a node with authentication."""

from __future__ import annotations

import asyncio
import re
import stat
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.access import binding
from consensus.model.names import RepositoryName, Tag
from node.client.api import ApiClient
from node.features.external.client.push import referrers_tag
from node.features.external.harbor import client, model
from node.features.external.harbor.draft import owner_for
from node.features.external.harbor.migration import existing_resources
from tests.support.distribution import servers
from tests.support.distribution.imitation import imitation
from tests.support.distribution.memory import registry_writer
from tests.support.distribution.profiles import Profile
from tests.support.harbor.commands import command, omitted, written
from tests.support.harbor.commands import harbor as harbor
from tests.support.harbor.server import PASSWORD, USERNAME, FakeHarbor, fake_harbor, member, robot, rule, webhook
from tests.support.lifecycle.retention import Repo
from tests.support.management import document
from tests.support.scripted_server import ScriptedServer
from tests.support.scripted_server import server as server
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal

pytestmark = pytest.mark.e2e


def file_mode(name: str) -> int:
    return stat.S_IMODE(Path(name).stat().st_mode)


async def test_images_keep_their_push_times_and_accessories(
    terminal: Terminal, harbor: FakeHarbor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "PAGE_SIZE", 2)
    name = "2024/tools/app"  # The project looks like an id, and the repository has a slash.
    harbor.project("2024", retention=[rule("latestPushedK", 2)])
    harbor.project("empty")
    harbor.project("third")
    retagged = harbor.push(name, "build-8", days=9)
    harbor.push(name, "build-9", days=8)
    harbor.push(name, "build-10", days=7)
    platform = harbor.images.image("", b"layer")
    signed = harbor.push(name, "build-11", "latest", days=6, image=harbor.images.index("", platform))
    harbor.push(name, "prod", days=3, image=retagged)
    untagged = harbor.push(name)
    sbom = harbor.attach(name, signed, harbor.images.referrer(signed, b"sbom"))
    signature = harbor.attach(name, signed, harbor.images.image(f"{name}:{referrers_tag(signed.digest)}.sig", b"sig"))

    report = await terminal.json(command(harbor))
    assert (report["tags"]["created"], report["undated_tags"], report["unconfirmed_lists"]) == (7, [], {})
    assert any("/repositories/tools%252Fapp/artifacts" in path for path in harbor.requests)
    repo = Repo(terminal.node.admin, name)
    for manifest in (untagged, sbom, signature, platform):
        await repo.pull(str(manifest.digest))

    await terminal.run("apply -f harbor.yaml")
    removed = {tag for tag, decision in (await repo.decisions()).items() if decision.startswith("remove")}
    assert {tag for tag in removed if ":" not in tag} == {"build-9", "build-10"}
    assert "0 created, 0 moved, 7 unchanged" in await terminal.run(command(harbor))


async def test_neither_a_dry_run_nor_a_copy_counts_as_a_pull(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team")
    platform = harbor.images.image("", b"layer")
    index = harbor.push("team/app", "v1", image=harbor.images.index("", platform))
    signature = harbor.images.image(f"team/app:{referrers_tag(index.digest)}.sig", b"signature")
    harbor.attach("team/app", index, signature)
    harbor.push("team/app")

    plain_import = f"image import {harbor.url} --source-username {USERNAME} --repository team/app"
    await terminal.run(f"{plain_import} --dry-run")
    await terminal.run(plain_import)
    assert harbor.pull_times() == {}

    # This run also has to find out that the platform and the signature in Meridian are Harbor's.
    harbor.push("team/app", "v2")
    harbor.requests.clear()
    planned = await terminal.json(command(harbor, "--dry-run"))
    assert planned["tags"] == {"created": 1, "moved": 0, "unchanged": 2, "kept": 0}
    assert (planned["manifests"], planned["copied_bytes"]) == (None, None)
    assert "blobs:        unknown" in await terminal.run(command(harbor, "--dry-run"))
    assert [path for path in harbor.requests if re.search("/(manifests|referrers|blobs)/", path)] == []

    copied = await terminal.json(command(harbor))
    assert copied["tags"] == planned["tags"]
    await terminal.run(command(harbor))
    assert harbor.pull_times() == {}

    async with registry_writer(harbor.url.removeprefix("http://"), username=USERNAME, password=PASSWORD) as registry:
        await registry.manifest(RepositoryName("team/app"), Tag("v1"))
    assert harbor.pull_times().keys() == {"team/app:v1", f"team/app@{index.digest}"}


async def test_settings_become_resources_that_apply_accepts(terminal: Terminal, harbor: FakeHarbor) -> None:
    events = ["PUSH_ARTIFACT", "PULL_ARTIFACT", "SCANNING_FAILED"]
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
            webhook("CI hook", events, auth_header="Bearer hook-secret"),
            webhook("chat", events, type="slack", address="https://hooks.slack.com/services/T/B/x"),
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

    report = await terminal.json(command(harbor, "--dry-run"))
    specs = written(report)
    assert (specs["Project/team"].get("public"), specs["Project/hub"].get("public")) == (True, None)
    assert [name for name in specs if name.startswith(("Quota", "User"))] == [
        "Quota/team",
        "User/ann",
        "User/bob",
    ]
    assert specs["Quota/team"] == {"max_bytes": "1GiB"}
    assert specs["RoleBinding/team/harbor-list-pull-push-delete"]["subjects"] == ["user:bob"]
    assert specs["RoleBinding/hub/harbor-reader"]["subjects"] == ["user:ann"]
    assert specs["Robot/team/ci"]["expires"] == "2033-05-18T03:33:20Z"
    assert specs["Robot/scanner"] == {"origin": f"{owner_for(harbor.url)}/{harbor.robots[0]['id']}", "disabled": True}
    assert specs["TagRule/team/harbor-rule-1"]["except_tags"] == ["latest", "dev-*"]
    assert specs["RetentionPolicy/team/harbor-rule-1"]["keep_tags"] == ["v0*", "v1*"]
    assert specs["RetentionPolicy/team/harbor-remove-the-rest"]["interval"] == "0s"
    assert specs["Upstream/harbor-hub"]["url"] == "https://registry-1.docker.io"
    hooks = {name: spec for name, spec in specs.items() if name.startswith("Webhook")}
    assert [(spec["format"], spec["events"], spec.get("authorization")) for spec in hooks.values()] == [
        ("harbor", ["tag.set"], "Bearer hook-secret"),
        ("slack", ["tag.set", "scan.failed"], None),
    ]

    listed = ["prevent_vul", "member admin", "c@example.com", "scan:create", "user:list", "immutability rule 2"]
    listed += ["retention rule 2", "PULL_ARTIFACT", "webhook off", "webhook cloud", "hub-user", "replication rule"]
    assert [text for text in listed if text not in omitted(report)] == []
    assert "hook-secret" not in str(report)
    assert file_mode("harbor.yaml") == 0o600
    assert not any(path.startswith("/v2/hub") for path in harbor.requests)
    assert not await terminal.node.admin.items("/resources/Project")

    await terminal.run("apply -f harbor.yaml")
    assert await terminal.json(command(harbor, "--dry-run")) == report
    assert {change["action"] for change in (await terminal.json("apply -f harbor.yaml"))["changes"]} == {"unchanged"}


async def test_settings_that_meridian_would_refuse_do_not_spoil_the_file(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    hooks = [webhook("hook", ["PUSH_ARTIFACT"]) for _ in range(11)]
    hooks.insert(0, webhook("login", ["PUSH_ARTIFACT"], address="https://user:secret@example.com/"))
    retention = [rule("latestPushedK", number) for number in range(1, 22)]
    harbor.project("team", webhooks=hooks, retention=retention, registry={"url": "ftp://example.com"})

    report = await terminal.json(command(harbor))
    assert {name.partition("/")[0] for name in written(report)} == {"Project", "Webhook"}
    for text in ("webhook login: the Webhook would be invalid", "limit of 10", "limit of 20", "proxy cache: the"):
        assert text in omitted(report)
    await terminal.run("apply -f harbor.yaml")


async def test_a_later_run_keeps_the_reviewed_file_and_lists_outdated_resources(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    project = harbor.project("team", members=[member("ann", 1), member("bob", 2)])
    first = await terminal.json(command(harbor))
    await terminal.run("apply -f harbor.yaml")
    project.members.pop()

    second = await terminal.json(command(harbor))
    assert second["harbor"]["resources_file"] == "harbor-2.yaml"
    assert written(first).keys() - written(second).keys() == {"User/bob", "RoleBinding/team/harbor-writer"}
    assert "team: RoleBinding/harbor-writer: it is from an earlier import" in omitted(second)


async def test_what_cannot_be_read_is_listed_and_stops_retention(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team", retention=[rule("latestPushedK", 1)], members=[member("ann", 1)], storage=5)
    harbor.push("team/app", "v1")
    harbor.failing = {".*/(immutabletagrules|members|summary|users|robots)": 403}

    report = await terminal.json(command(harbor))
    assert list(written(report)) == ["Project/team", "Quota/team"]
    for subject in ("team: immutability rules", "team: members", "system robots", "users"):
        assert f"{subject}: could not be read: the source returned 403" in omitted(report)
    assert "it could remove immutable tags" in omitted(report)
    assert "other projects" in omitted(report)
    assert report["verified_tags"] == 1


@pytest.mark.parametrize(
    ("path", "status", "message"),
    [
        ("/projects", 404, "cannot list the projects"),
        (".*/repositories", 403, "cannot read the repositories"),
        (".*/artifacts", 403, "team/app  listing"),
        (".*/artifacts", 404, "has the repository, but returned 404"),
        (".*/members", 500, "cannot read the members"),
    ],
)
async def test_missing_images_and_outages_are_failures(
    terminal: Terminal, harbor: FakeHarbor, path: str, status: int, message: str
) -> None:
    harbor.project("team")
    harbor.push("team/app", "v1")
    harbor.failing = {path: status}
    assert message in await terminal.run(command(harbor), code=1)


async def test_a_named_tag_is_not_copied_without_its_push_time(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team")
    harbor.push("team/app", "v1")
    harbor.failing = {".*/artifacts": 403}
    output = await terminal.run(command(harbor, "--repository team/app --tag v1"), code=1)
    assert "push times are unknown" in " ".join(output.split())


async def test_a_list_that_shrinks_between_pages_is_read_again(
    terminal: Terminal, harbor: FakeHarbor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "PAGE_SIZE", 2)
    members = harbor.project("team", members=[member(name, 3) for name in ("ann", "bob", "cem", "dan")]).members
    harbor.after_request = lambda path: path.endswith("/members") and len(members) == 4 and members.pop(0)
    specs = written(await terminal.json(command(harbor)))
    assert specs["RoleBinding/team/harbor-reader"]["subjects"] == ["user:bob", "user:cem", "user:dan"]


@pytest.mark.parametrize("existing", ["project", "repository", "tag"])
async def test_a_project_name_that_is_in_use_needs_a_decision(
    terminal: Terminal, harbor: FakeHarbor, existing: str
) -> None:
    harbor.project("team", metadata={"public": "true"}, members=[member("ann", 1)], retention=[rule("always")])
    harbor.push("team/app", "v1")
    admin = terminal.node.admin
    if existing == "project":
        await admin.apply(document("Project", "team"))
    else:
        await Repo(admin, "team/app" if existing == "tag" else "team/ours").image("ours")

    refused = await terminal.json(command(harbor), code=1)
    assert (written(refused), refused["manifests"]) == ({}, 0)
    assert "--map-project" in refused["failures"][0]["reason"]

    renamed = await terminal.json(command(harbor, "--map-project team=old"))
    assert written(renamed)["RoleBinding/old/harbor-maintainer"]["repositories"] == ["old/**"]
    assert list(await Repo(admin, "old/app").tags()) == ["v1"]
    merged = await terminal.json(command(harbor, "--map-project team=team"))
    without_suffixes = {name.partition(".")[0] for name in written(merged)}
    assert without_suffixes - {"Project/team"} == {"User/ann", "RoleBinding/team/harbor-maintainer"}
    await terminal.run(f"apply -f {merged['harbor']['resources_file']}")
    assert not (await admin.get("/resources/Project/team"))["spec"].get("public")
    await terminal.run(command(harbor), code=1)


async def test_two_projects_cannot_get_one_name_or_a_reserved_one(terminal: Terminal, harbor: FakeHarbor) -> None:
    for name in ("one", "two", "meridian"):
        harbor.project(name, members=[member("ann", 1)])
        harbor.push(f"{name}/app", "v1")
    report = await terminal.json(command(harbor, "--map-project one=two"), code=1)
    assert (written(report), len(report["failures"]), report["manifests"]) == ({}, 3, 0)


async def test_without_inspect_nothing_is_copied(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team")
    harbor.push("team/private", "v1")
    await terminal.node.admin.apply(document("Project", "team", {"public": True}))
    await terminal.log_in(await terminal.node.robot("writer", "writer"))

    assert "needs the permission inspect" in await terminal.run(command(harbor), code=1)
    assert not harbor.requests


def test_existing_access_is_read_linearizably(server: ScriptedServer) -> None:
    server.add({"principal": "user:admin", "allowed": True, "reason": ""})
    server.add({"items": [], "next": None})
    with closing(ApiClient(f"http://{server.address}")) as api:
        assert existing_resources(api) == []
    assert [request.headers["meridian-consistency"] for request in server.requests] == ["linearizable"] * 2


async def test_blocked_images_are_imported_with_pull_unverified(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team", metadata={"enable_content_trust_cosign": "true", "prevent_vul": "true"})
    harbor.push("team/app", "v1")
    await terminal.run(command(harbor))
    await terminal.run("apply -f harbor.yaml")
    image = harbor.push("team/app", "v2", image=harbor.images.index("", harbor.images.image("", b"layer")))
    harbor.attach("team/app", image, harbor.images.referrer(image, b"sbom"))
    assert "403" in await terminal.run(command(harbor), code=1)

    role = document("Role", "unverified", {"actions": ["pull", "pull-unverified"]})
    await terminal.node.admin.apply(role, binding("unverified", "robot:importer", "unverified"))
    harbor.push("team/app", "v3")
    report = await terminal.json(command(harbor))
    assert (report["verified_tags"], report["failures"]) == (3, [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second"),
    [("robot$team+x", "robot$team+x-2"), ("robot$team+a b", "robot$team+a-b"), ("robot$ci", "robot$team+ci")],
)
async def test_a_robot_keeps_its_name_whatever_other_robots_exist(
    terminal: Terminal, harbor: FakeHarbor, first: str, second: str
) -> None:
    project = harbor.project("team")
    await terminal.run(command(harbor))
    await terminal.run("apply -f harbor.yaml")
    await terminal.node.admin.apply(document("Robot", "x", project="team"))

    async def names_for(*robots: str) -> dict[str, str]:
        project.robots = [robot(name, {}, description=name) for name in robots]
        specs = written(await terminal.json(command(harbor)))
        return {spec["description"]: name for name, spec in specs.items() if name.startswith("Robot")}

    names = await names_for(first, second)
    assert await names_for(second, first) == names
    assert await names_for(first) | await names_for(second) == names

    lookalike = f"robot$team+{names[first].rpartition('/')[2]}"
    assert (await names_for(lookalike, first))[first] == names[first]


async def test_a_renamed_robot_keeps_its_name_when_the_original_becomes_free(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    harbor.project("team")
    harbor.robots = [robot("robot$ci", {})]
    await terminal.node.admin.apply(document("Robot", "ci"))
    first = written(await terminal.json(command(harbor)))
    await terminal.run("apply -f harbor.yaml")

    await terminal.run("delete Robot ci")
    assert written(await terminal.json(command(harbor))) == first


async def test_a_recreated_robot_or_user_does_not_inherit_the_old_account(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    old = robot("robot$team+ci", {"team": ["repository:pull"]})
    project = harbor.project("team", robots=[old], members=[member("ann", 3)])
    await terminal.run(command(harbor))
    await terminal.run("apply -f harbor.yaml")

    project.robots = [robot("robot$team+ci", {"team": ["repository:push"]})]
    project.members = [member("ann", 1, entity_id=10**6)]
    report = await terminal.json(command(harbor))
    specs = written(report)
    (new,) = (name.removeprefix("Robot/") for name in specs if name.startswith("Robot"))
    assert new != "team/ci"
    assert [spec["subjects"] for spec in specs.values() if "subjects" in spec] == [[f"robot:{new}"]]
    assert "ci is from an earlier robot" in omitted(report)
    assert "user:ann is from an earlier user" in omitted(report)

    await terminal.run("apply -f harbor-2.yaml")
    await terminal.run("delete Robot ci --project team")
    assert written(await terminal.json(command(harbor))) == specs


async def test_a_recreated_project_does_not_get_the_old_images(terminal: Terminal, harbor: FakeHarbor) -> None:
    project = harbor.project("team")
    await terminal.run(command(harbor))
    await terminal.run("apply -f harbor.yaml")

    project.id += 10**6
    project.metadata["public"] = "true"
    harbor.push("team/app", "v1")
    report = await terminal.json(command(harbor), code=1)
    assert (written(report), report["manifests"]) == ({}, 0)


async def test_receivers_keep_their_names_in_any_order(terminal: Terminal, harbor: FakeHarbor) -> None:
    addresses = ["https://a.example.com/1", "https://b.example.com/1", "https://b.example.com/2"]
    hook = webhook("ci", ["PUSH_ARTIFACT"])
    hook["targets"] = [{"type": "http", "address": address, "auth_header": address} for address in addresses]
    harbor.project("team", webhooks=[hook])
    first = written(await terminal.json(command(harbor)))

    hook["targets"].reverse()
    assert written(await terminal.json(command(harbor))) == first
    hook["targets"].pop()
    assert written(await terminal.json(command(harbor))).items() <= first.items()


@pytest.mark.parametrize("setting", ["enable_content_trust", "enable_content_trust_cosign"])
async def test_images_that_harbor_would_block_stay_blocked(
    terminal: Terminal, harbor: FakeHarbor, setting: str
) -> None:
    harbor.project("team", metadata={"public": "true", setting: "true"})
    harbor.push("team/app", "v1")
    await terminal.run(command(harbor))
    await terminal.run("apply -f harbor.yaml")

    response = await terminal.node.admin.node.client.get("/v2/team/app/manifests/v1")
    assert (response.status_code, "harbor-" in response.text) == (403, True)


async def test_admission_policies_have_the_severity_and_keep_their_signers(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    harbor.project("team", metadata={"enable_content_trust_cosign": "true", "prevent_vul": "true", "severity": "High"})
    await terminal.run(command(harbor))
    file = Path("harbor.yaml")
    content = await asyncio.to_thread(file.read_text)
    await asyncio.to_thread(file.write_text, content.replace("replace-this.invalid", "login.example.com"))
    await terminal.run("apply -f harbor.yaml")

    specs = written(await terminal.json(command(harbor)))
    assert "login.example.com" in str(specs["AdmissionPolicy/team/harbor-cosign"])
    assert specs["AdmissionPolicy/team/harbor-vulnerabilities"]["vulnerabilities"]["deny_severity"] == "high"


async def test_a_token_in_the_address_of_a_webhook_stays_secret(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team", webhooks=[webhook("ci", ["PUSH_ARTIFACT"], address="https://ci.example.com/a?token=hush")])
    spec = written(await terminal.json(command(harbor)))["Webhook/team/ci"]
    await terminal.run("apply -f harbor.yaml")
    assert "hush" not in str(await terminal.node.admin.items("/resources"))
    assert spec["url"] + spec["secret_path"] == "https://ci.example.com/a?token=hush"


async def test_another_harbor_does_not_take_over_imported_names(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("library", members=[member("ann", 1)])
    harbor.push("library/private", "v1")
    harbor.robots = [robot("robot$ci", {"library": ["repository:pull"]})]
    await terminal.run(command(harbor))
    await terminal.run("apply -f harbor.yaml")

    async with fake_harbor() as other:
        other.project("library", metadata={"public": "true"})
        other.push("library/app", "v1")
        other.project("second", members=[member("ann", 1)])
        other.robots = [robot("robot$ci", {"second": ["repository:pull"]})]
        report = await terminal.json(command(other), code=1)
    names = [name for name in written(report) if not name.startswith("Role")]
    assert names == ["Project/second", "Robot/ci-934f635870fb"]


@pytest.mark.parametrize(("first", "second"), [("one", "two"), ("old", "two"), ("one", "old")])
async def test_two_runs_cannot_give_one_name_to_two_projects(
    terminal: Terminal, harbor: FakeHarbor, first: str, second: str
) -> None:
    harbor.project(first)
    harbor.project(second, metadata={"public": "true"}, retention=[rule("latestPushedK", 1)])
    harbor.push(f"{first}/private", "v1")
    harbor.push(f"{second}/app", "v1")
    first_run = command(harbor, f"--repository '{first}/**' --map-project {first}=old")
    await terminal.run(first_run)
    await terminal.run("apply -f harbor.yaml")

    report = await terminal.json(command(harbor, f"--repository '{second}/**' --map-project {second}=old"), code=1)
    assert (written(report), report["manifests"]) == ({}, 0)
    await terminal.run(first_run)


async def test_a_private_project_is_not_merged_into_a_public_one(terminal: Terminal, harbor: FakeHarbor) -> None:
    await terminal.node.admin.apply(document("Project", "open", {"public": True}))
    harbor.project("team")
    harbor.push("team/app", "v1")
    report = await terminal.json(command(harbor, "--map-project team=open"), code=1)
    assert report["manifests"] == 0


async def test_a_merged_project_gets_no_cache_or_quota_over_its_own_images(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    await terminal.node.admin.apply(document("Project", "team"))
    harbor.project("hub", registry={"url": "https://hub.docker.com", "type": "docker-hub"}, storage=5)
    report = await terminal.json(command(harbor, "--map-project hub=team"))
    assert written(report) == {"Project/team": {}}
    assert "hub: proxy cache" in omitted(report)
    assert "hub: quota" in omitted(report)


async def test_a_misspelled_project_to_rename_stops_the_import(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team")
    harbor.push("team/app", "v1")
    assert "no project named taem" in await terminal.run(command(harbor, "--map-project taem=old"), code=1)


@pytest.mark.parametrize("project", ["team", "prod/app"])
async def test_harbor_cannot_list_repositories_of_a_project_that_was_not_checked(
    terminal: Terminal, harbor: FakeHarbor, monkeypatch: pytest.MonkeyPatch, project: str
) -> None:
    ours = Repo(terminal.node.admin, "prod/app")
    await ours.image("v1")
    tags = await ours.tags()
    harbor.project(project)
    harbor.push("prod/app", "v1")
    get_all = client.HarborApi.get_all

    async def misleading(api: client.HarborApi, path: str, kind: Any, **query: object) -> Any:
        if path.endswith("/repositories"):
            return [model.NamedObject(name="prod/app")]
        return await get_all(api, path, kind, **query)

    monkeypatch.setattr(client.HarborApi, "get_all", misleading)
    await terminal.run(command(harbor), code=1)
    assert await ours.tags() == tags


async def test_rules_with_wildcards_that_reach_imported_images_are_listed(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    await terminal.node.admin.apply(
        binding("everyone", "anonymous", "reader", "**"),
        binding("elsewhere", "anonymous", "reader", "x*/**"),
        document("RetentionPolicy", "sweep", {"repositories": ["t*/**"], "keep_last": 1}),
    )
    harbor.project("team")
    listed = omitted(await terminal.json(command(harbor)))
    assert "RoleBinding everyone" in listed
    assert "RetentionPolicy sweep" in listed
    assert "elsewhere" not in listed


async def test_members_of_identity_providers(terminal: Terminal, harbor: FakeHarbor) -> None:
    dns = {11: "cn=devs,ou=groups,dc=x", 12: "cn=ops,ou=a,dc=x", 13: "CN=Ops,ou=b,dc=x"}
    harbor.groups = [{"id": number, "group_name": "label", "ldap_group_dn": dn} for number, dn in dns.items()]
    groups = [member("admins", 3, "g", entity_id=11), member("ops", 3, "g", entity_id=12)]
    harbor.project("team", members=[member("ann", 3), *groups])

    async def subjects(auth_mode: str, options: str = "--identity-provider corp") -> Any:
        harbor.auth_mode = auth_mode
        specs = written(await terminal.json(command(harbor, options)))
        return specs.get("RoleBinding/team/harbor-reader", {}).get("subjects")

    assert await subjects("ldap_auth", "") is None
    assert await subjects("ldap_auth") == ["group:corp/devs", "user:corp/ann"]
    assert await subjects("oidc_auth") == ["group:corp/admins", "group:corp/ops"]
    harbor.auto_onboard = True
    assert await subjects("oidc_auth") == ["group:corp/admins", "group:corp/ops", "user:corp/ann"]


async def test_wrong_options_and_logins(terminal: Terminal, harbor: FakeHarbor) -> None:
    assert "--map-project" in await terminal.run(command(harbor, "--prefix old"), code=2)
    assert "two projects" in await terminal.run(command(harbor, "--map-project team"), code=2)
    assert "need --from harbor" in await terminal.run(f"image import {harbor.url} --map-project a=b", code=2)
    assert "cannot write" in await terminal.run(command(harbor, "--resources-file absent/x.yaml"), code=1)
    assert "refused the login" in await terminal.run(command(harbor), code=1, MERIDIAN_SOURCE_PASSWORD="wrong")


async def test_another_registry_is_reported_as_not_being_harbor(terminal: Terminal, harbor: FakeHarbor) -> None:
    with imitation(Profile()) as registry:
        other = f"image import {registry.url} --from harbor --source-username {servers.USERNAME}"
        output = await terminal.run(other, code=1, MERIDIAN_SOURCE_PASSWORD=servers.PASSWORD)
    assert "does not seem to be Harbor" in output

    harbor.failing["/projects"] = 403
    assert "cannot list the projects" in await terminal.run(command(harbor), code=1)
