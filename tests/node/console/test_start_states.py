"""The start page agrees with itself and with the pages to which it links."""

from __future__ import annotations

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
