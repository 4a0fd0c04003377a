"""Warming the region us from eu, whose in-process node acts as the leader."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from chaos.harness import oci
from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, digest_of
from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import get_resource
from consensus.version import MAX_CLUSTER_VERSION
from node.cluster.members import publish_store
from node.errors import Conflict, NotFound
from node.features.identity.pulls import file as pulls_file
from node.features.operations.regions.api import RegionRequest
from node.features.operations.warming import api, controller, pulls
from node.features.operations.warming.jobs import WARMINGS
from node.features.operations.warming.schemas import Warming, WarmingRequest
from node.metadata.drains import DRAINS, Drain, active_drains
from tests.support.consensus.images import resource
from tests.support.gateway.cluster import ClusterNode, InProcessCluster, set_roles, two_regions
from tests.support.gateway.node import index
from tests.support.gateway.pulls import pull_of, record_pulls
from tests.support.membership.member_certificates import CLUSTER_ID
from tests.support.replication.platforms import image_of

pytestmark = pytest.mark.e2e

REQUEST = WarmingRequest("us", like="eu", undrain=True)


@dataclass
class Regions:
    eu: ClusterNode
    us: ClusterNode

    async def pulled_image(self, repository: str, pull_count: int) -> str:
        """Push an image of one blob to eu, record its pulls there, and return the blob's digest."""
        blob = repository.encode()
        digest = await self.eu.push(blob, repository)
        await self.us.record_blob(blob, self.eu.store_id)
        manifest = image_of(blob)
        (
            await oci.send(self.eu.client, oci.put_manifest(repository, "v1", manifest, IMAGE_MANIFEST))
        ).raise_for_status()
        record_pulls(self.eu.config.data, *[pull_of(repository, digest_of(manifest))] * pull_count)
        return digest

    async def drain(self, since_ms: int = 1) -> None:
        spec = msgspec.json.encode(Drain(CLUSTER_ID, since_ms))
        await self.eu.proposer.propose(WriteResources((ResourceWrite(DRAINS.name, "us", spec),)))

    @property
    def is_drained(self) -> bool:
        return "us" in self.eu.state_reader.read_blocking(active_drains)

    async def start(self, request: WarmingRequest = REQUEST) -> controller.WarmingRun:
        """Start a job or find the running one, and return what a new leader would run."""
        services = self.eu.management
        await api.start_warming.handler(services, request)
        stored = await services.read(lambda txn: get_resource(txn, WARMINGS.name, "us"))
        context = Mock(
            config=services.config, cluster=services.cluster, read_local=services.read, proposer=services.proposer
        )
        return controller.WarmingRun(context, stored)

    async def job(self) -> Warming:
        return await api.get_warming.handler(self.eu.management, RegionRequest("us"))


@pytest.fixture
async def regions(cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Regions]:
    monkeypatch.setattr(pulls_file, "FLUSH_SECONDS", 0)
    monkeypatch.setattr(controller, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(controller, "STATISTICS_SECONDS", 0)
    monkeypatch.setattr(controller, "MAX_REQUESTED_BLOBS", 1)
    async with two_regions(cluster) as (eu, us):
        await set_roles([eu, us])
        for node in (eu, us):
            await node.proposer.propose(RaiseClusterVersion(MAX_CLUSTER_VERSION))
            await node.proposer.propose(resource("ClusterSettings", "default", default_copies=1))
            for owner in (eu, us):
                with node.state_reader.snapshot() as txn:
                    command = publish_store(owner.name, owner.store_id, txn)
                await node.proposer.propose(command)
        result = Regions(eu, us)
        await result.drain()
        yield result


def after_first_request(monkeypatch: pytest.MonkeyPatch, action: Any) -> list[str]:
    """Await `action()` after the first request for a copy. Return the digests that are requested, in their order."""
    requested: list[str] = []
    request_copies = controller.request_copies

    async def observed(cluster: Any, member: Any, request: Any) -> Any:
        is_first = not requested
        requested.extend(digest for digest, _ in request.blobs if digest not in requested)
        reply = await request_copies(cluster, member, request)
        if is_first:
            await action()
        return reply

    monkeypatch.setattr(controller, "request_copies", observed)
    return requested


async def test_job_copies_in_order_follows_a_new_residency_rule_and_undrains(
    regions: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    rare, secret, popular = [await regions.pulled_image(name, count) for count, name in enumerate(("a", "b", "c"), 1)]
    unused = await regions.pulled_image("unused", 0)
    preview = await api.preview_warming.handler(regions.eu.management, REQUEST)
    assert (preview.images, preview.missing_bytes, preview.problems) == (3, 3, ())

    async def deny() -> None:
        assert (await regions.job()).state == "running"
        await regions.eu.proposer.propose(resource("ResidencyRule", "b", repositories=["b"], allowed_regions=["eu"]))

    requested = after_first_request(monkeypatch, deny)
    await (await regions.start()).run()

    job = await regions.job()
    assert requested == [popular, rare]
    assert [await regions.us.has_blob(digest) for digest in (popular, rare, secret, unused)] == [1, 1, 0, 0]
    assert (job.state, job.undrained, regions.is_drained) == ("succeeded", True, False)
    assert job.warnings == ("residency rules keep 1 image out of region us",)
    assert (job.progress.images, job.progress.missing_bytes) == (2, 0)


async def test_cancelled_job_and_a_later_drain_leave_the_region_drained(regions: Regions) -> None:
    services = regions.eu.management
    await regions.pulled_image("a", 1)
    run = await regions.start()
    with pytest.raises(Conflict, match="other options"):
        await regions.start(WarmingRequest("us"))
    with pytest.raises(NotFound, match="no member is in the region zz"):
        await regions.start(WarmingRequest("us", like="zz"))
    await api.cancel_warming.handler(services, RegionRequest("us"))
    await run.run()  # A leader that notices late.
    assert ((await regions.job()).state, regions.is_drained) == ("cancelled", True)

    run = await regions.start()
    await regions.drain(since_ms=2)
    await run.run()
    assert "drained again" in (await regions.job()).warnings[-1]
    assert regions.is_drained


@pytest.mark.parametrize(("platform_pulls", "expected"), [(0, 2), (1, 1)])
async def test_resolved_index_selects_its_platforms(regions: Regions, platform_pulls: int, expected: int) -> None:
    await regions.pulled_image("app", 0)
    await regions.eu.push(b"arm", "app")
    platforms = [image_of(b"app"), image_of(b"arm")]
    (await oci.send(regions.eu.client, oci.put_manifest("app", "arm", platforms[1], IMAGE_MANIFEST))).raise_for_status()
    content = index(*platforms)
    (await oci.send(regions.eu.client, oci.put_manifest("app", "all", content, IMAGE_INDEX))).raise_for_status()

    downloads = [pull_of("app", digest_of(platforms[0]))] * platform_pulls
    record_pulls(regions.eu.config.data, pull_of("app", digest_of(content), is_head=True), *downloads)
    assert (await api.preview_warming.handler(regions.eu.management, REQUEST)).images == expected


async def test_region_stays_drained_if_its_model_has_no_pulls(regions: Regions) -> None:
    await (await regions.start()).run()
    job = await regions.job()
    assert (job.state, regions.is_drained) == ("failed", True)
    assert job.problems == ("the pulls of region eu select no image. Choose another region or a longer time",)


async def test_job_without_a_blob_or_without_statistics_fails_but_copies_the_rest(
    regions: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    available = await regions.pulled_image("available", 2)
    lost = await regions.pulled_image("lost", 1)
    (file,) = (regions.eu.directory / "blobs").glob(f"sha256/*/{lost.partition(':')[2]}")
    content = file.read_bytes()
    file.unlink()

    async def give_up_soon() -> None:
        await regions.us.wait_for_blob(available)
        monkeypatch.setattr(controller, "STALL_SECONDS", 0)
        monkeypatch.setattr(controller, "GIVE_UP_SECONDS", 0)

    after_first_request(monkeypatch, give_up_soon)
    await (await regions.start()).run()
    job = await regions.job()
    assert (job.state, regions.is_drained) == ("failed", True)
    assert job.problems[0].startswith(f"1 blob could not be copied, such as lost@{lost}")

    file.write_bytes(content)
    monkeypatch.setattr(pulls, "with_file", Mock(side_effect=OSError(5, "I/O error")))
    await (await regions.start()).run()
    job = await regions.job()
    assert (job.state, regions.is_drained) == ("failed", True)
    assert "the pull statistics of eu in region eu are unavailable" in job.problems[0]
