"""Status, fetch requests, dry runs and the console agree with a rule that has platforms, and durability ignores it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import click
import pytest
from click.testing import CliRunner

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, Json, build_index, digest_of
from consensus.model.names import RepositoryName, Tag
from consensus.model.policy import ReplicationPolicy, ReplicationRule
from consensus.state.read.view import ReadTxn
from node.errors import TooLarge
from node.features.placement.replication.cli.commands import replicate
from node.features.placement.replication.status import ReplicationStatus
from replication.placement.planner import ClusterMember, Layout, rank_members
from tests.support.console.client import LIVE, Browser, Document
from tests.support.content import typed_digest
from tests.support.gateway.audit import run_command
from tests.support.gateway.cluster import REPOSITORY, InProcessCluster
from tests.support.gateway.replication import management_client, push_manifest, three_regions
from tests.support.http_server import on_uvloop
from tests.support.identity.project_resources import in_project, projects
from tests.support.lifecycle.webhooks import put_blob, put_manifest
from tests.support.management import ManagedNode, document, managed_node, problems
from tests.support.replication.platforms import entry, image_of

AMD = image_of(b"amd", b"shared")
ARM = image_of(b"arm64", b"shared")
INDEX = build_index([entry(AMD, "linux/amd64"), entry(ARM, "linux/arm64")])
BLOBS = (b"amd", b"arm64", b"shared")
IMAGE = "images/team/app/manifests/v1"


def rule(*platforms: str) -> Json:
    return document("ReplicationRule", "rule", {"repositories": ["**"], "regions": ["eu"], "platforms": platforms})


def only_amd64_in(region: str) -> ReplicationRule:
    return ReplicationRule(name="rule", repositories=("**",), regions=(region,), platforms=("linux/amd64",))


@pytest.fixture
async def api(data_dir: Path) -> AsyncIterator[ManagedNode]:
    """A node with the index team/app:v1, whose store lacks the one blob that only arm64 needs."""
    async with managed_node(data_dir) as node:
        for blob in BLOBS:
            await put_blob(node, blob)
        for image in (AMD, ARM):
            await put_manifest(node, image, "", IMAGE_MANIFEST)
        await put_manifest(node, INDEX, "v1", IMAGE_INDEX)
        await node.node.blobs.delete(typed_digest(b"arm64"))
        yield node


async def put_index(api: ManagedNode, index: bytes, tag: str) -> None:
    """Push an index, and lose the blob of arm64 again."""
    await put_blob(api, b"arm64")
    await put_manifest(api, index, tag, IMAGE_INDEX)
    await api.node.blobs.delete(typed_digest(b"arm64"))


async def status(api: ManagedNode, image: str = IMAGE, **parameters: Any) -> tuple[str, list[str], int, int]:
    (member,) = (await api.get(f"/replication/{image}", **parameters))["members"]
    return member["state"], member["platforms"], member["skipped_blobs"], len(member["missing"])


async def placement(api: ManagedNode) -> tuple[str, str, list[str], int]:
    (region,) = (await api.get(f"/replication/policy/{IMAGE}"))["regions"]
    return region["role"], region["state"], region["platforms"], region["missing_bytes"]


async def test_image_is_complete_with_the_selected_platforms_but_is_no_durable_copy(api: ManagedNode) -> None:
    assert await status(api) == ("incomplete", [], 0, 1)
    await api.apply(rule("linux/amd64"))
    assert await status(api) == ("complete", ["linux/amd64"], 1, 0)
    assert await placement(api) == ("required", "complete", ["linux/amd64"], 0)
    assert (await api.get(f"/replication/policy/{IMAGE}"))["durable_regions"] == []

    assert await status(api, all_platforms=True) == ("incomplete", [], 0, 1)
    assert await status(api, f"images/team/app/manifests/{digest_of(ARM)}") == ("incomplete", [], 0, 1)

    await api.node.blobs.delete(typed_digest(b"shared"))
    assert await status(api) == ("incomplete", ["linux/amd64"], 1, 1)
    assert await placement(api) == ("required", "incomplete", ["linux/amd64"], len(b"shared"))


async def test_index_without_the_platform_is_neither_required_nor_complete(api: ManagedNode) -> None:
    await api.apply(rule("linux/s390x"))
    assert await status(api) == ("incomplete", [], 0, 1)
    assert await placement(api) == ("allowed", "incomplete", [], len(b"arm64"))


@pytest.mark.parametrize("platform", ["unknown/unknown", "linux/"])
async def test_entry_that_no_client_pulls_does_not_make_an_index_complete(api: ManagedNode, platform: str) -> None:
    await put_index(api, build_index([entry(ARM, "linux/arm64"), entry(AMD, platform)]), "v1")
    await api.apply(rule("linux/amd64"))
    assert await status(api) == ("incomplete", [], 0, 1)
    assert await placement(api) == ("allowed", "incomplete", [], len(b"arm64"))


async def test_entry_without_a_platform_serves_every_platform(api: ManagedNode) -> None:
    await put_index(api, build_index([entry(ARM, "linux/arm64"), entry(AMD)]), "v1")
    await api.apply(rule("linux/amd64"))
    assert await status(api) == ("complete", ["linux/amd64"], 1, 0)


async def test_index_of_only_attestations_needs_all_of_its_blobs(api: ManagedNode) -> None:
    await put_index(api, build_index([entry(ARM, "unknown/unknown")]), "v1")
    await api.apply(rule("linux/amd64"))
    assert await status(api) == ("incomplete", [], 0, 1)


async def locate_copies_of_index(api: ManagedNode, count: int) -> list[str]:
    """Push indexes that differ only in an annotation, and return the states that one request reports for them."""
    entries = [entry(AMD, "linux/amd64"), entry(ARM, "linux/arm64")]
    indexes = [build_index(entries, annotations={"copy": str(number)}) for number in range(count)]
    for index in indexes:
        await put_index(api, index, "")
    page = await api.get("/repositories/team/app/locations", digests=",".join(map(digest_of, indexes)))
    return [image["members"][0]["state"] for image in page["items"]]


async def test_located_images_share_one_limit_of_steps(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.placement.platforms.MAX_STEPS", 50)
    await api.apply(rule("linux/amd64"))
    states = await locate_copies_of_index(api, 10)
    assert (len(states), states[0], states[-1]) == (10, "complete", "incomplete")


async def test_images_are_left_out_once_listing_their_blobs_has_taken_too_long(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.features.placement.replication.status.LOCATE_SECONDS", -1)
    assert len(await locate_copies_of_index(api, 3)) == 1


async def test_dry_run_counts_only_the_selected_platforms(api: ManagedNode) -> None:
    for platform, amount in ("linux/amd64", "0 blobs (0 bytes)"), ("linux/arm64/v8", "1 blob (5 bytes)"):
        result = await api.apply(rule(platform), dry_run=True)
        assert result["notes"] == [f"member eu-1 in eu would fetch {amount}"]


async def test_console_names_the_stored_platforms_and_offers_the_others(api: ManagedNode) -> None:
    await api.apply(rule("linux/amd64"))
    browser = Browser(api, "http://localhost")
    assert "Stored for linux/amd64" in Document(await browser.get("/ui/repositories/team/app", headers=LIVE)).text

    page = Document(await browser.get("/ui/images/team/app:v1", headers=LIVE))
    assert "Stored for linux/amd64" in page.text
    (form,) = [form for form in page.forms if form.button.startswith("Replicate")]
    assert form.values["all_platforms"]


async def test_rule_of_a_project_keeps_its_platforms(api: ManagedNode) -> None:
    own = in_project("team", "ReplicationRule", regions=["eu"], platforms=["linux/amd64"])
    await api.apply(*projects("team"))
    await api.apply(own)
    assert await status(api) == ("complete", ["linux/amd64"], 1, 0)

    await api.apply(rule())  # The project's rule cannot narrow a cluster-wide one.
    assert await status(api) == ("incomplete", [], 0, 1)


async def test_invalid_platform_is_reported_with_its_field(api: ManagedNode) -> None:
    message = problems(await api.try_apply(rule("linux/amd46")))["resources[0].spec.platforms"]
    assert message.endswith("platforms lists 'linux/amd46': the architecture is unknown; did you mean amd64?")


@pytest.mark.e2e
@on_uvloop
async def test_each_region_is_asked_to_fetch_only_what_it_needs(cluster: InProcessCluster) -> None:
    async with three_regions(cluster, ReplicationPolicy(rules=(only_amd64_in("us"),))) as (eu, _, _):
        for blob in BLOBS:
            await eu.push(blob)
        for image in (AMD, ARM):
            await push_manifest(eu, image, digest_of(image))
        await push_manifest(eu, INDEX, "v1", IMAGE_INDEX)

        async def requested_blobs(**fields: Any) -> dict[str, int]:
            async with management_client(eu) as client:
                response = await client.post(f"/api/v1/replication/images/{REPOSITORY}/manifests/v1", json=fields)
            results = response.raise_for_status().json()["members"]
            return {result["region"]: result["queued"] + result["present"] + result["unknown"] for result in results}

        assert await requested_blobs() == {"eu": 3, "us": 2, "ap": 3}
        assert await requested_blobs(all_platforms=True) == {"eu": 3, "us": 3, "ap": 3}


def test_push_uses_a_region_with_platforms_only_if_it_must() -> None:
    others = tuple(ClusterMember(name, name, name) for name in ("ap", "us"))
    policy = ReplicationPolicy(rules=(only_amd64_in("ap"),))
    for drained, order in (set(), ["us", "ap"]), ({"us"}, ["ap", "us"]):
        layout = Layout(others, policy=policy, drained=frozenset(drained))
        assert [member.name for member in rank_members(layout, others, "app", ())] == order


async def test_image_is_not_complete_under_platforms_that_may_be_outdated(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await api.apply(rule("linux/amd64"))
    local_policy = api.node.state_reader.read_blocking(ReadTxn.policy)
    monkeypatch.setattr(ReplicationStatus, "_active_policy", AsyncMock(return_value=(local_policy, False)))
    assert await status(api) == ("incomplete", [], 0, 1)


async def test_image_with_more_manifests_than_the_limit_is_never_complete(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.features.placement.replication.status.MAX_LOCATED_BLOBS", 3)
    monkeypatch.setattr("node.features.placement.replication.status.MAX_IMAGE_BLOBS", 3)
    index = INDEX
    for _ in range(3):  # The manifests that have blobs come last.
        index = build_index([entry(index) | {"mediaType": IMAGE_INDEX}])
        await put_index(api, index, "v1")

    assert (await api.get("/repositories/team/app/locations", digests=digest_of(index)))["items"] == []
    for method in (ReplicationStatus.image, ReplicationStatus.explain):
        with pytest.raises(TooLarge):
            await method(ReplicationStatus(api.services), RepositoryName("team/app"), Tag("v1"))


def command_output(command: click.Command, response: object, *arguments: str) -> str:
    """Run a command against a node that always sends this response."""
    client = Mock(call=Mock(return_value=response))
    with patch("node.client.connection.connect", return_value=client):
        return CliRunner().invoke(command, ["team/app:v1", *arguments], catch_exceptions=False).output


async def test_wait_counts_only_the_blobs_of_the_selected_platforms(api: ManagedNode) -> None:
    await put_blob(api, b"arm64")
    await put_blob(api, b"arm only")
    arm = image_of(b"arm64", b"arm only")
    await put_manifest(api, arm, "", IMAGE_MANIFEST)
    await put_index(api, build_index([entry(AMD, "linux/amd64"), entry(arm, "linux/arm64")]), "v1")
    await api.apply(rule("linux/amd64"))

    image = await ReplicationStatus(api.services).image(RepositoryName("team/app"), Tag("v1"))
    output = command_output(replicate, image, "--no-fetch")
    assert "complete for linux/amd64, 2 blobs present" in output
    assert "is complete for linux/amd64: 2 blobs, 9 " in output


async def test_commands_point_out_an_index_without_the_platform(api: ManagedNode) -> None:
    await api.apply(rule("linux/s390x"))
    service = ReplicationStatus(api.services)
    image = await service.image(RepositoryName("team/app"), Tag("v1"))

    hint = "eu: no rule requires this index, because it has no image for linux/s390x"
    assert hint in command_output(replicate, image, "--no-fetch", "--timeout", "1ms")
    assert hint in (await run_command(api, "image", "show", "team/app:v1")).output
