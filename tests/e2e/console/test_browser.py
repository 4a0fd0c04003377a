"""The console in Chromium: images, robots, live updates, hostile content and failing regions."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from chaos.harness.access import binding, call, create_user
from node.local.artifacts import BuiltManifest, build_config, build_layer, build_manifest
from tests.e2e.console.conftest import (
    HOST,
    NARROW,
    WIDE,
    Site,
    accessibility_problems,
    button,
    heading,
    image,
    log_in,
    roll_back_to,
    submit,
    without_navigation,
)
from tests.support.identity.issuer import running_issuer
from tests.support.nodes import wait_until_ready
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

RED, GREEN = "rgb(179, 32, 28)", "rgb(18, 104, 58)"


def test_editor_asks_before_a_policy_removes_images(page: Page, site: Site) -> None:
    def stored() -> object:
        return call(site.cluster["eu"], "GET", "/resources/RetentionPolicy/previewed")["spec"]["keep_last"]

    for tag in ("v1", "v2", "v3"):
        site.push("previewed/app", image(f"previewed {tag}"), tag)
    spec = {"repositories": ["previewed/**"], "keep_last": 3}
    site.cluster["eu"].apply({"kind": "RetentionPolicy", "name": "previewed", "spec": spec})

    site.open(page, "/settings/RetentionPolicy/resources/previewed")
    page.locator('[name="spec.keep_last"]').fill("2")
    submit(page, "Preview the change")
    expect(page.locator("#impact")).to_contain_text("Retention would remove 1 of 3 tags")
    expect(page.locator("#effective-spec")).to_contain_text("Ask before removing more than (%): 50")

    submit(page, "Apply")
    expect(page.locator("#preview h2")).to_have_text("Apply retention policy previewed?")
    expect(page.locator("#impact")).to_contain_text("previewed/app:v1")
    assert accessibility_problems(page) == []
    assert stored() == 3

    submit(page, "Apply anyway")
    assert stored() == 2
    call(site.cluster["eu"], "DELETE", "/resources/RetentionPolicy/previewed")


def test_double_click_has_one_result_and_a_mistake_keeps_the_page(page: Page, site: Site) -> None:
    site.open(page, "/access/robots")
    page.get_by_label("Name").fill("clicked")
    page.get_by_label("Repositories").fill("clicked/**")
    button(page, "Create robot").dblclick()
    expect(heading(page)).to_have_text("Robot clicked")
    assert len(call(site.cluster["eu"], "GET", "/robots/clicked/keys")["items"]) == 1

    site.push("clicked/app", image("clicked"), "v1")
    manage = site.url("/images/clicked/app:v1?tab=manage")
    page.goto(manage)
    page.get_by_label("Target").fill("Prod/App")
    submit(page, "Promote")
    expect(page.get_by_label("Target")).to_have_value("Prod/App")
    assert page.url == manage
    assert accessibility_problems(page) == []


def test_image_is_found_and_arrives_in_other_regions(page: Page, site: Site, tmp_path: Path) -> None:
    site.push("shop/cart", image("cart"), "1.4")
    site.open(page, "/repositories")
    page.get_by_role("searchbox").fill("cart:1")
    submit(page, "Search")
    with page.expect_event("load"):
        page.get_by_role("link", name="shop/cart:1.4").click()
    eu, us, ap = (page.locator(f"[data-region={name}]") for name in ("eu", "us", "ap"))
    expect(eu).to_contain_text("Stored")
    for region in (us, ap):
        expect(region).to_contain_text(re.compile(r"Not stored.*2 blobs \(.+\): .*present on eu", re.DOTALL))

    with without_navigation(page):
        assert site.pull("us", "shop/cart:1.4", site.pusher, tmp_path).returncode == 0
        expect(us).to_contain_text("Stored")
    expect(ap).to_contain_text("Not stored")

    # The button loads a new page, so another tab presses it while this one only watches.
    with without_navigation(page), page.context.new_page() as other_tab:
        other_tab.goto(page.url)
        submit(other_tab, "Replicate now to ap")
        expect(other_tab.get_by_text("Region ap is fetching 2 blobs.")).to_be_visible()
        expect(ap).to_contain_text("Stored")


@pytest.mark.parametrize("host", ["127.0.0.1", HOST], ids=["secure context", "plain HTTP"])
def test_copy_button_puts_the_pull_command_on_the_clipboard(page: Page, site: Site, host: str) -> None:
    site.push("shop/copied", image("copied"), "1")
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.goto(site.url("/images/shop/copied:1").replace("127.0.0.1", host))
    log_in(page, site.admin)
    button(page, "Copy the pull command").click()
    reader = page.context.new_page()
    reader.goto(site.url("/login"))  # Only a secure context can read the clipboard.
    command = f"docker pull {site.cluster['eu'].address.replace('127.0.0.1', host)}/shop/copied:1"
    eventually(lambda: reader.evaluate("navigator.clipboard.readText()") == command)


def test_blocked_tag_is_explained_and_compared(page: Page, site: Site) -> None:
    site.push("gated/app", image("admitted"), "1")
    blocked = site.push("gated/app", image("blocked"), "2")
    spec = {"repositories": ["gated/**"], "blocked_digests": [blocked.digest]}
    site.cluster["eu"].apply({"kind": "AdmissionPolicy", "name": "gate", "spec": spec})
    site.digest("us", "gated/app", "1")
    site.open(page, "/repositories/gated/app")
    expect(page.locator("tr[data-key='1'] [data-label=pulls]")).to_contain_text(re.compile(r"^1\s*last"))
    expect(button(page, "Copy the pull command of 1")).to_be_visible()
    expect(page.locator("tr[data-key='2']").locator(".good, [data-copy]")).to_have_count(0)

    page.get_by_role("link", name="Why?").click()
    page.get_by_role("combobox", name="Region").select_option("ap")
    page.get_by_label("Account or group").fill("robot:pusher")
    submit(page, "Check")
    expect(page.locator("#result")).to_have_text("Refused: robot:pusher cannot pull this image in region ap.")
    expect(page.get_by_role("main")).to_contain_text(re.compile("admission policy gate.*fetched from eu", re.DOTALL))

    page.get_by_role("link", name="Compare").click()
    page.get_by_label("Old image or tag").fill("1")
    submit(page, "Compare")
    expect(page.get_by_role("region", name="Layers")).to_contain_text("Added")
    expect(page.get_by_role("region", name="Findings")).to_contain_text("unknown")
    page.get_by_role("link", name="Packages").click()
    expect(page.get_by_role("main")).to_contain_text("The packages are unknown.")


def test_rollback_needs_a_confirmation_and_reaches_other_regions(page: Page, site: Site) -> None:
    good, bad = (site.push("shop/pay", image(text), "prod") for text in ("good", "bad"))
    site.open(page, "/images/shop/pay:prod?tab=history")
    roll_back_to(page, good)
    expect(heading(page)).to_have_text("Roll back shop/pay:prod?")
    assert site.digest("us", "shop/pay", "prod") == bad.digest
    submit(page, "Roll back")
    expect(page.get_by_role("row").nth(1)).to_contain_text(re.compile(f"{good.digest[:19]}.*Current", re.DOTALL))
    assert site.digest("us", "shop/pay", "prod") == good.digest


def test_secret_of_a_new_robot_works_and_is_shown_once(page: Page, site: Site, tmp_path: Path) -> None:
    site.push("robots/app", image("robots"), "1")
    site.open(page, "/access/robots")
    page.get_by_label("Name").fill("deploy")
    page.get_by_role("textbox", name="Repositories").fill("robots/**")
    submit(page, "Create robot")
    username, secret = (page.locator(f"#{name} code").inner_text() for name in ("username", "secret"))
    assert site.pull("us", "robots/app:1", (username, secret), tmp_path).returncode == 0
    assert site.pull("us", "robots/app:1", (username, "wrong"), tmp_path).returncode != 0
    response = page.reload()
    assert response is not None
    assert response.request.method == "GET"
    expect(page.get_by_role("link", name="deploy", exact=True)).to_be_visible()
    assert secret not in page.content()


def test_start_page_draws_the_traffic_of_all_regions(page: Page, site: Site) -> None:
    site.push("start/app", image("start"), "1")
    site.digest("us", "start/app", "1")
    site.open(page, "/")
    expect(heading(page)).to_have_text("All 3 regions respond")
    expect(page.get_by_role("link", name="start/app:1")).to_be_visible()
    expect(page.get_by_role("img", name=re.compile(r"Pushes by region: ap \d+, eu [1-9]\d*, us \d+"))).to_be_visible()
    expect(page.locator("#traffic .plot > svg")).to_have_count(4)
    expect(page.get_by_role("meter")).to_have_count(3)

    pushes = page.get_by_role("figure").filter(has_text="Pushes")
    expect(pushes.locator(".dots")).to_have_count(3)
    expect(pushes.locator("[data-time]").first).to_have_text(re.compile(r"\d\d:\d\d"))
    plot = pushes.get_by_role("img")
    plot.hover(position={"x": plot.bounding_box()["width"] - 2, "y": 50})
    expect(pushes.locator(".readout")).to_have_text(re.compile(r"\d\d:\d\d: ap \d+, eu \d+, us \d+"))
    heading(page).hover()
    expect(pushes.locator(".readout")).to_have_text("Per 5 minutes")


def test_activity_feed_adds_pushes_at_the_top_and_keeps_the_focus(page: Page, site: Site) -> None:
    site.push("feed/app", image("feed"), "v1", "v2")
    site.open(page, "/activity?repositories=feed/app&types=tag.*")
    focused = page.get_by_role("link", name="feed/app:v1")
    focused.focus()
    with without_navigation(page):
        for tags, newest in ((["v3"], 3), (["v4", "v5", "v6"], 6)):
            site.push("feed/app", image("feed"), *tags)
            expected = [f"feed/app:v{number}" for number in range(newest, 0, -1)]
            expect(page.get_by_role("row").get_by_role("link")).to_have_text(expected)
            expect(focused).to_be_focused()


def test_tag_list_keeps_the_focus_and_open_details_when_rows_move(page: Page, site: Site) -> None:
    first, second = image("first"), image("second")
    for manifest in (first, second):
        site.push("list/app", manifest)
        site.push("list/app", build_manifest(manifest.blobs[0], [], subject=manifest.descriptor))
    site.push("list/app", first, "b")
    site.push("list/app", image("unsigned"), "c")
    site.open(page, "/repositories/list/app")
    tags, details = page.get_by_role("row").locator("td:first-child > a"), page.get_by_role("group")
    details.locator("summary").press("Enter")
    with without_navigation(page):
        # A new row appears above the focused one, and then the focused row moves to the top.
        for tag, manifest, expected in (("d", image("new"), "dcb"), ("b", second, "bdc")):
            site.push("list/app", manifest, tag)
            expect(tags).to_have_text(list(expected))
            expect(details.locator("summary")).to_be_focused()
            expect(details).to_have_attribute("open", "")


def test_reader_gets_live_updates_only_of_what_they_can_pull(page: Page, site: Site) -> None:
    site.push("open/app", image("open"), "1")
    site.open(page, "/activity", create_user(site.cluster["eu"], "rita", "reader", ["open/**"]))
    with without_navigation(page):
        site.push("hidden/app", image("hidden"), "1")
        site.push("open/app", image("open"), "2")
        expect(page.get_by_role("link", name="open/app:2").first).to_be_visible()
    assert "hidden/" not in page.content()

    with page.context.new_page() as image_tab:
        image_tab.goto(site.url("/images/open/app:2"))
        expect(heading(image_tab)).to_have_text("open/app:2")
        call(site.cluster["eu"], "DELETE", "/resources/RoleBinding/user-rita")
        expect(heading(image_tab)).to_have_text(re.compile("Access denied|Not found"))
    expect(page.get_by_role("main")).not_to_contain_text("open/app")


def test_script_in_content_is_shown_as_text(page: Page, site: Site) -> None:
    script = "\"'></dd><script>window.ran = true</script><img src=x onerror='window.ran = true'>"
    layers = [build_layer({"file.txt": b"hostile"})]
    config = build_config(layers, config={"Labels": {"label": f"label {script}"}})
    site.push("hostile/app", image("harmless"), "1")
    site.open(page, "/images/hostile/app:1?tab=contents")
    site.push("hostile/app", build_manifest(config, layers, annotations={"note": f"annotation {script}"}), "1")
    site.cluster["eu"].apply({"kind": "Robot", "name": "hostile", "spec": {"description": f"description {script}"}})

    def check(*fields: str) -> None:
        for field in fields:
            expect(page.get_by_text(f"{field} {script}", exact=True)).to_be_visible()
        expect(page.get_by_role("main").locator("script, img")).to_have_count(0)
        assert page.evaluate("window.ran") is None

    check("label", "annotation")  # They arrive in a live update.
    page.reload()
    check("label", "annotation")
    page.goto(site.url("/access/robots"))
    check("description")


def test_policy_blocks_scripts_without_the_nonce(page: Page, site: Site, incidents: list[str]) -> None:
    site.push("public/script", BuiltManifest("text/javascript", b'{"a": 1}'), "1")
    site.cluster["eu"].apply(binding("public", "anonymous", "reader", "public/**"))
    site.open(page, "/repositories")
    source = site.url("").removesuffix("/ui") + "/v2/public/script/manifests/1"
    assert page.request.get(source).headers["content-type"] == "text/javascript"
    for properties in ({"text": "window.ran = true"}, {"src": source}):
        page.evaluate(
            "(each) => document.body.append(Object.assign(document.createElement('script'), each))", properties
        )
    eventually(lambda: page.evaluate("window.ran") or len(incidents) >= 2)
    assert sorted(incidents) == [f"blocked {source}", "blocked inline"]
    assert page.evaluate("window.ran") is None
    incidents.clear()


def test_form_on_another_origin_cannot_post(page: Page, site: Site) -> None:
    """Another port is the same site, so the browser sends the cookies. The form even has the right CSRF token."""
    manifest = site.push("forged/app", image("forged"), "1")
    site.open(page, "/images/forged/app:1?tab=manage")
    submit(page, "Delete tag")
    form = page.get_by_role("main").locator("form").evaluate("(form) => (form.action = form.action, form.outerHTML)")
    with running_issuer() as other_server:
        other_server.responses["/"] = 200, f"<!doctype html>{form}".encode()
        page.goto(other_server.url)
        submit(page, "Delete")
    expect(page.get_by_text("was sent by another site")).to_be_visible()
    assert site.digest("eu", "forged/app", "1") == manifest.digest


def test_admission_policy_is_written_without_json(page: Page, site: Site) -> None:
    site.cluster["eu"].apply({"kind": "Project", "name": "signed", "spec": {}})
    site.open(page, "/settings/AdmissionPolicy/new")
    page.get_by_label("Name", exact=True).fill("signed")
    page.get_by_label("Find repositories").fill("signed/**")
    button(page, "Add to Repositories").click()
    expect(page.get_by_label("Repositories", exact=True)).to_have_value("signed/**")

    page.get_by_role("checkbox", name="Require a signature").check()
    signers = page.get_by_role("group", name="Keyless signers")
    for identity in ("mistake", "ci@example.com"):
        button(signers, "Add to Keyless signers").click()
        signers.get_by_label("Issuer").last.fill("https://id.example")
        signers.get_by_label("Identity").last.fill(identity)
    button(signers, "Remove").first.click()

    page.get_by_role("checkbox", name="Limit vulnerabilities").check()
    page.get_by_label("Grace period", exact=True).fill("2")
    page.get_by_label("Unit of Grace period").select_option(label="hours")
    submit(page, "Show YAML")
    expect(page.locator("#yaml")).to_contain_text("grace_period: 2h")
    assert not accessibility_problems(page, [NARROW])

    submit(page, "Apply")
    assert call(site.cluster["us"], "GET", "/resources/AdmissionPolicy/signed")["spec"] == {
        "repositories": ["signed/**"],
        "require_signature": {"keyless": [{"issuer": "https://id.example", "identity": "ci@example.com"}]},
        "vulnerabilities": {"grace_period": "2h"},
    }


def test_regions_are_picked_and_an_unedited_time_is_kept(page: Page, site: Site) -> None:
    site.open(page, "/settings/ResidencyRule/new")
    page.get_by_label("Name", exact=True).fill("picked")
    page.get_by_label("Repositories", exact=True).fill("picked/**")
    page.get_by_role("group", name="Allowed regions").get_by_label("us", exact=True).check()
    submit(page, "Show YAML")
    expect(page.locator("#yaml")).to_contain_text("allowed_regions: - us")

    site.cluster["eu"].apply({"kind": "Robot", "name": "timed", "spec": {"expires": "2099-01-01T10:00:00.5+02:00"}})
    page.goto(site.url("/settings/Robot/resources/timed"))
    submit(page, "Preview the change")
    expect(page.locator("#preview")).to_contain_text("Nothing would change")


def test_main_pages_are_accessible_and_fit_a_phone(page: Page, site: Site) -> None:
    site.push_samples("demo/shop/web")
    page.goto(site.url("/"))
    problems = accessibility_problems(page, [NARROW])
    log_in(page, site.admin)
    paths = ("/operations/overview", "/repositories", "/repositories/demo/shop/web", "/images/demo/shop/web:latest")
    for path in (*paths, "/activity?repositories=demo/**", "/access/robots", "/operations"):
        page.goto(site.url(path))
        problems += accessibility_problems(page, [WIDE, NARROW] if path == paths[0] else [NARROW])
    assert not problems


def test_overview_follows_the_loss_and_return_of_regions(page: Page, site: Site) -> None:
    site.open(page, "/operations/overview")
    card = page.locator("[data-region=ap]")
    shape = page.get_by_role("img", name="The regions").locator("g", has=page.get_by_text("ap", exact=True))
    outline = shape.locator("rect").first
    old_data, offline = page.get_by_text("Region eu is showing old data"), page.get_by_text("is not being updated")
    expect(outline).to_have_css("stroke", GREEN)
    with without_navigation(page):
        try:
            site.cluster.kill(["ap"])
            expect(card).to_contain_text("Unreachable")
            expect(card).to_have_css("border-top-color", RED)
            expect(outline).to_have_css("stroke", RED)
            expect(old_data).to_be_hidden()
            site.cluster.kill(["us"])
            expect(old_data).to_be_visible()
            expect(offline).to_be_hidden()
            site.cluster.kill(["eu"])
            expect(offline).to_be_visible()
        finally:
            for node in site.cluster.nodes.values():
                if not node.is_running:
                    node.start()
            wait_until_ready(*site.cluster.nodes.values())
        expect(outline).to_have_css("stroke", GREEN)
        expect(card).to_contain_text("Healthy")
        expect(card).not_to_have_css("border-top-color", RED)
        expect(old_data).to_be_hidden()
        expect(offline).to_be_hidden()


def test_describe_rename_delete_and_restore_a_repository(site: Site, page: Page) -> None:
    def open_tab(name: str) -> None:
        with page.expect_event("load"):
            page.get_by_role("link", name=name, exact=True).click()

    pushed = site.push("jobs/app", image("jobs"), "v1", "v2", "v3", "moved")
    site.open(page, "/repositories/jobs/app")
    open_tab("Manage")
    page.locator("[name=description]").fill("The job runner")
    page.locator("[name=readme]").fill("# Usage\n\n[Guide](https://a.test) ![logo](https://a.test/a.png) <script>")
    submit(page, "Save")
    expect(page.get_by_role("article")).to_have_text("Usage Guide logo <script>")
    assert not accessibility_problems(page, [1280])

    open_tab("Manage")
    page.get_by_label("New name").fill("jobs/runner")
    submit(page, "Rename repository")
    submit(page, "Rename")
    expect(heading(page)).to_have_text("jobs/runner")

    for tag in ("v1", "v2", "moved"):
        page.get_by_label(f"Select {tag}").check()
    newer = site.push("jobs/runner", image("newer jobs"), "moved")
    expect(page.get_by_text(newer.digest[:19])).to_be_visible()
    submit(page, "Delete selected tags")
    expect(page.get_by_text("The tag moved is not deleted")).to_be_visible()
    submit(page, "Delete")
    open_tab("Deleted")
    page.get_by_label("Select v1").check()
    submit(page, "Restore selected tags")

    open_tab("Manage")
    submit(page, "Delete repository")
    submit(page, "Delete")
    assert site.digest("us", "jobs/runner", "v3") is None
    assert not accessibility_problems(page, [390])
    submit(page, "Restore repository")
    expect(page.get_by_text("The job runner")).to_be_visible()
    assert [site.digest("ap", "jobs/runner", tag) for tag in ("v1", "v2", "v3")] == [pushed.digest, None, pushed.digest]
