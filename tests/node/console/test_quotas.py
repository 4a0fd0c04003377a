"""The pages that show a full quota, and the way to a new one."""

from __future__ import annotations

from tests.support.access import SecuredNode
from tests.support.console.client import Browser, Document
from tests.support.identity.project_resources import projects
from tests.support.management import document


async def test_full_quota_is_shown_to_those_who_may_see_it(secured: SecuredNode, admin: Browser) -> None:
    await secured.admin.apply(*projects("pay", "shop"))
    for name, max_tags in (("pay", 1), ("shop", 2)):
        await secured.admin.node.push_image(f"{name}/app", "v1")
        await secured.admin.apply(document("Quota", name, {"max_tags": max_tags}))
    member = await Browser(secured).log_in(await secured.user("bob", "writer", "pay/**"))
    outsider = await Browser(secured).log_in(await secured.user("eve", "writer", "shop/**"))

    for path in ("/ui/start/projects", "/ui/projects/pay", "/ui/projects/pay/usage"):
        for browser in (admin, member):
            text = Document(await browser.get(path)).text
            assert (text.count("is full"), "The quota of pay is full (tags: 1 of 1)" in text) == (1, True)
    assert "is full" not in Document((await outsider.get("/ui/start/projects")).raise_for_status()).text
    assert "it counts each manifest and layer once" in Document(await outsider.get("/ui/projects/shop/usage")).text


async def test_new_quota_offers_the_projects(secured: SecuredNode, admin: Browser) -> None:
    await secured.admin.apply(*projects("pay", "shop"))
    elements = Document(await admin.get("/ui/policies/quotas")).elements
    assert [values["value"] for tag, values in elements if tag == "option"] == ["pay", "shop"]

    forms = Document(await admin.get("/ui/settings/Quota/new?name=pay")).forms
    assert [form.values["name"] for form in forms if "name" in form.values] == ["pay"]
