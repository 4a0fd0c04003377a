"""The accessibility of confirmations, of refused forms, and of the states that a page has only after a change."""

from __future__ import annotations

import pytest
from playwright.sync_api import Page, expect

from chaos.harness.access import call, create_user
from tests.e2e.console.conftest import Site, button, image, problems_in_all_views, roll_back_to, submit
from tests.support.management import document

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def check(page: Page, name: str, text: str) -> None:
    expect(page.get_by_role("main")).to_contain_text(text)
    assert problems_in_all_views(page, name) == []


def test_changes_to_an_image(page: Page, site: Site) -> None:
    blocked = site.push("shop/app", image("blocked"), "stable")
    current = site.push("shop/app", image("current"), "stable")
    site.push("shop/app", image("next"), "next")
    spec = {"repositories": ["shop/**"], "blocked_digests": [blocked.digest]}
    site.cluster["eu"].apply(document("AdmissionPolicy", "shop", spec))

    site.open(page, "/images/shop/app:stable?tab=history")
    check(page, "history-with-verdicts", "Blocked")
    roll_back_to(page, blocked)
    check(page, "rollback-to-a-blocked-image", "admission policy shop")

    page.goto(site.url("/images/shop/app:next?tab=manage"))
    page.get_by_label("Target").fill("Prod/App")
    submit(page, "Promote")
    expect(page.locator("[aria-invalid]")).to_have_value("Prod/App")
    check(page, "promotion-mistake", "must be lower-case letters")
    page.get_by_label("Target").fill(":stable")
    submit(page, "Promote")
    check(page, "promotion-over-a-tag", current.digest[:19])

    page.goto(site.url("/images/shop/app:next?tab=manage"))
    page.get_by_label("Reason for the block").fill("It mines coins.")
    submit(page, "Block image")
    check(page, "block", "shop/app:next")

    page.goto(site.url("/activity"))
    check(page, "activity-of-a-robot", "robot:pusher")
    page.goto(site.url(f"/repositories?q={current.digest[:19]}"))
    check(page, "digest-search", "shop/app")
    site.digest("us", "shop/app", "stable")
    page.goto(site.url("/images/shop/app:stable?tab=consumers"))
    check(page, "consumers", "robot:pusher")


def test_deletion_and_restore_of_a_repository(page: Page, site: Site) -> None:
    untagged = site.push("jobs/app", image("untagged"))
    site.push("jobs/app", image("jobs"), "v1", "v2")
    call(site.cluster["eu"], "DELETE", f"/images/jobs/app/manifests/{untagged.digest}")

    site.open(page, "/repositories/-/settings/jobs/app")
    page.get_by_label("New name").fill("Jobs Runner")
    submit(page, "Rename repository")
    expect(page.locator("[aria-invalid]")).to_have_value("Jobs Runner")
    check(page, "rename-mistake", "lower-case letters")
    submit(page, "Delete repository")
    submit(page, "Delete")
    check(page, "deleted-content", "Deleted untagged images")
    page.goto(site.url("/repositories/-/deleted"))
    check(page, "deleted-repository", "jobs/app")

    site.push("jobs/app", image("pushed again"), "v1")
    page.goto(site.url("/repositories/-/deleted/jobs/app"))
    submit(page, "Restore repository")
    check(page, "partial-restore", "Restore a part of jobs/app?")


def test_changes_to_access(page: Page, site: Site) -> None:
    node = site.cluster["eu"]
    node.apply(document("Project", "payments", {}))
    lead = create_user(node, "lena", "admin")
    with node.client() as client:
        client.post("/api/v1/robots/pusher/keys", json={}, auth=lead).raise_for_status()

    site.open(page, "/access/users")
    submit(page, "Delete lena")
    check(page, "user-deletion", "robot:pusher")

    page.goto(site.url("/access/users"))
    form = page.locator("form").filter(has=button(page, "Create user"))
    form.get_by_label("Name").fill("lena@example.com")
    for field in form.locator("[type=password]").all():
        field.fill("a long enough password")
    submit(page, "Create user")
    expect(page.locator("[aria-invalid]")).to_have_value("lena@example.com")
    check(page, "user-mistake", "New user")

    page.goto(site.url("/projects/payments/members"))
    page.get_by_label("User, group or robot").fill("anonymous")
    submit(page, "Add member")
    check(page, "public-project", "Make payments public?")

    page.goto(site.url("/access"))
    page.get_by_label("Name").fill("laptop")
    page.context.clear_cookies(name="meridian_access")
    page.context.clear_cookies(name="meridian_refresh")
    submit(page, "Create token")
    expect(page.get_by_label("User name")).to_be_focused()
    check(page, "log-in-again", "Your input is kept.")


def test_changes_to_rules(page: Page, site: Site) -> None:
    node = site.cluster["eu"]
    node.apply(document("Project", "full", {}))
    site.push("full/app", image("full"), "v1")
    node.apply(document("Quota", "full", {"max_tags": 1}))
    node.apply(document("Upstream", "hub", {"url": "http://127.0.0.1:9", "prefix": "hub"}))

    site.open(page, "/projects/full")
    check(page, "full-quota", "The quota of full is full")
    page.goto(site.url("/policies/quotas"))
    check(page, "quota-list", "full")
    page.goto(site.url("/policies/caches"))
    check(page, "cache", "hub")

    (destination,) = node.setting("storage.backup_destinations")
    node.apply(document("BackupSchedule", "nightly", {"destination": destination, "without_secrets": True}))
    page.goto(site.url("/operations/backups"))
    check(page, "backup-schedule", "Run now")

    page.goto(site.url("/settings/TagRule/new"))
    page.get_by_text("Paste YAML").click()
    page.get_by_label("Document").fill(
        "kind: TagRule\nname: releases\nspec:\n  repositories: [full/**]\n  frozen: [v*]"
    )
    submit(page, "Preview the YAML")
    check(page, "yaml-mistake", "frozen")

    node.apply(document("ResidencyRule", "only-us", {"repositories": ["full/**"], "allowed_regions": ["us"]}))
    page.goto(site.url("/images/full/app:v1"))
    check(page, "denied-region", "only-us")
