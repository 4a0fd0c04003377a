"""The order and age of imported tags, as retention sees them."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from chaos.harness import images
from consensus.model.names import RepositoryName, Tag
from consensus.proposer import current_actor
from consensus.state.commands.base import Actor
from consensus.state.commands.manifests import MoveTags, TagMove
from consensus.system import clock
from node.features.external.client.bulk import BulkCopy, CopyReport
from node.features.external.client.client import RemoteManifest
from node.features.external.client.copy import ImageCopier, ImageSource, ImageTarget
from node.features.external.client.layout import LayoutReader, writing_layout
from node.features.external.client.push import RegistryWriter
from node.telemetry.logs import timestamp
from tests.support.access import SecuredNode, secured_node
from tests.support.content import typed_digest
from tests.support.distribution.memory import MemorySource, registry_writer
from tests.support.lifecycle.retention import Repo, policy

pytestmark = pytest.mark.e2e

APP = RepositoryName("team/app")
DAY_SECONDS = 86_400


class Meridian(NamedTuple):
    node: SecuredNode
    repo: Repo
    client: RegistryWriter

    async def kept_by(self, **rules: Any) -> set[str]:
        await self.repo.api.apply(policy(**rules))
        decisions = await self.repo.decisions()
        return {name for name, decision in decisions.items() if ":" not in name and decision.startswith("keep")}


@asynccontextmanager
async def running(directory: Path, role: str = "maintainer", **options: Any) -> AsyncIterator[Meridian]:
    await asyncio.to_thread(directory.mkdir, exist_ok=True)
    async with secured_node(directory, **options) as node, node.serving() as url:
        username, password = await node.robot("importer", role, "team/**")
        async with registry_writer(url.removeprefix("http://"), username=username, password=password) as client:
            yield Meridian(node, Repo(node.admin), client)


@pytest.fixture
async def target(tmp_path: Path) -> AsyncIterator[Meridian]:
    async with running(tmp_path / "target") as meridian:
        yield meridian


def days_ago(days: float) -> str:
    return timestamp(clock.wall_ms() - int(1000 * DAY_SECONDS * days))


def build(source: MemorySource, tag: str, created: object, **fields: Any) -> RemoteManifest:
    config = json.dumps({"created": created, "number": len(source.blobs)}).encode()
    source.blobs[typed_digest(config)] = config
    content = images.build_manifest(images.descriptor_of(config, images.CONFIG), [], **fields)
    return source.add(f"{APP}:{tag}" if tag else "", content)


def daily_builds() -> MemorySource:
    """Return ci-8, which is four days old, to ci-11, which is one day old. Each has its time in another place."""
    source = MemorySource()
    build(source, "ci-8", days_ago(4))
    build(source, "ci-9", days_ago(3), annotations={"org.opencontainers.image.created": days_ago(300)})
    build(source, "ci-10", None, annotations={"org.opencontainers.image.created": days_ago(2)})
    source.index(
        f"{APP}:ci-11", build(source, "", days_ago(9)), build(source, "", days_ago(1)), build(source, "", None)
    )
    return source


async def copy(source: ImageSource, target: ImageTarget, *tags: str, **options: Any) -> CopyReport:
    return await BulkCopy(ImageCopier(source, target), prefix="", tags=tags, workers=1, **options).run([APP], [APP])


async def test_a_resumed_import_keeps_its_order_and_age_behind_newer_pushes(target: Meridian) -> None:
    source = daily_builds()
    await target.repo.image("pushed")
    for tags in ("ci-1*", "*", "*"):
        assert not (await copy(source, target.client, tags)).failures

    assert await target.kept_by(keep_last=3) == {"pushed", "ci-11", "ci-10"}
    assert await target.kept_by(keep_younger_than="36h") == {"pushed", "ci-11"}
    await target.repo.api.post("/retention/undo", run=(await target.repo.run())["id"])
    assert await target.kept_by(keep_last=4) == {"pushed", "ci-11", "ci-10", "ci-9"}
    assert len(await target.kept_by(keep_pulled_within="1h")) == 5


async def test_tags_without_a_usable_time_stay_until_the_policy_says_otherwise(target: Meridian) -> None:
    source = daily_builds()
    fixed = "2020-01-01T00:00:00Z"
    times = [None, 7, "soon", "0001-01-01T00:00:00Z", "1980-01-01T00:00:01Z", days_ago(-2), fixed, fixed]
    undated = {f"1.0.{number}": created for number, created in enumerate(times, 3)}
    for tag, created in undated.items():
        build(source, tag, created)
    reports = [await copy(source, target.client), await copy(source, target.client)]

    assert await target.kept_by(keep_last=1, keep_patches=1) == {"ci-11", *undated}
    assert (await target.repo.api.get("/retention/preview"))["undated_tags"] == len(undated)
    for report in reports:
        assert set(report.undated_tags) == {f"{APP}:{tag}" for tag in undated}
    assert await target.kept_by(keep_last=5, undated_tags="oldest") == {"ci-8", "ci-9", "ci-10", "ci-11", "1.0.10"}


async def test_an_index_may_share_its_time_with_a_tagged_platform(target: Meridian) -> None:
    source = daily_builds()
    source.index(f"{APP}:old", build(source, "old-amd64", days_ago(50)))
    report = await copy(source, target.client)
    assert await target.kept_by(keep_last=1) == {"ci-11"}
    assert not report.undated_tags


@pytest.mark.parametrize("through_layout", [False, True])
async def test_another_meridian_passes_on_its_order(target: Meridian, tmp_path: Path, through_layout: bool) -> None:
    async with running(tmp_path / "source", "reader") as source:
        await source.repo.images("d", "a", "c", "b")
        if through_layout:
            with writing_layout(tmp_path / "layout") as layout:
                await copy(source.client, layout)
        await copy(LayoutReader(tmp_path / "layout") if through_layout else source.client, target.client)
    assert await target.kept_by(keep_last=2) == {"c", "b"}


async def test_an_existing_tag_gets_its_time_if_it_was_cached_or_on_request(target: Meridian) -> None:
    source = daily_builds()
    copier = ImageCopier(source, target.client)
    await copier.copy(APP, Tag("ci-8"), APP, [Tag("ci-8")])
    await copier.copy(APP, Tag("ci-9"), APP)
    current_actor.set(Actor("system:upstream"))
    cached = TagMove(APP, Tag("ci-9"), None, source.tagged[APP][Tag("ci-9")])
    await target.repo.api.node.proposer.propose(MoveTags((cached,), "cached"))

    await copy(source, target.client)
    assert await target.kept_by(keep_last=2) == {"ci-8", "ci-11"}
    await copy(source, target.client, reset_times="all")
    assert await target.kept_by(keep_last=2) == {"ci-10", "ci-11"}


async def test_a_writer_dates_only_the_tags_that_it_creates(tmp_path: Path) -> None:
    async with running(tmp_path, "writer") as target:
        source = daily_builds()
        await target.repo.image("ci-8")
        assert not (await copy(source, target.client)).failures
        assert await target.kept_by(keep_younger_than="1h") == {"ci-8"}

        assert (await copy(source, target.client, "ci-8", reset_times="all")).failures
        manifest = source.manifests[source.tagged[APP][Tag("ci-8")]]
        await target.client.put_manifest(APP, manifest, Tag("ci-8"), time_ms=1_500_000_000_000)
        await target.client.put_manifest(APP, manifest, Tag("future"), time_ms=2 * clock.wall_ms())
        assert await target.kept_by(keep_last=1) == {"ci-8", "future"}
