"""Names that come into use between a conversion and the time at which its file is applied."""

from __future__ import annotations

import json

import pytest

from tests.support.harbor.commands import command, omitted, written
from tests.support.harbor.commands import harbor as harbor
from tests.support.harbor.server import FakeHarbor, fake_harbor, member, robot
from tests.support.lifecycle.retention import Repo
from tests.support.management import document
from tests.support.security.layers import layer, npm_package
from tests.support.security.node import ScanningNode, speed_up
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal


async def require_refusal(terminal: Terminal, file: str) -> None:
    before = await terminal.run("export")
    assert "import again" in await terminal.run(f"apply -f {file}", code=1)
    assert await terminal.run("export") == before


@pytest.mark.slow
@pytest.mark.parametrize("shared", ["robot", "user", "project"])
async def test_files_of_two_harbors_cannot_share_a_name(terminal: Terminal, harbor: FakeHarbor, shared: str) -> None:
    async with fake_harbor() as other:
        for server, unique in ((harbor, "one"), (other, "two")):
            names = {"robot": unique, "user": unique, "project": unique} | {shared: "same"}
            server.project(names["project"], members=[member(names["user"], 1)])
            server.robots = [robot(f"robot${names['robot']}", {"*": ["repository:push"]})]
            await terminal.run(command(server))

        await terminal.run("apply -f harbor.yaml")
        await require_refusal(terminal, "harbor-2.yaml")

        await terminal.run(command(other, f"--map-project {names['project']}=renamed"))
    for file in ("harbor-3.yaml", "harbor.yaml"):
        await terminal.run(f"apply -f {file}")


async def test_a_recreated_robot_does_not_get_the_keys_from_a_pending_file(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    project = harbor.project("team")
    for permission in ("repository:pull", "repository:push"):
        project.robots = [robot("robot$team+ci", {"team": [permission]})]
        await terminal.run(command(harbor))

    await terminal.run("apply -f harbor.yaml")
    await require_refusal(terminal, "harbor-2.yaml")


@pytest.mark.e2e
@pytest.mark.parametrize(("kind", "name"), [("Project", "team"), ("User", "ann"), ("Robot", "ci")])
async def test_a_file_does_not_take_over_what_was_created_after_it(
    terminal: Terminal, harbor: FakeHarbor, kind: str, name: str
) -> None:
    harbor.project("team", metadata={"public": "true"}, members=[member("ann", 1)])
    harbor.robots = [robot("robot$ci", {"team": ["repository:push"]})]
    await terminal.run(command(harbor))

    await terminal.node.admin.apply(document(kind, name))
    await require_refusal(terminal, "harbor.yaml")


async def test_images_of_two_harbors_are_not_mixed_before_a_file_is_applied(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    harbor.project("team")
    harbor.push("team/alpine", "3", image=harbor.images.image("", b"alpine"))
    harbor.push("team/app", "v1")
    await terminal.run(command(harbor))

    async with fake_harbor() as other:
        other.project("team", metadata={"public": "true"})
        other.push("team/alpine", "3", image=other.images.image("", b"alpine"))
        other.push("team/app", "v1", image=other.images.image("", b"another team's layer"))
        report = await terminal.json(command(other), code=1)
    assert (written(report), report["manifests"]) == ({}, 0)

    harbor.push("team/app", "v2")
    await terminal.run(command(harbor))
    assert sorted(await Repo(terminal.node.admin, "team/app").tags()) == ["v1", "v2"]


async def test_projects_that_are_merged_into_one_keep_their_own_rules(terminal: Terminal, harbor: FakeHarbor) -> None:
    await terminal.node.admin.apply(document("Project", "team"))
    for name, severity in (("one", "high"), ("two", "critical")):
        harbor.project(name, metadata={"prevent_vul": "true", "severity": severity})
        harbor.push(f"{name}/{name}", "v1")
        report = await terminal.json(command(harbor, f"--dry-run --repository '{name}/**' --map-project {name}=team"))
        assert "Delete it" not in omitted(report)
        await terminal.run(f"apply -f {report['harbor']['resources_file']}")

    assert "deny_severity: high" in await terminal.run("export")


async def test_a_file_does_not_expose_a_repository_that_was_pushed_after_it(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    harbor.project("team", metadata={"public": "true"})
    harbor.push("team/app", "v1")
    await terminal.run(command(harbor))

    await Repo(terminal.node.admin, "team/secret").image("v1")
    await require_refusal(terminal, "harbor.yaml")


async def test_images_without_tags_are_compared_too(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team")
    harbor.push("team/app")
    for _ in range(2):
        await terminal.run(command(harbor))

    await Repo(terminal.node.admin, "team/tool").image()
    harbor.push("team/tool", "v1")
    assert "other images in team/tool" in await terminal.run(command(harbor), code=1)


async def test_a_file_is_not_merged_into_a_project_that_was_created_again(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    await terminal.node.admin.apply(document("Project", "team"))
    harbor.project("team", members=[member("ann", 1)])
    await terminal.run(command(harbor, "--map-project team=team"))

    await terminal.run("delete Project team")
    await terminal.node.admin.apply(document("Project", "team"))
    assert "expected version" in await terminal.run("apply -f harbor.yaml", code=1)


async def test_a_maintainer_can_neither_remove_nor_set_an_origin(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team")
    await terminal.run(command(harbor))
    await terminal.run("apply -f harbor.yaml")
    await terminal.log_in(await terminal.node.user("lead", "maintainer", "team/**"))

    await terminal.run("apply -f -", json.dumps(document("Project", "team", {"description": "ours"})))
    assert "origin" in (await terminal.node.admin.get("/resources/Project/team"))["spec"]

    lookalike = document("Robot", "ci", {"origin": "harbor/1"}, project="team")
    assert "only an administrator" in await terminal.run("apply -f -", json.dumps(lookalike), code=1)


async def test_the_file_of_a_dry_run_does_not_expose_a_repository_of_the_same_name(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    harbor.project("team", metadata={"public": "true"})
    harbor.push("team/app", "v1")
    await terminal.run(command(harbor, "--dry-run"))

    await Repo(terminal.node.admin, "team/app").image("ours")
    await require_refusal(terminal, "harbor.yaml")


@pytest.mark.e2e
@pytest.mark.parametrize("tag", ["latest", "other"])
async def test_a_rename_stays_a_rename_when_harbor_replaces_every_image(
    terminal: Terminal, harbor: FakeHarbor, tag: str
) -> None:
    harbor.project("team", storage=2**30)
    old = harbor.push("team/nightly", "latest")
    rename = command(harbor, "--map-project team=new")
    first = written(await terminal.json(rename))

    del harbor.artifacts["team/nightly"][old.digest]
    del harbor.images.manifests[old.digest]
    harbor.images.tagged.clear()
    harbor.push("team/nightly", tag, days=-0.0001)
    assert written(await terminal.json(rename)) == first


@pytest.mark.e2e
@pytest.mark.parametrize(("path", "code"), [(".*/artifacts", 1), (".*/repositories", 3)])
async def test_an_outage_is_not_taken_for_other_images(
    terminal: Terminal, harbor: FakeHarbor, path: str, code: int
) -> None:
    harbor.project("team")
    harbor.push("team/app", "v1")
    harbor.push("team/untagged")
    await terminal.run(command(harbor, "--repository team/app").replace("--from harbor", ""))

    harbor.failing = {path: 503}
    report = await terminal.json(command(harbor, "--map-project team=team"), code=code)
    assert written(report) == {}
    assert "could not be compared" in omitted(report)


@pytest.mark.e2e
@pytest.mark.parametrize("merges", [False, True])
async def test_harbors_with_the_same_repositories_are_told_apart(
    terminal: Terminal, harbor: FakeHarbor, merges: bool
) -> None:
    async with fake_harbor() as public:
        public.project("team", metadata={"public": "true"})
        public.push("team/app", "v1", image=public.images.image("", b"shared"))
        await terminal.run(command(public, "" if merges else "--dry-run"))

        harbor.project("team")
        harbor.push("team/app", "v1", image=harbor.images.image("", b"shared"))
        harbor.push("team/app", "private")
        await terminal.run(command(harbor, "--map-project team=team"))

        await require_refusal(terminal, "harbor.yaml")
        assert "has reserved team/" in await terminal.run(command(public), code=1)


async def test_a_late_file_does_not_replace_a_rule_that_a_user_created(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team", storage=2**30)
    await terminal.run(command(harbor))

    await terminal.node.admin.apply(document("Quota", "team", {"max_bytes": 1}))
    await require_refusal(terminal, "harbor.yaml")


async def test_a_newer_file_warns_of_what_harbor_has_revoked(terminal: Terminal, harbor: FakeHarbor) -> None:
    project = harbor.project("team", members=[member("ann", 1)])
    await terminal.run(command(harbor))
    project.members.clear()
    await terminal.run(command(harbor))
    await terminal.run("apply -f harbor.yaml")

    deletion = "delete RoleBinding team/harbor-maintainer"
    assert deletion in await terminal.run("apply -f harbor-2.yaml")
    await terminal.run(deletion)
    assert "earlier import" not in await terminal.run("apply -f harbor-2.yaml")


@pytest.mark.slow
@pytest.mark.parametrize("arrival", ["import", "tag", "untagged", "deleted"])
async def test_a_file_does_not_expose_other_images_in_a_repository_that_it_expects(
    terminal: Terminal, harbor: FakeHarbor, arrival: str
) -> None:
    harbor.project("team", metadata={"public": "true"})
    harbor.push("team/app", "v1")
    await terminal.run(command(harbor))

    repository = Repo(terminal.node.admin, "team/app")
    if arrival == "import":
        async with fake_harbor() as other:
            other.project("team")
            other.push("team/app", "ours", image=other.images.image("", b"private"))
            await terminal.run(command(other, "--repository team/app").replace("--from harbor", ""))
    else:
        digest = await repository.image("ours" if arrival == "tag" else "")
        if arrival == "deleted":
            assert await repository.delete(digest)

    await require_refusal(terminal, "harbor.yaml")
    assert "other images in team/app" in await terminal.run(command(harbor), code=1)
    await require_refusal(terminal, "harbor.yaml")


async def test_later_images_do_not_renew_a_reservation(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    admin = terminal.node.admin
    await admin.client.put("/import-reservations/team", json={"origin": "harbor/1", "checked_index": 2**62})
    assert (await admin.get("/import-reservations/team"))["origin"] == "harbor/1"
    monkeypatch.setattr("node.resources.origins.EMPTY_RESERVATION_MS", 0)
    digests = [await Repo(admin, name).image() for name in ("team/a", "team/a", "team/b", "team0/a")]

    first = await admin.get("/import-reservations/team", limit=1)
    rest = await admin.get("/import-reservations/team", after=first["next"])
    assert first["origin"] == ""
    assert [manifest["digest"] for manifest in first["items"] + rest["items"]] == digests[:3]


@pytest.mark.e2e
async def test_the_sboms_of_scans_are_not_taken_for_other_images(
    terminal: Terminal, harbor: FakeHarbor, monkeypatch: pytest.MonkeyPatch
) -> None:
    speed_up(monkeypatch)
    harbor.project("team")
    harbor.push("team/app", "v1", image=harbor.images.image("", layer(npm_package("left-pad", "1.0.0"))))
    await terminal.run(command(harbor, "--dry-run"))
    await terminal.run(command(harbor))

    node = ScanningNode(terminal.node.admin)
    async with node.controllers():
        (sbom,) = (await node.scan("team/app", "v1"))["sboms"]
    await terminal.run("apply -f harbor.yaml --dry-run")

    assert await Repo(node.api, "team/app").delete(sbom)
    await terminal.run(command(harbor, "--reset-times"))
    await terminal.run("apply -f harbor.yaml")


async def test_a_later_import_keeps_accounts_disabled_and_confined(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team", members=[member("ann", 1)])
    harbor.robots = [robot("robot$ci", {"team": ["repository:push"]})]
    await terminal.run(command(harbor))
    await terminal.run("apply -f harbor.yaml")

    limits = {"disabled": True, "repositories": ["team/app"], "allowed_networks": ["10.0.0.0/8"]}
    await terminal.node.admin.apply(document("User", "ann", {"disabled": True}), document("Robot", "ci", limits))
    before = await terminal.run("export")
    await terminal.run(command(harbor, "--resources-file again.yaml"))
    await terminal.run("apply -f again.yaml")
    assert await terminal.run("export") == before
