"""The slower browser tests of the console: the accessibility of every page, and the less common tasks."""

from __future__ import annotations

import re
from urllib.parse import parse_qsl, urlencode, urlsplit

import pytest
from playwright.sync_api import Locator, Page, expect
from starlette.routing import compile_path

from chaos.harness.access import binding, call
from node.features.console import CONSOLE
from node.local.samples import sample_resources
from tests.e2e.console.conftest import (
    NARROW,
    Site,
    button,
    heading,
    image,
    log_in,
    problems_in_all_views,
    roll_back_to,
    submit,
)
from tests.support.identity.issuer import CLIENT_ID, running_issuer
from tests.support.lifecycle.retention import policy
from tests.support.management import drill_progress, drill_summary
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

# The pages of single sign-on redirect, or show the error page.
WITHOUT_HTML = {"/static/{name}", "/login/sso", "/login/callback", "/login/callback/provider/{name}"}
PATHS = {
    "start": "/",
    "start-problems": "/start/problems",
    "start-traffic": "/start/traffic",
    "start-projects": "/start/projects",
    "overview": "/operations/overview",
    "single-copies": "/single-copies",
    "projects": "/projects",
    "new-project": "/projects/-/new",
    "project": "/projects/demo",
    "project-usage-tab": "/projects/demo/usage",
    "project-members": "/projects/demo/members",
    "project-robots": "/projects/demo/robots",
    "project-github": "/projects/demo/ci/github",
    "project-gitlab": "/projects/demo/ci/gitlab",
    "project-rules": "/projects/demo/rules",
    "project-webhooks": "/projects/demo/webhooks",
    "project-settings": "/projects/demo/settings",
    "repositories": "/repositories",
    "search": "/repositories?q=1.",
    "no-match": "/repositories?q=nothing",
    "tags": "/repositories/demo/shop/api",
    "readme": "/repositories/-/readme/demo/shop/api",
    "manage-repository": "/repositories/-/settings/demo/shop/api",
    "deleted": "/repositories/-/deleted/demo/shop/api",
    "deleted-repositories": "/repositories/-/deleted",
    "untagged": "/repositories/demo/shop/worker?view=untagged",
    "image": "/images/demo/shop/web:latest",
    "image-contents": "/images/demo/shop/api:latest?tab=contents",
    "image-history": "/images/demo/shop/web:latest?tab=history",
    "image-manage": "/images/demo/shop/web:latest?tab=manage",
    "index": "/images/demo/shop/api:latest",
    "packages": "/images/-/packages?image=demo/shop/api:latest",
    "comparison": "/images/-/diff?image=demo/shop/api:latest&old=demo/shop/web:latest",
    "pull-check": "/images/-/check?image=demo/shop/web:latest&region=ap",
    "chart": "/images/demo/charts/shop:0.3.0",
    "chart-contents": "/images/demo/charts/shop:0.3.0?tab=contents",
    "model": "/images/demo/models/recommender:latest",
    "activity": "/activity",
    "usage": "/activity/usage",
    "project-usage": "/activity/usage/demo",
    "audit": "/activity/audit",
    "tokens": "/access",
    "robots": "/access/robots",
    "users": "/access/users",
    "bindings": "/access/bindings",
    "kinds": "/settings",
    "replication": "/settings/groups/replication",
    "resources": "/settings/ReplicationRule",
    "new-resource": "/settings/ReplicationRule/new",
    "editor": "/settings/ReplicationRule/resources/base",
    "project-editor": "/settings/ReplicationRule/resources/demo/web",
    "retention": "/policies",
    "retention-preview": "/policies/preview?show=all",
    "tag-rules": "/policies/tags",
    "quotas": "/policies/quotas",
    "webhooks": "/policies/webhooks",
    "registries": "/policies/registries",
    "caches": "/policies/caches",
    "webhook": "/policies/webhooks/deploy",
    "vulnerabilities": "/security",
    "security-totals": "/security/totals",
    "admission": "/security/admission?preview=1",
    "scan": "/security/images/demo/shop/web:latest",
    "new-retention-policy": "/settings/RetentionPolicy/new?project=demo",
    "new-admission-policy": "/settings/AdmissionPolicy/new",
    "unusual-activity": "/security/activity",
    "advisories": "/security/advisories",
    "members": "/operations",
    "warming": "/operations/warming",
    "backups": "/operations/backups",
    "drills": "/operations/drills",
    "drill": "/operations/drills/{drill}",
    "logged-in": "/login/done",
    "error": "/no-such-page",
}


def test_list_of_paths_covers_every_page() -> None:
    paths = ["/login", *(urlsplit(each).path for each in PATHS.values())]
    templates = {each.path for each in CONSOLE.pages if each.method == "GET"}
    assert {each for each in templates if not any(map(compile_path(each)[0].match, paths))} == WITHOUT_HTML


def test_every_page_is_accessible_at_both_widths_and_in_both_themes(page: Page, site: Site) -> None:
    site.push_samples()
    site.cluster["eu"].apply(*sample_resources(["eu", "us"]))
    site.cluster["eu"].apply({"kind": "Webhook", "name": "deploy", "spec": {"url": "http://127.0.0.1:9/hook"}})
    site.cluster["eu"].apply({"kind": "AdvisorySource", "name": "osv", "spec": {"url": "http://127.0.0.1:9/all.zip"}})
    rule = {"repositories": ["base/**"], "regions": ["us"]}
    site.cluster["eu"].apply({"kind": "ReplicationRule", "name": "base", "spec": rule})
    mirror = {"url": "http://127.0.0.1:9", "repositories": ["**"], "prefix": "copies"}
    site.cluster["eu"].apply({"kind": "Mirror", "name": "cloud", "spec": mirror})
    call(site.cluster["eu"], "POST", "/webhooks/deploy/replay", after="0")
    site.cluster["eu"].apply(policy(repositories=["demo/**"], keep_last=3))
    call(
        site.cluster["eu"],
        "POST",
        "/retention/undo",
        run=call(site.cluster["eu"], "POST", "/retention/runs", confirm=True)["id"],
    )
    call(site.cluster["eu"], "POST", "/pins", images=[{"repository": "demo/shop/web", "reference": "2.0.0"}])
    drill = call(site.cluster["eu"], "PUT", "/drill-runs/1", progress=drill_progress(report=drill_summary()))["id"]
    problems: list[str] = []

    def check(name: str) -> None:
        problems.extend(problems_in_all_views(page, name))

    page.goto(site.url("/login"))
    check("login")
    log_in(page, site.admin)
    for name, path in PATHS.items():
        response = page.goto(site.url(path.format(drill=drill)))
        assert response is not None
        assert response.status == (404 if name == "error" else 200), path
        expect(page.locator("[data-waiting]")).to_have_count(0)
        check(name)
    for name, start, fields, action, proof in (
        ("confirmation", "image-manage", {}, "Delete tag", "Delete the tag"),
        ("secret", "tokens", {"Name": "laptop"}, "Create token", "Store the secret now"),
        ("robot-secret", "project-robots", {"Name": "cluster"}, "Create robot", "imagePullSecrets"),
        ("pipeline", "project-github", {"Repository ID": "1234567"}, "Connect", "id-token: write"),
        ("preview", "editor", {"Priority": "5"}, "Preview the change", "priority: 5"),
        ("invalid-form", "editor", {"Priority": "high"}, "Preview the change", "priority:"),
    ):
        page.goto(site.url(PATHS[start]))
        if start == "editor":
            page.get_by_text("More settings").click()
        for label, value in fields.items():
            page.get_by_label(re.compile(f"^\\s*{label}")).fill(value)
        submit(page, action)
        expect(page.get_by_role("main")).to_contain_text(proof)
        check(name)
    assert not problems, "\n".join(problems)


def test_security_summary_of_an_image_outlasts_updates_of_its_page(page: Page, site: Site) -> None:
    site.push("summary/app", image("summary"), "1")
    site.open(page, "/images/summary/app:1")
    expect(page.locator("#security")).to_contain_text("No policy")
    page.route("**/security/**", lambda _: None)  # The summary cannot be fetched again.
    site.push("summary/app", newer := image("newer"), "1")
    expect(page.locator("#digest")).to_have_text(newer.digest)
    assert "No policy" in page.locator("#security").inner_text()


def test_login_at_an_oidc_provider_returns_to_the_requested_page(page: Page, site: Site) -> None:
    site.push("sso/app", image("sso"), "1")
    with running_issuer() as issuer:
        provider = {"kind": "OidcProvider", "name": "corp", "spec": {"issuer": issuer.url, "client_id": CLIENT_ID}}
        site.cluster["eu"].apply(provider, binding("devs", "group:corp/devs", "reader", "sso/**"))
        page.goto(site.url("/repositories/sso/app"))
        page.get_by_role("link", name="Log in with corp").click()
        page.wait_for_url(f"{issuer.url}/authorization?*")
        # The issuer has no login form, so the test adds the link by which a provider sends the browser back.
        query = dict(parse_qsl(urlsplit(page.url).query))
        result = urlencode({"code": issuer.sign_in(page.url), "state": query["state"]})
        page.set_content(f'<a href="{query["redirect_uri"]}?{result}">Continue</a>')
        page.get_by_role("link", name="Continue").click()
        expect(heading(page)).to_have_text("sso/app")
        expect(page.get_by_role("banner")).to_contain_text("corp/alice")


def test_long_labels_and_the_drill_form_fit_a_phone(page: Page, site: Site) -> None:
    site.push("narrow/app", image("narrow"), "1")
    site.open(page, "/images/narrow/app:1")
    page.set_viewport_size({"width": NARROW, "height": 800})
    overflow = """(label) => {
        label.textContent = "Forbidden by a residency rule, but 100% is still stored";
        return label.getBoundingClientRect().right - label.parentNode.getBoundingClientRect().right;
    }"""
    assert page.locator(".copy .status").first.evaluate(overflow) <= 0

    page.goto(site.url("/operations/drills"))
    for field in page.locator("form.filters .field").all():
        assert field.evaluate("(field) => field.clientWidth === field.parentNode.clientWidth")


def test_region_is_drained_and_undrained(page: Page, site: Site) -> None:
    site.open(page, "/operations")
    submit(page, "Drain ap")
    expect(heading(page)).to_have_text("Drain the region ap?")
    submit(page, "Drain")
    expect(page.get_by_role("row").filter(has=button(page, "Undrain ap"))).to_contain_text("Drained and safe to stop")
    eventually(lambda: call(site.cluster["us"], "GET", "/cluster/status")["drained_regions"] == ["ap"])
    site.push("drained/app", image("drained"), "1")
    pull = site.cluster["us"].api("/pull-checks/drained/app?reference=1&region=ap").json()
    assert (pull["result"], "this region is drained" in str(pull["steps"])) == ("allowed", True)
    assert site.digest("ap", "drained/app", "1")
    submit(page, "Undrain ap")
    expect(page.get_by_role("row").filter(has=button(page, "Drain ap"))).to_contain_text("Not drained")
    eventually(lambda: call(site.cluster["us"], "GET", "/cluster/status")["drained_regions"] == [])


def test_deleted_tag_is_restored_from_its_history(page: Page, site: Site) -> None:
    manifest = site.push("restored/app", image("restored"), "1")
    site.open(page, "/images/restored/app:1?tab=manage")
    submit(page, "Delete tag")
    submit(page, "Delete")
    assert site.digest("us", "restored/app", "1") is None
    page.goto(site.url("/images/restored/app:1"))
    expect(page.get_by_text("This tag has been deleted.")).to_be_visible()
    roll_back_to(page, manifest)
    submit(page, "Roll back")
    assert site.digest("us", "restored/app", "1") == manifest.digest


def test_resource_changes_only_when_its_preview_is_applied(page: Page, site: Site) -> None:
    def stored() -> object:
        return call(site.cluster["us"], "GET", "/resources/Robot/edited")["spec"]["description"]

    site.cluster["eu"].apply({"kind": "Robot", "name": "edited", "spec": {"description": "old"}})
    site.open(page, "/settings/Robot/resources/edited")
    for text in ("draft", "new"):
        page.get_by_role("textbox", name=re.compile("^Description")).fill(text)
        expect(button(page, "Apply")).to_be_hidden()  # An edit removes the preview of the draft.
        submit(page, "Preview the change")
        expect(page.locator("#preview")).to_contain_text(
            re.compile(rf"-\s+description: old\s*\+\s+description: {text}")
        )
    assert stored() == "old"
    submit(page, "Apply")
    expect(page.get_by_text("Robot edited was updated.")).to_be_visible()
    assert stored() == "new"


def test_keyboard_alone_logs_in_and_finds_an_image(page: Page, site: Site) -> None:
    def press_enter() -> None:
        with page.expect_event("load"):
            page.keyboard.press("Enter")

    def follow(link: Locator) -> None:
        for _ in range(30):
            page.keyboard.press("Tab")
            if link.evaluate("(link) => link === document.activeElement"):
                expect(link).to_have_css("outline-style", "solid")
                return press_enter()
        pytest.fail(f"the Tab key does not reach {link}")

    site.push("keyboard/app", image("keyboard"), "1")
    page.goto(site.url("/"))
    expect(page.get_by_label("User name")).to_be_focused()
    page.keyboard.type(site.admin[0])
    page.keyboard.press("Tab")
    page.keyboard.type(site.admin[1])
    press_enter()
    follow(page.get_by_role("link", name="Repositories"))
    page.keyboard.type("/keyboard/app:1")  # The first slash moves the focus to the search field.
    press_enter()
    expect(page.get_by_role("searchbox")).to_have_value("keyboard/app:1")
    follow(page.get_by_role("link", name="keyboard/app:1"))
    expect(heading(page)).to_have_text("keyboard/app:1")
