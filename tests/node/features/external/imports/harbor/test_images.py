"""The step `images` of `meridian image import --from harbor`, between an imitation of Harbor and a node."""

from __future__ import annotations

import asyncio
import re
from typing import Any
from unittest.mock import AsyncMock

import pytest

from consensus.model.names import Digest, RepositoryName, Tag
from node.features.external.client.push import referrers_tag
from node.features.external.client.session import RemoteError
from node.features.external.imports.harbor import client, pulls
from node.features.external.imports.harbor.migration import Migration
from tests.support.distribution.memory import registry_writer
from tests.support.harbor.commands import command, differences, lines, step
from tests.support.harbor.commands import harbor as harbor
from tests.support.harbor.server import PASSWORD, SBOM, USERNAME, FakeHarbor, rule
from tests.support.lifecycle.retention import Repo, policy
from tests.support.management import document
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


async def stored_tags(terminal: Terminal, repository: str = "team/app") -> dict[str, Digest]:
    listed = await terminal.node.admin.items(f"/repositories/{repository}/tags")
    return {tag["name"]: Digest.parse(tag["digest"]) for tag in listed}


async def test_images_keep_their_push_times_and_accessories(
    terminal: Terminal, harbor: FakeHarbor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "PAGE_SIZE", 2)
    name = "2024/tools/app"  # The project looks like an id, and the repository has a slash.
    harbor.project("2024", retention=[rule("latestPushedK", 2)])
    harbor.project("empty")
    harbor.project("third")
    retagged = harbor.push(name, "build-8", days=9)
    again = harbor.push(name, "build-9", days=8)
    harbor.push(name, "build-10", days=7)
    platform = harbor.images.image("", b"layer")
    signed = harbor.push(name, "build-11", "latest", days=6, image=harbor.images.index("", platform))
    harbor.push(name, "prod", days=3, image=retagged)
    untagged = harbor.push(name)
    sbom = harbor.attach(name, signed, harbor.images.referrer(signed, b"sbom"), SBOM)
    signature = harbor.sign(name, signed)

    report = await step(terminal, harbor, "projects images")
    assert (report["copied"]["tags"]["created"], differences(report)) == (7, {})
    assert any("/repositories/tools%252Fapp/artifacts" in path for path in harbor.requests)
    repo = Repo(terminal.node.admin, name)
    for manifest in (untagged, sbom, signature, platform):
        await repo.pull(str(manifest.digest))

    async def removed_tags() -> set[str]:
        return {tag for tag, decision in (await repo.decisions()).items() if decision.startswith("remove")}

    assert "retention would remove 2 of" in lines(await step(terminal, harbor, "rules"), "consequences")
    assert {tag for tag in await removed_tags() if ":" not in tag} == {"build-9", "build-10"}

    harbor.push(name, "build-9", days=2, image=again)
    assert "0 created, 0 moved, 7 unchanged" in await terminal.run(command(harbor, "--step images"))
    assert "build-9" not in await removed_tags()


async def test_neither_a_dry_run_nor_a_copy_counts_as_a_pull(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team")
    index = harbor.push("team/app", "v1", image=harbor.images.index("", harbor.images.image("", b"layer")))
    harbor.sign("team/app", index)
    harbor.push("team/app")

    for options in ("--dry-run", "--step projects", "--step images --dry-run", "--step rules"):
        await terminal.run(command(harbor, options))
    assert [path for path in harbor.requests if re.search("/(manifests|referrers|blobs)/", path)] == []

    await step(terminal, harbor, "images images")
    plain_import = f"image import {harbor.url} --source-username {USERNAME} --repository team/app --prefix old"
    assert "may count the reads of an import or its dry run as pulls" in await terminal.run(f"{plain_import} --dry-run")
    await terminal.run(plain_import)
    assert harbor.pull_times() == {}

    async with registry_writer(harbor.url.removeprefix("http://"), username=USERNAME, password=PASSWORD) as registry:
        await registry.manifest(RepositoryName("team/app"), Tag("v1"))
    assert harbor.pull_times().keys() == {"team/app:v1", f"team/app@{index.digest}"}


@pytest.mark.parametrize("template", ["latestPulledN", "nDaysSinceLastPull", "unreadable"])
async def test_a_copy_that_counts_as_pulls_stops_before_it_changes_what_harbor_keeps(
    terminal: Terminal, harbor: FakeHarbor, monkeypatch: pytest.MonkeyPatch, template: str
) -> None:
    monkeypatch.setattr(pulls, "FLUSH_SECONDS", 30)
    monkeypatch.setattr(pulls, "POLL_SECONDS", 0.02)
    harbor.is_behind_proxy = True
    harbor.flush_seconds = 0.1
    harbor.project("team", retention=[rule(template, 1)])
    harbor.failing = {"/retentions/.*": 403} if template == "unreadable" else {}
    images = {tag: harbor.push("team/app", tag, days=9) for tag in ("unused", "in-use")}
    harbor.pull("team/app", "in-use", days=1)
    before = harbor.pull_times()

    await step(terminal, harbor, "projects")
    output = await terminal.run(command(harbor, "--step images"), code=1)
    assert "nothing was copied" in output
    assert not await terminal.node.admin.items("/repositories")

    # With a period, a pull only keeps one more image. With a count, only the newest pull can be repeated safely.
    tried = images["unused" if template == "nDaysSinceLastPull" else "in-use"]
    assert dict(harbor.pull_times().items() - before.items()).keys() == {f"team/app@{tried.digest}"}


async def test_a_copy_that_counts_as_pulls_goes_on_if_no_rule_depends_on_them(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    harbor.is_behind_proxy = True
    rules = [rule("latestPushedK", 1), rule("latestPulledN", 1, disabled=True)]
    harbor.project("team", metadata={"enable_content_trust_cosign": "true"}, retention=rules)
    harbor.push("team/app", "refused")
    harbor.sign("team/app", harbor.push("team/app", "v1"))
    harbor.pull("team/app", "v1", days=1)

    report = await step(terminal, harbor, "projects images", code=1)
    assert "every copied image now looks used" in lines(report, "decisions")
    assert differences(report) == {"missing": ["team/app:refused"]}


async def test_retention_knows_what_was_in_use_in_harbor(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team")
    for tag, pulled_days in (("never", None), ("long-ago", 40), ("recently", 5), ("after-the-copy", 40)):
        harbor.push("team/app", tag, days=60)
        if pulled_days:
            harbor.pull("team/app", tag, days=pulled_days)
    harbor.push("team/app", "new", days=3)
    await step(terminal, harbor, "projects images images")
    assert "manifest.pulled" not in {record.type for record in terminal.node.audited}

    harbor.pull("team/app", "after-the-copy")
    await step(terminal, harbor, "rules", "--repository team/other")
    await terminal.node.admin.apply(policy(keep_pulled_within="30d"))
    decisions = await Repo(terminal.node.admin, "team/app").decisions()
    kept = {tag for tag, decision in decisions.items() if ":" not in tag and decision.startswith("keep")}
    assert kept == {"recently", "after-the-copy", "new"}


async def test_a_refused_attachment_does_not_hold_back_its_image(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team", metadata={"enable_content_trust_cosign": "true"})
    image = harbor.push("team/app", "v1")
    harbor.sign("team/app", image)
    sbom = harbor.attach("team/app", image, harbor.images.referrer(image, b"sbom"), SBOM)
    attestation = f"{referrers_tag(image.digest)}.att"
    harbor.push("team/app", attestation)

    report = await step(terminal, harbor, "projects images")
    assert differences(report) == {"missing": [f"team/app:{attestation}", f"team/app@{sbom.digest}"]}
    assert re.search(f"{sbom.digest}: Harbor refuses .* turn off .*Cosign", lines(report, "decisions"))

    plain_import = f"image import {harbor.url} --source-username {USERNAME} --repository team/app --prefix old"
    assert attestation in await terminal.run(plain_import)
    assert "v1" in await stored_tags(terminal, "old/team/app")


async def test_a_refused_part_of_an_index_is_named_and_arrives_once_harbor_serves_it(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    project = harbor.project("team", metadata={"prevent_vul": "true"})
    provenance = harbor.images.image("", b"provenance")
    harbor.unscanned.add(provenance.digest)
    harbor.push("team/app", "v1", image=harbor.images.index("", harbor.images.image("", b"layer"), provenance))

    report = await step(terminal, harbor, "projects images", code=1)
    assert re.search(f"refuses the manifest {provenance.digest}.* turn off .*prevent_vul", lines(report, "failures"))

    # Meridian's own policy refuses the image too, which must neither fail a later run nor make it ask Harbor again.
    for setting in ("false", "true"):
        project.metadata["prevent_vul"] = setting
        assert differences(await step(terminal, harbor, "images")) == {}


async def test_only_an_administrator_reads_a_blocked_manifest_as_an_import(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    harbor.project("team", metadata={"enable_content_trust_cosign": "true"})
    harbor.sign("team/app", harbor.push("team/app", "v1"))
    await step(terminal, harbor, "projects images")

    async with terminal.node.real_server() as server:
        for role, status in (("maintainer", 403), ("admin", 200)):
            login, _ = await terminal.node.log_in(await terminal.node.user(role, role))
            response = await server.send("/v2/team/app/manifests/v1", login | {"meridian-import": "1"})
            assert response.status_code == status
    assert "no-store" in response.headers["cache-control"]


async def test_signatures_follow_harbor_unless_a_client_has_signed_in_meridian(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    harbor.project("team")
    images = [harbor.push("team/app", tag) for tag in ("v1", "v2")]
    for image in images:
        harbor.sign("team/app", image)
    await step(terminal, harbor, "projects images")

    followed, kept = (f"{referrers_tag(image.digest)}.sig" for image in images)
    ours = await Repo(terminal.node.admin, "team/app").image(kept)
    second_signatures = [harbor.sign("team/app", image) for image in images]
    assert differences(await step(terminal, harbor, "images")) == {}
    tags = await stored_tags(terminal)
    assert (tags[followed], str(tags[kept])) == (second_signatures[0].digest, ours)


@pytest.mark.parametrize("was_copied", [False, True])
async def test_a_client_that_sets_a_tag_during_its_copy_wins(
    terminal: Terminal, harbor: FakeHarbor, monkeypatch: pytest.MonkeyPatch, was_copied: bool
) -> None:
    harbor.project("team")
    if was_copied:
        harbor.push("team/app", "latest")
    await step(terminal, harbor, "projects images")
    harbor.push("team/app", "latest", days=0, image=harbor.images.image("", b"new layer"))

    loop = asyncio.get_running_loop()
    repo = Repo(terminal.node.admin, "team/app")
    read_blob = client.HarborImages.blob

    async def push_first(source: client.HarborImages, *arguments: Any) -> Any:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(repo.image("latest", seed="ours"), loop))
        return await read_blob(source, *arguments)

    monkeypatch.setattr(client.HarborImages, "blob", push_first)
    report = await step(terminal, harbor, "images")
    assert differences(report) == {"set_in_meridian": ["team/app:latest"]}
    assert str((await stored_tags(terminal))["latest"]) == repo.pushed[-1]


async def test_a_tag_that_a_cache_has_stored_follows_harbor(terminal: Terminal, harbor: FakeHarbor) -> None:
    harbor.project("team")
    harbor.push("team/app", "latest")
    await step(terminal, harbor, "projects")
    login = {"username": USERNAME, "password": PASSWORD}
    spec = {"url": harbor.url, "prefix": "", "repositories": ["team/**"], **login}
    await terminal.node.admin.apply(document("Upstream", "old", spec))
    await Repo(terminal.node.admin, "team/app").pull("latest")
    await until(lambda: terminal.node.admin.items("/search/tags", text="latest"))

    newer = harbor.push("team/app", "latest", days=0)
    await step(terminal, harbor, "images")
    assert await stored_tags(terminal) == {"latest": newer.digest}


async def test_what_was_deleted_in_meridian_is_copied_again_only_on_request(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    harbor.project("team")
    revoked = harbor.sign("team/app", harbor.push("team/app", "kept"))
    harbor.push("team/app", "untagged-here")
    signed = harbor.push("team/app", "deleted")
    harbor.sign("team/app", signed)
    untagged = harbor.push("team/app")
    harbor.push("team/gone", "v1")
    await step(terminal, harbor, "projects images")

    await terminal.run("tag delete team/app:untagged-here --yes")
    await terminal.run("repo delete team/gone --yes")
    for image in (signed, untagged, revoked):
        await terminal.run(f"image delete team/app@{image.digest} --yes")
    harbor.push("team/app", "retagged", image=signed)
    deleted = ["team/app:deleted", "team/app:retagged", "team/app:untagged-here", "team/gone:v1"]
    deleted = sorted([*deleted, f"team/app@{untagged.digest}", f"team/app@{revoked.digest}"])
    assert differences(await step(terminal, harbor, "images")) == {"deleted_in_meridian": deleted}
    assert list(await stored_tags(terminal)) == ["kept"]

    assert differences(await step(terminal, harbor, "images", "--copy-deleted")) == {}


async def test_what_retention_removes_stays_deleted_only_after_the_last_step(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    harbor.project("team", retention=[rule("latestPushedK", 1)])
    for tag, days in (("old", 9), ("new", 2)):
        harbor.push("team/app", tag, days=days)
    await step(terminal, harbor, "projects images")
    repo = Repo(terminal.node.admin, "team/app")

    await terminal.node.admin.apply(policy("ours", keep_last=1))
    await repo.run()
    assert differences(await step(terminal, harbor, "images", "--dry-run")) == {"missing": ["team/app:old"]}

    await step(terminal, harbor, "images rules")
    await repo.run()
    assert differences(await step(terminal, harbor, "images")) == {"deleted_in_meridian": ["team/app:old"]}


async def test_images_that_harbor_has_deleted_cannot_displace_those_that_it_keeps(
    terminal: Terminal, harbor: FakeHarbor
) -> None:
    harbor.project("team", retention=[rule("latestPushedK", 2)])
    for tag, days in (("expired", 9), ("v1", 8), ("v2", 7), ("bad", 6)):
        harbor.push("team/app", tag, days=days)
    await step(terminal, harbor, "projects images")
    for tag in ("expired", "bad"):
        harbor.delete("team/app", tag)

    assert "`meridian tag delete team/app:bad`" in lines(await step(terminal, harbor, "rules", code=1), "failures")
    await terminal.run("tag delete team/app:bad --yes")
    await step(terminal, harbor, "rules")
    decisions = await Repo(terminal.node.admin, "team/app").decisions()
    assert [decisions[tag][:4] for tag in ("expired", "v1", "v2")] == ["remo", "keep", "keep"]


async def test_private_images_are_not_copied_into_a_public_project(terminal: Terminal, harbor: FakeHarbor) -> None:
    project = harbor.project("team", metadata={"public": "true"})
    await step(terminal, harbor, "projects")
    project.metadata["public"] = "false"
    harbor.push("team/app", "v1")

    assert "private in Harbor" in lines(await step(terminal, harbor, "images", code=1), "failures")
    assert not await terminal.node.admin.items("/repositories")
    assert differences(await step(terminal, harbor, "projects images")) == {}


async def test_an_image_that_does_not_arrive_is_a_failure_whatever_the_cause(
    terminal: Terminal, harbor: FakeHarbor, monkeypatch: pytest.MonkeyPatch
) -> None:
    harbor.project("team")
    harbor.push("team/app", "v1")
    monkeypatch.setattr(client.HarborImages, "tags", AsyncMock(side_effect=RemoteError("returned 404", 404)))
    assert (
        lines(await step(terminal, harbor, "projects images", code=1), "failures") == "team/app:v1: it has not arrived"
    )


async def test_changes_in_harbor_during_the_copy_are_no_failures(
    terminal: Terminal, harbor: FakeHarbor, monkeypatch: pytest.MonkeyPatch
) -> None:
    harbor.project("team")
    for tag in ("pr-1", "v1"):
        harbor.push("team/app", tag)
    await step(terminal, harbor, "projects")

    def change_harbor(_: Migration) -> None:
        harbor.delete("team/app", "pr-1")
        harbor.push("team/late", "v1")

    monkeypatch.setattr(Migration, "_confirm", change_harbor)
    report = await step(terminal, harbor, "images")
    assert differences(report) == {"missing": ["team/late:v1"]}
    assert "Meridian still lacks team/late:v1" in lines(report, "decisions")


async def test_options_select_repositories_and_tags(terminal: Terminal, harbor: FakeHarbor) -> None:
    for name in ("team", "other"):
        harbor.project(name)
    for name in ("team/app", "team/web", "other/app"):
        harbor.push(name, "v1")
        harbor.push(name, "dev")
        harbor.push(name)

    await step(terminal, harbor, "projects", "--repository team/app")
    report = await step(terminal, harbor, "images", "--repository team/app --tag 'v*'")
    assert (differences(report), list(await stored_tags(terminal))) == ({}, ["v1"])

    report = await step(terminal, harbor, "images", code=1)
    assert "other: this import has not created the project" in lines(report, "failures")
    assert [repository["name"] for repository in await terminal.node.admin.items("/repositories")] == [
        "team/app",
        "team/web",
    ]
    for options in ("--repository 'taem/**'", "--repository team/ap"):
        assert "matches --repository" in await terminal.run(command(harbor, f"--step images {options}"), code=1)


@pytest.mark.parametrize(
    ("path", "status", "message", "code"),
    [
        ("/projects", 404, "cannot list the projects", 1),
        (".*/repositories", 403, "cannot read the repositories", 1),
        (".*/artifacts", 403, "FAILED team/app: the source returned 403", 1),
        (".*/artifacts", 404, "FAILED team/app: the source returned 404", 1),
        (".*/artifacts/.*", 503, "cannot check whether the copy would count as pulls", 3),
        (".*/members", 500, "cannot read the members", 1),
    ],
)
async def test_missing_images_and_outages_are_failures(  # noqa: PLR0917
    terminal: Terminal, harbor: FakeHarbor, path: str, status: int, message: str, code: int
) -> None:
    harbor.project("team")
    harbor.push("team/app", "v1")
    await step(terminal, harbor, "projects")
    harbor.failing = {path: status}
    assert message in await terminal.run(command(harbor, "--step images"), code=code)
