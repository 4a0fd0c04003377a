"""The lists of repositories, tags and manifests: their contents, sizes, times and paging."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, digest_of
from consensus.state.read.catalog import MAX_LISTED_TAGS
from consensus.system import clock
from node.telemetry.logs import timestamp
from tests.support.gateway.node import descriptor_for_digest, image, index
from tests.support.management import ManagedNode, managed_node, problems

APP = "/repositories/team/app"


@pytest.fixture
async def api(data_dir: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(data_dir) as api:
        yield api


async def test_manifests_include_untagged_ones_and_referrers(api: ManagedNode) -> None:
    replaced = await api.node.push_image("team/app", "v1", "old")
    current = await api.node.push_image("team/app", "v1", "new")
    await api.node.push_image("team/app", "latest", "new")
    subject = descriptor_for_digest(current, IMAGE_MANIFEST)
    referrer = await api.node.push_image("team/app", "*", "sbom", subject=subject, artifactType="application/sbom")
    await api.node.push_image("team/other", "other", "old")
    manifests = await api.items(f"{APP}/manifests")
    assert [(each["digest"], each["tags"], each["subject"]) for each in manifests] == [
        (replaced, [], None),
        (current, ["latest", "v1"], None),
        (referrer, [], current),
    ]
    assert (manifests[2]["media_type"], manifests[2]["artifact_type"]) == (IMAGE_MANIFEST, "application/sbom")
    assert {each["name"]: each["digest"] for each in await api.items(f"{APP}/tags")} == {
        "latest": current,
        "v1": current,
    }


async def test_counts_follow_pushes_and_deletions(api: ManagedNode) -> None:
    async def counts() -> tuple[int, int]:
        (repository,) = await api.items("/repositories")
        listed = len(await api.items(f"{APP}/tags")), len(await api.items(f"{APP}/manifests"))
        assert (repository["tags"], repository["manifests"]) == listed
        return listed

    pushes = [("a", "1"), ("b", "1"), ("b", "1"), ("c", "1"), ("c", "2"), ("d", "2")]
    digests = [await api.node.push_image("team/app", tag, seed) for tag, seed in pushes]
    assert await counts() == (4, 2)
    await api.node.client.delete("/v2/team/app/manifests/d")
    assert await counts() == (3, 2)
    await api.node.client.delete(f"/v2/team/app/manifests/{digests[0]}")
    assert await counts() == (1, 1)


async def test_repository_is_listed_only_while_it_has_a_manifest(api: ManagedNode) -> None:
    await api.node.push_blob("team/blobs", b"layer")
    digests = [await api.node.push_image(f"team/{name}", "v1") for name in "abc"]
    await api.node.client.delete("/v2/team/a/manifests/v1")
    await api.node.client.delete(f"/v2/team/b/manifests/{digests[1]}")
    pages = await api.pages("/repositories", limit=1)
    assert [[each["name"] for each in page] for page in pages] == [["team/a"], ["team/c"]]
    assert await api.items("/repositories/team/b/manifests") == []


async def test_size_of_an_image_includes_its_blobs_and_children(api: ManagedNode) -> None:
    layers = [b"a" * 1000, b"b" * 30_000]
    for blob in (*layers, b"{}", layers[0]):
        await api.node.push_blob("team/app", blob)
    sizes = {}
    for layer in layers:
        await api.node.push_manifest("team/app", digest_of(image(layer)), image(layer))
        sizes[digest_of(image(layer))] = len(image(layer)) + len(layer) + len(b"{}")
    both = index(*sizes)
    await api.node.push_manifest("team/app", "v1", both, media_type=IMAGE_INDEX)
    sizes[digest_of(both)] = len(both) + sum(sizes.values())
    assert {each["digest"]: each["size_bytes"] for each in await api.items(f"{APP}/manifests")} == sizes
    (tag,) = await api.items(f"{APP}/tags")
    assert (tag["media_type"], tag["size_bytes"]) == (IMAGE_INDEX, sizes[digest_of(both)])
    assert (await api.items("/repositories"))[0]["size_bytes"] == 31_002


async def test_times_are_those_of_the_changes_even_after_a_quiet_period(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    times = [clock.wall_ms() + hours * 3_600_000 for hours in range(3)]
    for time_ms, tag, seed in zip(times, ("a", "b", "c"), ("1", "2", "1"), strict=True):
        monkeypatch.setattr(clock, "wall_ms", lambda time_ms=time_ms: time_ms)
        await api.node.push_image("team/app", tag, seed)
    expected = [(timestamp(time_ms), "anonymous") for time_ms in times]
    assert [(each["updated"], each["updated_by"]) for each in await api.items(f"{APP}/tags")] == expected
    assert [(each["pushed"], each["pushed_by"]) for each in await api.items(f"{APP}/manifests")] == expected[:2]
    (repository,) = await api.items("/repositories")
    assert (repository["created"], repository["updated"]) == (timestamp(times[0]), timestamp(times[2]))


async def test_pages_have_no_gaps_or_repeats(api: ManagedNode) -> None:
    tags, repositories = ["V2", "_a", "v1", "v1.0"], ["team", "team-a", "team/app", "team/app/tags"]
    digests = [await api.node.push_image("team/app", tag, tag) for tag in reversed(tags)]
    for repository in repositories:
        await api.node.push_image(repository, "v1", "v1")
    lists = [("/repositories", "name", repositories), (f"{APP}/tags", "name", tags)]
    for path, key, expected in [*lists, (f"{APP}/manifests", "digest", digests)]:
        for limit in range(1, 6):
            pages = [[each[key] for each in page] for page in await api.pages(path, limit=limit)]
            assert pages == [expected[start : start + limit] for start in range(0, 4, limit)]
    assert [each["name"] for each in await api.items(f"{APP}/tags/tags")] == ["v1"]


@pytest.mark.parametrize("listing", ["tags", "manifests"])
async def test_cursor_survives_the_deletion_of_its_item(api: ManagedNode, listing: str) -> None:
    digests = [await api.node.push_image("team/app", tag, tag) for tag in "abc"]
    cursor = (await api.get(f"{APP}/{listing}", limit=2))["next"]
    await api.node.client.delete(f"/v2/team/app/manifests/{digests[1]}")
    digests.append(await api.node.push_image("team/app", "d", "d"))
    assert [each["digest"] for each in await api.items(f"{APP}/{listing}", after=cursor)] == digests[2:]


async def test_manifest_lists_a_limited_number_of_tags(api: ManagedNode) -> None:
    await api.node.push_image("team/app", "v1")
    for number in range(MAX_LISTED_TAGS):
        await api.node.push_manifest("team/app", f"t{number}", image(b"layer "))
    assert [len(each["tags"]) for each in await api.items(f"{APP}/manifests")] == [MAX_LISTED_TAGS]


@pytest.mark.parametrize("listing", ["tags", "manifests"])
async def test_unknown_repository_is_404_and_malformed_one_is_400(api: ManagedNode, listing: str) -> None:
    assert await api.get("/repositories") == {"items": [], "next": None}
    assert problems(await api.client.get(f"{APP}/{listing}"), 404) == {"": "repository team/app not found"}
    assert problems(await api.client.get(f"/repositories/Team/{listing}"))
