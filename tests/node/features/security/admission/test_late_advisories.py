"""An image that an advisory blocks while its blobs are being copied is neither promoted nor mirrored."""

from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec import structs

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.base import Command, CommandResult, ResultStatus
from consensus.state.commands.images import PromoteImages, Promotion
from consensus.state.commands.scans import AssignJobs, FinishJob, Job, JobKind, JobPriority
from node.errors import ImageRefused
from node.features.external.mirrors.kinds import Mirror
from node.features.external.mirrors.plan import MirroredTag
from node.features.external.mirrors.transfer import MirrorTarget
from node.features.lifecycle.promotion.plan import preview_promotion
from tests.support.distribution.memory import registry_writer
from tests.support.gateway.controllers import controller_context
from tests.support.gateway.node import serving
from tests.support.management import document, managed_node
from tests.support.security.advisories import osv_record
from tests.support.security.images import python_image
from tests.support.security.node import ScanningNode, scanning_node

IMAGE = python_image(flask="1.0")
CRITICAL = osv_record("PYSEC-1", "PyPI", "flask", severity="critical")


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ScanningNode]:
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.advise(osv_record("PYSEC-0", "PyPI", "other"))
        await node.api.apply(document("AdmissionPolicy", "scans", {"repositories": ["app"], "vulnerabilities": {}}))
        await node.push("app", IMAGE, "v1")
        await node.report("app", "v1")
        assert (await node.pull("app", "v1")).status_code == 200
        yield node


async def test_promotion_is_checked_after_its_durable_copies(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ensure_copies(*_: object) -> tuple[()]:
        await node.advise(CRITICAL)
        return ()

    monkeypatch.setattr(node.api.services.registry, "ensure_copies", ensure_copies)
    await node.api.apply(
        document("DurabilityRule", "two", {"repositories": ["prod"], "copies": 2, "wait_on_push": True})
    )
    response = await node.api.client.post("/promotions", json={"images": [{"source": "app:v1", "target": "prod"}]})
    assert response.status_code == 403
    assert (await node.pull("prod", IMAGE.digest)).status_code == 404


@pytest.mark.e2e
@pytest.mark.parametrize("exceeded", [None, "MAX_HASHED_PACKAGES", "MAX_HASHED_BYTES"])
async def test_advisory_that_overtakes_the_proposal_stops_a_promotion(
    node: ScanningNode, monkeypatch: pytest.MonkeyPatch, exceeded: str | None
) -> None:
    if exceeded:
        monkeypatch.setattr(f"consensus.state.apply.promotion.{exceeded}", 0)
    proposer = node.api.services.proposer
    propose = proposer.propose

    async def propose_late(command: Command, *args: Any, **kwargs: Any) -> CommandResult:
        if isinstance(command, PromoteImages):
            await node.advise(CRITICAL)
            command = structs.replace(command, unchanged={})  # Matches can be recorded long after their feed.
        return await propose(command, *args, **kwargs)

    monkeypatch.setattr(proposer, "propose", propose_late)
    response = await node.api.client.post("/promotions", json={"images": [{"source": "app:v1", "target": "prod"}]})
    assert response.status_code == 403
    assert (await node.pull("prod", IMAGE.digest)).status_code == 404


@pytest.mark.e2e
@pytest.mark.parametrize("is_rescanned", [False, True])
async def test_promotion_conflicts_with_a_new_result_but_not_with_other_images(
    node: ScanningNode, is_rescanned: bool
) -> None:
    image = Promotion(RepositoryName("app"), Digest.parse(IMAGE.digest), RepositoryName("prod"), ())
    preview = await node.api.services.read(partial(preview_promotion, (image,), sparse=False))
    propose = node.api.services.proposer.propose

    await node.push("app", python_image(other="1.0"), "v2")
    await node.report("app", "v2")
    if is_rescanned:
        job = Job(kind=JobKind.EXTERNAL, repository=image.source, digest=image.digest, scanner="other")
        await propose(AssignJobs(((job, "elsewhere"),), JobPriority.REQUEST))
        await propose(FinishJob(job, b"{}"))

    result = await propose(preview.command)
    assert result.status is (ResultStatus.CONFLICT if is_rescanned else ResultStatus.DONE)


async def test_mirror_checks_after_its_uploads(node: ScanningNode, tmp_path_factory: pytest.TempPathFactory) -> None:
    advisories = [CRITICAL]

    class SlowTarget(MirrorTarget):
        async def put_blob(self, *args: Any, **kwargs: Any) -> None:
            if advisories:
                await node.advise(advisories.pop())
            await super().put_blob(*args, **kwargs)

    async with (
        managed_node(tmp_path_factory.mktemp("target")) as target,
        serving(target.node) as port,
        registry_writer(f"127.0.0.1:{port}") as client,
    ):
        context = replace(controller_context(node.api, "mirrors"), metadata=AsyncMock())
        mirror = SlowTarget(context, Mirror(url=f"http://127.0.0.1:{port}", repositories=("**",)), client.session)
        with pytest.raises(ImageRefused, match="PYSEC-1") as refusal:
            await mirror.reconcile(MirroredTag(RepositoryName("app"), Tag("v1")))
        assert (await ScanningNode(target).pull("app", IMAGE.digest)).status_code == 404
        assert refusal.value.is_pending, "the sender must plan the copy again"
