"""The start page. tests/e2e/console has the parts that need real nodes: regions, problems and charts."""

from __future__ import annotations

import asyncio
from typing import NoReturn
from unittest.mock import Mock, patch

from consensus.version import MAX_CLUSTER_VERSION
from node.console.client import Refusal
from node.features.operations.members.examination import check_through_api
from node.features.operations.members.status import ClusterStatus, MemberRow
from tests.support.access import SecuredNode
from tests.support.console.client import Browser, Document
from tests.support.management import document
from tests.support.waiting import TIMEOUT_SECONDS


async def text_of(browser: Browser, path: str) -> str:
    response = await browser.get(path)
    return " ".join(Document(response.raise_for_status()).text.split())


async def test_developer_sees_own_projects_with_blocked_images_and_nothing_else(secured: SecuredNode) -> None:
    for project in ("pay", "other"):
        await secured.admin.post("/projects", name=project)
        await secured.admin.node.push_image(f"{project}/app", "good", "good")
    blocked = await secured.admin.node.push_image("pay/app", "bad", "bad")
    policy = {"repositories": ["**"], "blocked_digests": [blocked]}
    await secured.admin.apply(document("AdmissionPolicy", "gate", policy))
    developer = await Browser(secured).log_in(await secured.user("bob", "writer", "pay/**"))

    start = await text_of(developer, "/ui/")
    assert start.index("pay/app:bad") < start.index("pay/app:good")
    projects = await text_of(developer, "/ui/start/projects")
    assert " B just now 1 image" in projects
    assert "other" not in start + projects
    for path in ("/ui/start/problems", "/ui/start/traffic"):
        assert (await developer.get(path)).status_code == 403


async def test_totals_leave_out_the_repositories_that_the_user_cannot_pull(secured: SecuredNode) -> None:
    await secured.admin.post("/projects", name="pay")
    await secured.admin.node.push_image("pay/secret", "v1")
    developer = await Browser(secured).log_in(await secured.user("bob", "reader", "pay/app"))
    assert "pay It has no images that you may pull." in await text_of(developer, "/ui/start/projects")


async def test_checks_that_wait_for_a_frozen_region_run_at_the_same_time() -> None:
    class WaitingApi:
        """Fails each request once all eight checks have sent one."""

        barrier = asyncio.Barrier(8)

        async def call(self, *_: object) -> NoReturn:
            await self.barrier.wait()
            raise Refusal(503, "a member does not respond")

        get = call

    member = MemberRow("eu-1", "eu", "standalone", voter=True, up=True)
    status = Mock(ClusterStatus, members=(member,), reported_by="eu-1", has_quorum=True, time_ms=1)
    status.cluster_version = MAX_CLUSTER_VERSION
    with patch("node.features.operations.members.diagnosis.check_cluster", return_value=()):
        findings = await asyncio.wait_for(check_through_api(WaitingApi(), status, (Refusal,)), TIMEOUT_SECONDS)
    assert [finding.severity for finding in findings] == ["warning"] * 8
