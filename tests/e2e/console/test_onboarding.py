"""A team's lead follows the guide "Onboard a team" in Chromium, after one command by an administrator."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from tests.e2e.console.conftest import NARROW, WIDE, accessibility_problems, log_in, submit
from tests.support.cli import succeeds
from tests.support.identity.onboarding import HOST, Company, Credentials
from tests.support.identity.onboarding import company as company
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def follow(page: Page, name: str) -> None:
    with page.expect_event("load"):
        page.get_by_role("main").get_by_role("link", name=name, exact=True).click()


def row(page: Page, text: str) -> Locator:
    return page.get_by_role("row").filter(has_text=text)


def check_page(page: Page, name: str) -> None:
    """Check the accessibility of a page that has content, and save a screenshot if a directory is given for them."""
    assert not accessibility_problems(page, [NARROW, WIDE])
    if directory := os.environ.get("MERIDIAN_SCREENSHOTS"):
        page.screenshot(path=Path(directory, f"onboarding-{name}.png"), full_page=True, caret="initial")


def add_member(page: Page, subject: str, role: str) -> None:
    follow(page, "Members")
    page.get_by_label("User, group or robot").fill(subject)
    page.locator("select[name=role]").select_option(role)
    submit(page, "Add member")
    expect(row(page, subject).first).to_contain_text(role)


def remove_member(page: Page, subject: str) -> None:
    follow(page, "Members")
    submit(page, f"Remove {subject}")
    submit(page, "Remove")


def shown_key(page: Page) -> Credentials:
    key = page.locator("#username code").inner_text(), page.locator("#secret code").inner_text()
    follow(page, "Done")
    return key


def create_resource(page: Page, link: str, fields: Mapping[str, str]) -> None:
    follow(page, link)
    if link == "new CI identity":
        page.get_by_role("button", name="Add to Required claims").click()
    page.get_by_text("More settings").click()
    for name, value in fields.items():
        page.locator(f'[name="{name}"]').fill(value)
    submit(page, "Preview the change")
    expect(page.locator("#preview")).to_contain_text("project: payments")
    submit(page, "Apply")
    expect(page.get_by_text(f"payments/{fields['name']} was created.")).to_be_visible()


def add_members(page: Page) -> None:
    follow(page, "Members")
    assert page.locator("select[name=role] option").all_inner_texts() == ["reader", "writer", "maintainer"]
    add_member(page, "bob", "writer")
    add_member(page, "group:corp/payments", "reader")
    page.get_by_label("User, group or robot").fill("bobb")
    submit(page, "Add member")
    expect(page.get_by_role("alert")).to_contain_text("user:bobb")
    expect(page.get_by_label("User, group or robot")).to_have_value("bobb")
    check_page(page, "members")

    submit(page, "Remove user:carol")
    expect(page.get_by_role("alert")).to_contain_text("last maintainer")


def create_robot_and_build(page: Page, company: Company) -> Credentials:
    follow(page, "Robots")
    page.get_by_label("Name").fill("ci")
    page.locator("select[name=role]").select_option("writer")
    submit(page, "Create robot")
    first = shown_key(page)
    company.build(first[1])

    submit(page, "New secret for payments/ci")
    submit(page, "Replace")
    second = shown_key(page)
    check_page(page, "robots")
    with page.expect_event("load"):
        page.get_by_role("button", name=re.compile("^Revoke the key")).first.click()
    submit(page, "Revoke")
    assert [company.can_pull(client) for client in (first, second, company.users["bob"])] == [False, True, True]
    return second


def add_ci_identity(page: Page, company: Company) -> None:
    fields = {"spec.issuer": company.issuer.url, "spec.audience": HOST}
    fields |= {"spec.claims[0].name": "project_id", "spec.claims[0].value": "7654321"}
    create_resource(page, "new CI identity", {"name": "gitlab", **fields})
    add_member(page, "workload:payments/gitlab", "writer")
    assert company.can_pull(company.ci_job())


def set_rules(page: Page, company: Company) -> None:
    follow(page, "Rules")
    create_resource(page, "New retention policy", {"name": "ci-builds", "spec.tags": "ci-*", "spec.keep_last": "10"})
    create_resource(page, "New tag rule", {"name": "releases", "spec.immutable": "v*"})
    assert not company.can_delete_release()
    check_page(page, "rules")

    follow(page, "previews")
    expect(page.get_by_text("only an administrator can change it")).to_be_visible()
    expect(page.get_by_role("main").get_by_role("button")).to_have_count(0)
    page.go_back()
    follow(page, "Preview retention")
    expect(page.get_by_role("alert")).to_have_count(0)
    page.go_back()

    follow(page, "Webhooks")
    create_resource(page, "New webhook", {"name": "deploy", "spec.url": company.receiver.url, "spec.events": "tag.*"})
    expect(row(page, "payments/deploy")).to_contain_text("OK")
    check_page(page, "webhooks")
    submit(page, "Send test to payments/deploy")
    eventually(company.receiver.accepted)
    page.go_back()


def share_images(page: Page, company: Company) -> None:
    add_member(page, "robot:platform/deploy", "reader")
    assert [company.can_pull(client) for client in (company.deployer, None)] == [True, False]
    page.reload()
    check_page(page, "project")

    follow(page, "Settings")
    page.get_by_label("Description").fill("The payments team")
    page.get_by_label("Public").check()
    submit(page, "Save")
    submit(page, "Make public")
    assert company.can_pull(None)
    check_page(page, "settings")
    page.get_by_label("Public").uncheck()
    submit(page, "Save")
    submit(page, "Make private")
    assert not company.can_pull(None)


def test_lead_follows_the_guide_alone(page: Page, company: Company) -> None:
    succeeds(company.node.directory, "project", "create", "payments", "--maintainer", "carol")

    page.goto(f"http://{company.node.address}/ui/")
    log_in(page, company.users["carol"])
    expect(page.locator("#projects").get_by_role("link")).to_have_text(["payments"])
    with page.expect_event("load"):
        page.get_by_role("navigation").get_by_role("link", name="Projects", exact=True).click()
    projects = page.get_by_role("list", name="Projects").get_by_role("link")
    expect(projects).to_have_text(["payments"])
    follow(page, "Show public projects too")
    expect(projects).to_have_text(["base", "payments"])
    check_page(page, "list")
    follow(page, "payments")

    add_members(page)
    robot = create_robot_and_build(page, company)
    add_ci_identity(page, company)
    set_rules(page, company)
    share_images(page, company)

    remove_member(page, "user:bob")
    follow(page, "Robots")
    submit(page, "Delete payments/ci")
    submit(page, "Delete")
    assert [company.can_pull(client) for client in (company.users["bob"], robot)] == [False, False]

    follow(page, "Usage")
    expect(page.get_by_role("heading").filter(has_text="payments")).to_be_visible()
