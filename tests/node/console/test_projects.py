"""The console's forms for projects that only an administrator uses, and the editor with a project's resources."""

from __future__ import annotations

import re

from tests.support.access import SecuredNode
from tests.support.console.client import Browser, Document, values_of
from tests.support.management import document


async def test_administrator_creates_and_deletes_a_project(secured: SecuredNode, admin: Browser) -> None:
    mistyped = await admin.submit("/ui/projects/-/new", "Create project", name="pay", maintainer="carol")
    assert (mistyped.status_code, "would not exist" in mistyped.text) == (400, True)
    created = await admin.submit("/ui/projects/-/new", "Create project", name="pay", maintainer="crop/carol")
    assert "there is no identity provider" in (await admin.get(created.headers["location"])).text
    taken = await admin.submit("/ui/projects/-/new", "Create project", name="pay")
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
    await secured.admin.apply(document("User", "carol"))
    await secured.admin.post("/projects", name="pay", public=True, maintainers=["user:carol"])
    browser = await Browser(secured).log_in(await secured.user("bob"))
    for tab in ("", "/members", "/robots", "/rules", "/webhooks", "/settings"):
        response = await browser.get(f"/ui/projects/pay{tab}")
        assert response.status_code in (200, 403)
        assert ("carol" in response.text, [form.button for form in Document(response).forms]) == (False, ["Log out"])


async def test_list_has_own_projects_and_searches_the_visible_ones(secured: SecuredNode, admin: Browser) -> None:
    async def listed(browser: Browser, query: str = "") -> list[str]:
        return re.findall(r'href="/ui/projects/([\w-]+)"', (await browser.get(f"/ui/projects?{query}")).text)

    public = [f"base-{number:02}" for number in range(30)]
    await secured.admin.apply(*(document("Project", name, {"public": True}) for name in public))
    await secured.admin.apply(document("User", "carol"))
    await secured.admin.post("/projects", name="pay", description="Card team", public=True, maintainers=["user:carol"])
    await secured.admin.post("/projects", name="cards")
    carol = await Browser(secured).log_in(await secured.user("carol"))

    assert await listed(carol) == ["pay"]
    assert await listed(carol, "q=CARD") == ["pay"]
    assert await listed(admin, "q=CARD") == ["cards", "pay"]
    assert await listed(carol, "show=all") == public[:24]
    assert await listed(carol, f"show=all&after={public[23]}") == [*public[24:], "pay"]

    reader = await Browser(secured).log_in(await secured.user("bob", "reader", "pay/**"))
    assert await listed(reader) == ["pay"]


async def test_project_lists_only_its_repositories_that_the_user_can_pull(secured: SecuredNode) -> None:
    await secured.admin.post("/projects", name="pay")
    for repository in ("pay/app", "pay/secret", "pay-b/app", "pay0/app", "repay/app"):
        await secured.admin.node.push_image(repository, "v1")
    browser = await Browser(secured).log_in(await secured.user("bob", "reader", "pay/app", "*/app"))
    assert re.findall('href="/ui/repositories/(\\w.*?)"', (await browser.get("/ui/projects/pay")).text) == ["pay/app"]
    assert not [record for record in secured.audited if record.type == "request.denied"]


async def test_pickers_offer_a_maintainer_nothing_of_other_projects(secured: SecuredNode, admin: Browser) -> None:
    async def offered(browser: Browser, project: str) -> set[str]:
        page = Document(await browser.get(f"/ui/settings/RoleBinding/new?project={project}"))
        return {attributes.get("value", "") for tag, attributes in page.elements if tag == "option"}

    await secured.admin.apply(document("User", "carol"), document("User", "dave"))
    for project, lead in (("pay", "user:carol"), ("hidden", "user:dave")):
        await secured.admin.post("/projects", name=project, maintainers=[lead])
        await secured.admin.apply(document("Robot", "ci") | {"project": project})
    carol = await Browser(secured).log_in(await secured.user("carol"))

    forbidden = {"hidden", "user:dave", "user:root", "robot:hidden/ci", "admin"}
    assert forbidden <= await offered(admin, "hidden")
    for project in ("", "pay", "hidden"):
        values = await offered(carol, project)
        assert values >= {"pay", "user:carol", "robot:pay/ci", "writer"}
        assert not values & forbidden


async def test_long_lists_of_rules_lead_to_their_last_rule(secured: SecuredNode, admin: Browser) -> None:
    for path, kind, fields in (
        ("/ui/policies/tags", "TagRule", {"immutable": ["v*"]}),
        ("/ui/policies", "RetentionPolicy", {"keep_last": 1}),
        ("/ui/policies/webhooks", "Webhook", {"url": "https://ci.example"}),
    ):
        spec = {"repositories": ["pay/**"], **fields}
        await secured.admin.apply(*(document(kind, f"rule-{number:02}", spec) for number in range(30)))
        (link,) = re.findall(r'href="(\?after=.*?)"', (await admin.get(path)).text)
        assert "rule-29" in (await admin.get(path + link)).text


async def test_form_of_a_maintainer_starts_in_their_project(secured: SecuredNode) -> None:
    await secured.admin.apply(document("User", "carol"))
    await secured.admin.post("/projects", name="pay", maintainers=["user:carol"])
    carol = await Browser(secured).log_in(await secured.user("carol"))
    path = "/ui/settings/RetentionPolicy/new"
    preview = await carol.submit(path, "Preview", name="a", **{"spec.keep_last": "3"})
    assert "+project: pay" in preview.text
    assert "Run every: 1 day" in preview.text

    refused = await carol.submit(preview, "Preview", project="", **{"spec.repositories": "pay/**"})
    assert "without a project needs an administrator" in refused.text
    assert "--project" not in refused.text
    assert "robot+pay/ci" in (await carol.submit("/ui/access/robots", "Create robot", name="ci")).text


async def test_cluster_wide_fields_are_hidden_in_a_project_unless_set(secured: SecuredNode, admin: Browser) -> None:
    await secured.admin.post("/projects", name="pay")
    for kind, field in (
        ("AdmissionPolicy", "allow_project_exceptions"),
        ("RetentionPolicy", "ignore_pulls_by"),
        ("ReplicationRule", "slo"),
        ("WorkloadIdentity", "jwks"),
        ("Webhook", "events:has:member.added"),
    ):
        assert f"spec.{field}" in (await admin.get(f"/ui/settings/{kind}/new")).text
        assert f"spec.{field}" not in (await admin.get(f"/ui/settings/{kind}/new?project=pay")).text

    fields = {"name": "a", "project": "pay", "spec.vulnerabilities": "on", "spec.expression": "true"}
    refused = await admin.submit("/ui/settings/AdmissionPolicy/new", "Preview", **fields)
    assert "cannot have an expression" in refused.text
    assert values_of(refused, "Preview")["spec.expression"] == "true"
