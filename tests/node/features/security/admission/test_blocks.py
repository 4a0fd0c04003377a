"""Blocks stop an image within the caller's rights, and move its tags back in the same write."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness.images import digest_of
from consensus.db import files
from consensus.state.commands.base import Command, CommandResult
from consensus.state.commands.manifests import BlockImage
from node.features.security.admission.blocks import api as blocks
from node.features.security.admission.blocks import policies
from node.registry.images import graph
from tests.node.features.content.history.test_rollback import tags
from tests.support.access import SecuredNode, binding, headers_of, secured_node
from tests.support.console.client import Browser, console_node
from tests.support.gateway.audit import run_command
from tests.support.gateway.node import CLUSTER_ID
from tests.support.identity.project_resources import in_project, maintainer_of, projects
from tests.support.management import Json, ManagedNode, document, managed_node
from tests.support.security.images import image_of, index_of
from tests.support.security.node import ScanningNode

REASON = "Leaks a key"


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[SecuredNode]:
    async with secured_node(tmp_path) as running:
        yield running


@pytest.fixture
def api(node: SecuredNode) -> ManagedNode:
    return node.admin


async def block(api: ManagedNode, reference: str, **fields: Any) -> Json:
    return await api.post("/image-blocks", **{"reference": reference, "reason": REASON, **fields})


async def refusal(api: ManagedNode, repository: str, reference: str) -> str:
    return await ScanningNode(api).refusal(repository, reference)


async def push_versions(api: ManagedNode, seeds: str, tag: str = "v1", repository: str = "team/app") -> list[str]:
    return [await api.node.push_image(repository, tag, seed) for seed in seeds]


def targets(result: Json) -> dict[str, str | None]:
    return {f"{tag['repository']}:{tag['tag']}": tag["target"] for tag in result["tags"]}


async def test_one_entry_blocks_the_image_and_moves_its_tags_back(api: ManagedNode) -> None:
    good, bad = await push_versions(api, "ab")
    await push_versions(api, "ab", repository="other/app")
    preview = await block(api, bad, roll_back=True, dry_run=True)
    assert not await refusal(api, "team/app", bad)

    result = await block(api, bad, roll_back=True)
    assert targets(result) == targets(preview) == await tags(api) == {"other/app:v1": good, "team/app:v1": good}
    assert REASON in await refusal(api, "team/app", bad)

    applied, *moved = (await api.items("/events"))[-3:]
    assert (applied["resource"], REASON in str(applied["changes"])) == ("AdmissionPolicy/image-blocks", True)
    assert [(event["index"], event["detail"]) for event in moved] == [(applied["index"], "image block")] * 2


async def test_no_push_or_rollback_moves_a_tag_back_to_a_blocked_image(api: ManagedNode) -> None:
    good, bad = await push_versions(api, "ab")
    manifest = (await api.node.client.get("/v2/team/app/manifests/v1")).content
    await block(api, bad, roll_back=True)

    repeated = await api.node.push_manifest("team/app", "v1", manifest)
    assert (repeated.status_code, REASON in repeated.text) == (403, True)
    rollback = await api.client.post("/rollbacks", json={"repositories": "team/app", "tags": "v1"})
    assert (rollback.status_code, REASON in rollback.text) == (409, True)
    assert await tags(api) == {"team/app:v1": good}

    await api.post("/image-unblocks", reference=bad)
    await api.post("/rollbacks", repositories="team/app", tags="v1", to=bad)
    assert targets(await block(api, bad, roll_back=True)) == {"team/app:v1": good}


async def test_the_platforms_of_a_blocked_index_stay_blocked_without_it(api: ManagedNode) -> None:
    platform = image_of(b"bad")
    (good,) = await push_versions(api, "a", repository="team/single")
    index = await ScanningNode(api).push("team/app", index_of(platform), "v1")
    for repository, tag in (("team/single", "v1"), ("team/app", "v1-amd64")):
        await ScanningNode(api).push(repository, platform, tag)

    result = await block(api, index, roll_back=True)
    assert targets(result) == {"team/app:v1": None, "team/app:v1-amd64": None, "team/single:v1": good}
    assert REASON in await refusal(api, "team/single", platform.digest)

    (await api.node.client.delete(f"/v2/team/app/manifests/{index}")).raise_for_status()
    assert REASON in await refusal(api, "team/app", "v1-amd64")
    await api.post("/image-unblocks", reference=index)
    assert not await refusal(api, "team/app", "v1-amd64")


async def test_a_block_does_not_return_to_images_that_a_rollback_has_undone(api: ManagedNode) -> None:
    oldest, current, _, _ = await push_versions(api, "abcd")
    await api.post("/rollbacks", repositories="team/app", tags="v1", to=current)
    assert targets(await block(api, current, roll_back=True)) == {"team/app:v1": oldest}


async def test_audit_trail_of_a_digest_has_its_block_and_unblock(api: ManagedNode) -> None:
    (bad,) = await push_versions(api, "a")
    await block(api, bad)
    await api.post("/image-unblocks", reference=bad)
    records = await api.items("/audit/records", digest=bad[:19], types="resource.*")
    assert [record["type"] for record in records] == ["resource.applied", "resource.deleted"]


async def test_console_finds_the_repositories_of_a_digest(data_dir: Path) -> None:
    async with console_node(data_dir) as secured:
        (digest,) = await push_versions(secured.admin, "a")
        await push_versions(secured.admin, "a", repository="other/app")
        browser = await Browser(secured).log_in(await secured.user("carol", "reader", "team/**"))
        for text in (digest, digest[7:19], f"docker-pullable://registry.example.com/team/app@{digest}"):
            page = (await browser.get(f"/ui/repositories?q={text}")).text
            assert (f"team/app@{digest[:19]}</a>" in page, "other/app" in page) == (True, False)


async def test_a_block_does_not_refuse_the_large_images_of_other_repositories(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    (bad,) = await push_versions(api, "a")
    await ScanningNode(api).push("other/app", index_of(image_of(b"amd64"), image_of(b"arm64")), "v1")
    await block(api, bad)
    monkeypatch.setattr(graph, "MAX_RELATIVES", 1)
    assert not await refusal(api, "other/app", "v1")


async def test_a_block_of_a_platform_rolls_back_the_tag_of_its_index(api: ManagedNode) -> None:
    bad = image_of(b"bad")
    good, current = [await ScanningNode(api).push("team/app", index_of(image), "v1") for image in (image_of(b"a"), bad)]
    assert targets(await block(api, bad.digest, roll_back=True)) == await tags(api) == {"team/app:v1": good}
    assert REASON in await refusal(api, "team/app", current)


async def test_an_earlier_index_with_a_common_platform_is_explained(api: ManagedNode) -> None:
    common, bad = image_of(b"common"), image_of(b"bad")
    good = await ScanningNode(api).push("team/app", index_of(common, image_of(b"good")), "v1")
    current = await ScanningNode(api).push("team/app", index_of(common, bad), "v1")

    (tag,) = (await block(api, current, roll_back=True, dry_run=True))["tags"]
    assert "shares a platform" in tag["problem"]
    assert targets(await block(api, bad.digest, roll_back=True)) == {"team/app:v1": good}


async def test_a_tag_skips_the_images_that_are_deleted_blocked_or_refused(api: ManagedNode) -> None:
    good, refused, blocked, deleted, bad = await push_versions(api, "abcde")
    await api.apply(document("AdmissionPolicy", "own", {"repositories": ["**"], "blocked_digests": [refused]}))
    await block(api, blocked, reason="An earlier incident")
    (await api.node.client.delete(f"/v2/team/app/manifests/{deleted}")).raise_for_status()

    await block(api, bad, roll_back=True)
    assert await tags(api) == {"team/app:v1": good}
    assert "An earlier incident" in await refusal(api, "team/app", blocked)


async def test_a_tag_that_cannot_go_back_is_reported_and_stays_blocked(api: ManagedNode) -> None:
    _, bad = await push_versions(api, "ab")
    await push_versions(api, "b", "first")
    await api.apply(document("TagRule", "releases", {"repositories": ["**"], "immutable": ["v*"]}))

    first, immutable = (await block(api, bad, roll_back=True))["tags"]
    assert ("no earlier image" in first["problem"], "immutable" in immutable["problem"]) == (True, True)
    assert REASON in await refusal(api, "team/app", "v1")


@pytest.mark.parametrize("is_persistent", [False, True])
async def test_a_concurrent_push_is_not_undone_and_does_not_prevent_the_block(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch, *, is_persistent: bool
) -> None:
    await push_versions(api, "a")
    bad = image_of(b"bad")
    await ScanningNode(api).push("team/app", bad, "v1")
    propose = api.services.proposer.propose
    pushed = []

    async def push_first(command: Command) -> CommandResult:
        if isinstance(command, BlockImage) and command.rollback.moves:
            content = index_of(bad if is_persistent else image_of(b"new"), annotations={"push": str(len(pushed))})
            pushed.append(await ScanningNode(api).push("team/app", content, "v1"))
        return await propose(command)

    monkeypatch.setattr(api.services.proposer, "propose", push_first)
    result = await block(api, "v1", repository="team/app", roll_back=True)

    assert len(pushed) == (blocks.MAX_ROLLBACK_CONFLICTS if is_persistent else 1)
    assert targets(result) == ({"team/app:v1": None} if is_persistent else {})
    assert (await api.get("/admissions/team/app", reference="v1"))["digest"] == pushed[-1]
    assert REASON in await refusal(api, "team/app", bad.digest)


async def test_repeating_a_block_by_tag_spares_the_image_to_which_it_went_back(api: ManagedNode) -> None:
    good, bad = await push_versions(api, "ab")
    request = {"reference": "v1", "repository": "team/app"}
    await block(api, **request, roll_back=True)
    events = await api.items("/events")

    assert (await block(api, **request, roll_back=True))["digest"] == bad
    assert (await api.client.post("/image-blocks", json=request | {"reason": "Another"})).status_code == 409
    assert await api.items("/events") == events

    result = await api.post("/image-unblocks", **request)
    assert result["rolled_back"] == [{"repository": "team/app", "tag": "v1", "digest": bad}]
    assert (await refusal(api, "team/app", bad), await tags(api)) == ("", {"team/app:v1": good})
    assert (await api.items("/events"))[-1]["type"] == "resource.deleted"
    assert (await api.post("/image-unblocks", reference=bad))["policies"] == []


async def test_a_named_repository_limits_the_block_but_the_image_cannot_leave_it(api: ManagedNode) -> None:
    (bad,) = await push_versions(api, "a")
    await push_versions(api, "a", repository="team/copy")
    (other,) = await push_versions(api, "b", "v2", "team/copy")
    await block(api, other, repository="team/copy")

    assert (await block(api, bad, repository="team/app"))["left_out"] == ["team/copy"]
    assert not await refusal(api, "team/copy", bad)
    promotion = await api.client.post("/promotions", json={"images": [{"source": "team/app:v1", "target": "prod/a"}]})
    rename = await api.client.post("/repository-renames/team/app", json={"target": "team/new"})
    assert (promotion.status_code, rename.status_code) == (403, 409)


async def test_a_block_covers_later_pushes_and_holds_against_exemptions(node: SecuredNode, api: ManagedNode) -> None:
    (bad,) = await push_versions(api, "a")
    signer = await node.robot("signer")
    role = document("Role", "signer", {"actions": ["pull", "pull-unverified"]})
    await api.apply(role, binding("signer", "robot:signer", "signer"))
    await block(api, bad)

    await push_versions(api, "a", repository="new/app")
    response = await node.client.get("/v2/new/app/manifests/v1", headers=headers_of(signer))
    assert (response.status_code, REASON in response.text) == (403, True)
    assert REASON in str(await api.get("/pull-checks/new/app", reference="v1"))


async def test_a_maintainer_blocks_only_in_their_project(node: SecuredNode, api: ManagedNode) -> None:
    await api.apply(*projects("team"))
    lead = await maintainer_of(node, "team")
    await api.apply(binding("visible", "user:lead", "reader", "visible/**"))
    for repository in ("team/app", "visible/app", "hidden/app"):
        (bad,) = await push_versions(api, "a", repository=repository)

    async def call(path: str, **fields: Any) -> httpx.Response:
        return await node.call(lead, "POST", path, reference=bad, **fields)

    result = (await call("/image-blocks", reason=REASON)).json()
    assert (result["repositories"], result["left_out"]) == (["team/app"], ["visible/app"])
    assert [bool(await refusal(api, name, bad)) for name in ("team/app", "visible/app")] == [True, False]
    for repository in ("visible/app", "hidden/app", "hidden/missing"):
        assert (await call("/image-blocks", reason=REASON, repository=repository)).status_code == 403

    await block(api, bad, reason="By an administrator")
    await block(api, bad, repository="hidden/app")
    result = (await call("/image-unblocks")).json()
    assert result["policies"] == ["team/image-blocks"]
    assert [entry["repository"] for entry in result["remaining"]] == ["team/app", "visible/app"]
    assert "hidden/app" not in (await node.call(lead, "GET", "/resources/AdmissionPolicy")).text


async def test_a_project_with_the_most_policies_can_still_block(node: SecuredNode, api: ManagedNode) -> None:
    other = "sha256:" + "0" * 64
    full = [in_project("team", "AdmissionPolicy", f"p{number}", blocked_digests=[other]) for number in range(10)]
    await api.apply(*projects("team"), *full)
    lead = await maintainer_of(node, "team")
    (bad,) = await push_versions(api, "a")
    await node.call(lead, "POST", "/image-blocks", reference=bad, reason=REASON)
    assert REASON in await refusal(api, "team/app", bad)


async def test_applying_documents_does_not_lift_a_block_silently(api: ManagedNode) -> None:
    first, second = await push_versions(api, "ab")
    await block(api, first)
    exported = await api.get("/resources/AdmissionPolicy/image-blocks")
    old = document("AdmissionPolicy", "image-blocks", exported["spec"])
    await api.apply(old, owner="git")
    assert (await api.try_apply(old | {"spec": old["spec"] | {"mode": "warn"}})).status_code == 400

    await block(api, second)
    assert (await api.try_apply(old)).status_code == 400
    await api.apply(*projects("team"), owner="git", prune=True)
    assert await refusal(api, "team/app", second)
    assert "unblocks 2 images" in (await api.client.delete("/resources/AdmissionPolicy/image-blocks")).text


async def test_export_can_be_applied_and_pruned_after_another_block(api: ManagedNode, tmp_path: Path) -> None:
    first, second = await push_versions(api, "ab")
    await api.apply(*projects("team"))
    await block(api, first)
    file = tmp_path / "cluster.yaml"
    file.write_text((await run_command(api, "export")).stdout)
    await block(api, second)
    assert (await run_command(api, "apply", "-f", file, "--owner", "git", "--prune", "--yes")).exit_code == 0
    assert [bool(await refusal(api, "team/app", image)) for image in (first, second)] == [True, True]


async def test_a_deleted_image_can_be_unblocked_to_make_room(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policies, "MAX_SPEC_BYTES", 200)
    first, second = await push_versions(api, "ab")
    await block(api, first)
    assert (await api.client.post("/image-blocks", json={"reference": second, "reason": REASON})).status_code == 409

    (await api.node.client.delete(f"/v2/team/app/manifests/{first}")).raise_for_status()
    await api.post("/image-unblocks", reference=first)
    await block(api, second)


async def test_invalid_requests_change_nothing(api: ManagedNode) -> None:
    (bad,) = await push_versions(api, "a")
    cases = [({"reason": "a\x1b[2J"}, 400), ({"reason": ""}, 400), ({"reference": "v1"}, 400)]
    cases += [({"reference": "sha256:" + "0" * 64}, 404), ({"repository": "team/other"}, 404)]
    for fields, status in cases:
        response = await api.client.post("/image-blocks", json={"reference": bad, "reason": REASON} | fields)
        assert response.status_code == status, fields
    assert not await api.items("/resources/AdmissionPolicy")


async def test_a_block_waits_for_the_cluster_version(tmp_path: Path) -> None:
    files.create(tmp_path / "state", CLUSTER_ID)
    async with managed_node(tmp_path) as api:
        (bad,) = await push_versions(api, "a")
        response = await api.client.post("/image-blocks", json={"reference": bad, "reason": REASON})
        assert (response.status_code, "blocked_digests" in response.text) == (409, True)


@pytest.mark.parametrize("state", ["tagged", "deleted"])
async def test_the_layers_that_only_blocked_images_have_are_refused(api: ManagedNode, state: str) -> None:
    scanning = ScanningNode(api)
    client = api.node.client
    bad = image_of(b"base", b"secret")
    await scanning.push("team/app", bad, "v1")
    await scanning.push("team/app", image_of(b"base"), "v0")
    secret, base = (f"/v2/team/app/blobs/{digest_of(layer)}" for layer in (b"secret", b"base"))
    assert (await client.get(secret)).status_code == 200
    if state == "deleted":
        (await client.delete(f"/v2/team/app/manifests/{bad.digest}")).raise_for_status()

    await block(api, bad.digest)
    mount = await client.post(f"/v2/team/copy/blobs/uploads/?mount={digest_of(b'secret')}&from=team/app")
    responses = [await client.get(secret), mount, await client.get(base), await client.head(secret)]
    assert [response.status_code for response in responses] == [403, 202, 200, 200]

    await api.post("/image-unblocks", reference=bad.digest)
    assert (await client.get(secret)).status_code == 200


async def test_a_block_names_the_mirrors_and_exits_with_3(api: ManagedNode) -> None:
    (bad,) = await push_versions(api, "a")
    for name in ("team", "other"):
        await api.apply(document("Mirror", name, {"url": f"https://{name}.example", "repositories": [f"{name}/**"]}))
    result = await run_command(api, "image", "block", bad, "--reason", REASON, "--yes")
    assert (result.exit_code, "The target of Mirror team may still serve" in result.stdout) == (3, True)


async def test_the_console_lifts_only_the_block_of_one_repository(tmp_path: Path) -> None:
    async with console_node(tmp_path) as node:
        api = node.admin
        browser = await Browser(node).log_in(await node.user("root", "admin"))
        (good,) = await push_versions(api, "b", repository="other/app")
        for repository in ("staging/app", "prod/app"):
            (bad,) = await push_versions(api, "a", repository=repository)
            await block(api, bad, repository=repository, reason=f"bad for {repository}")
        await block(api, (await push_versions(api, "c", "v2", "other/app"))[0])
        assert (await api.get("/admissions/other/app", reference=good))["policies"] == []

        question = await browser.submit(f"/ui/images/staging/app@{bad}", "Unblock")
        assert ("bad for staging/app" in question.text, "prod/app" in question.text) == (True, False)
        await browser.submit(question, "Unblock")
        assert [bool(await refusal(api, name, bad)) for name in ("staging/app", "prod/app")] == [False, True]
