"""The console's forms for projects that only an administrator uses, and the editor with a project's resources."""

from __future__ import annotations

from tests.support.access import SecuredNode
from tests.support.console.client import Browser, Document
from tests.support.management import document


async def test_administrator_creates_and_deletes_a_project(secured: SecuredNode, admin: Browser) -> None:
    created = await admin.submit("/ui/projects", "Create project", name="pay", maintainer="carol")
    assert "there is no such user" in (await admin.get(created.headers["location"])).text
    taken = await admin.submit("/ui/projects", "Create project", name="pay")
    assert (taken.status_code, "name is taken" in taken.text) == (409, True)

    await secured.admin.node.push_image("pay/app", "v1")
    refused = await admin.submit("/ui/projects/pay/settings", "Delete project")
    assert (refused.status_code, "still has images" in refused.text) == (409, True)
    question = await admin.submit("/ui/projects/pay/settings", "Delete project", force="on")
    assert await secured.admin.items("/projects")
    await admin.submit(question, "Delete")
    assert not await secured.admin.items("/projects")


async def test_editor_keeps_resources_with_the_same_name_apart(secured: SecuredNode, admin: Browser) -> None:
    await secured.admin.apply(document("Project", "pay"), document("Robot", "ci"))
    await admin.submit("/ui/settings/Robot/new?project=pay", "Preview", name="ci", apply="yes")
    await admin.submit("/ui/settings/Robot/resources/pay/ci", "Preview", apply="yes", **{"spec.disabled": "on"})
    robots = await secured.admin.items("/resources/Robot")
    assert [(robot.get("owner"), robot["spec"]) for robot in robots] == [(None, {}), ("manual", {"disabled": True})]

    await admin.submit(await admin.submit("/ui/settings/Robot/resources/pay/ci", "Delete"), "Delete")
    assert await secured.admin.items("/resources/Robot") == robots[:1]


async def test_reader_gets_no_members_and_no_forms(secured: SecuredNode) -> None:
    await secured.admin.post("/projects", name="pay", public=True, maintainers=["user:carol"])
    browser = await Browser(secured).log_in(await secured.user("bob"))
    for tab in ("", "/robots", "/rules", "/webhooks", "/settings"):
        response = await browser.get(f"/ui/projects/pay{tab}")
        assert response.status_code in (200, 403)
        assert ("carol" in response.text, [form.button for form in Document(response).forms]) == (False, ["Log out"])
