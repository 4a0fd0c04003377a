"""The start page. tests/e2e/console has the parts that need real nodes: regions, problems and charts."""

from __future__ import annotations

from tests.support.access import SecuredNode
from tests.support.console.client import Browser, Document
from tests.support.management import document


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
    assert "Blocked pay none none" in await text_of(developer, "/ui/start/projects")
