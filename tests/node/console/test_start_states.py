"""The start page agrees with itself and with the pages to which it links."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from node.features.operations.members.diagnosis import check_member_health
from node.features.operations.members.findings import Finding
from node.features.reports.start import pages
from node.schemas.status import CheckResult
from tests.support.access import SecuredNode
from tests.support.console.client import Browser, Document


async def image_links(browser: Browser) -> list[str]:
    links = [values.get("href", "") for _, values in Document(await browser.get("/ui/")).elements]
    return [link.removeprefix("/ui/images/") for link in links if link.startswith("/ui/images/")]


async def test_recent_pushes_link_to_the_present_name(secured: SecuredNode, admin: Browser) -> None:
    await secured.admin.node.push_image("pay/app", "v1")
    await secured.admin.post("/repository-renames/pay/app", target="pay/api")
    await secured.admin.node.push_image("pay/app", "v2")
    await secured.admin.post("/repository-renames/pay/api", target="secret/api")
    assert await image_links(admin) == ["pay/app:v2", "secret/api:v1"]

    member = await Browser(secured).log_in(await secured.user("bob", "reader", "pay/**"))
    assert await image_links(member) == ["pay/app:v2"]
    assert "secret" not in Document(await member.get("/ui/")).text


async def test_problems_neither_contradict_the_heading_nor_blame_the_whole_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def shown(*findings: Finding) -> tuple[list[str], bool]:
        monkeypatch.setattr(pages, "check_through_api", AsyncMock(return_value=findings))
        view = Mock(api=Mock(call=AsyncMock(return_value=Mock(reported_by="eu-1"))))
        await pages.show_problems(view)
        values = view.render.call_args.kwargs
        return [finding.problem for finding in values["problems"]], values["is_healthy"]

    def failed(member: str, check: str, cause: str) -> Finding:
        return next(check_member_health(member, [CheckResult(name=check, state="failed", cause=cause)]))

    no_quorum = Finding("error", "quorum", "eu-1 refuses writes, because it cannot reach us-1, ap-1", "")
    assert await shown() == ([], True)
    assert await shown(no_quorum, failed("eu-1", "cluster", "no leader")) == ([], False)
    assert await shown(failed("us-1", "cluster", "no leader")) == (["us-1: no leader"], False)
    busy = failed("eu-1", "metadata", "not responding")
    assert await shown(busy) == (["the metadata server of eu-1: not responding"], False)
