"""The filters of the audit page take what people type."""

from __future__ import annotations

import re

from tests.support.access import SecuredNode
from tests.support.console.client import LIVE, Browser
from tests.support.identity.project_resources import in_project, projects


async def types_of(browser: Browser, **filters: str) -> list[str]:
    page = await browser.get("/ui/activity/audit", params=filters, headers=LIVE)
    return re.findall(r'<span class="chip[^"]*">([a-z.]+)</span>', page.raise_for_status().text)


async def test_filters_take_a_login_name_a_word_an_image_and_a_resource(secured: SecuredNode, admin: Browser) -> None:
    await secured.admin.apply(*projects("demo", "other"))
    for tag in ("1.9", "1.10"):
        await secured.admin.node.push_image("demo/web", tag, tag)
    rita = await secured.user("rita", "maintainer", "demo/**")
    await secured.call(rita, "POST", "/tag-deletions", tags=[{"repository": "demo/web", "tag": "1.10"}])

    assert await types_of(admin, actor="rita") == ["tag.deleted"]
    assert await types_of(admin, types="delete") == ["tag.deleted"]
    assert await types_of(admin, repositories="demo/web:1.9") == ["tag.set"]
    assert await types_of(admin, repositories="demo/web:1.10") == ["tag.deleted", "tag.set"]

    for project, tag in (("demo", "a"), ("demo", "b"), ("other", "a")):
        await secured.admin.apply(in_project(project, "TagRule", deny=[tag]))
    lead = await Browser(secured).log_in(rita)
    for browser in (admin, lead):
        assert await types_of(browser, resource="TagRule/demo/own") == ["resource.applied"] * 2
    assert await types_of(admin, resource="TagRule/other/own") == ["resource.applied"]
    assert await types_of(lead, resource="TagRule/other/own") == []
