"""A mistake in one input is shown at that input."""

from __future__ import annotations

import pytest

from tests.support.access import SecuredNode
from tests.support.console.client import Browser, invalid_inputs
from tests.support.lifecycle.retention import Repo
from tests.support.lifecycle.webhooks import webhook

GITHUB = ("/ui/projects/pay/ci/github", "Connect", {"id": "7"})
GITLAB = ("/ui/projects/pay/ci/gitlab", "Connect", {"id": "7"})
PASSWORDS = dict.fromkeys(("password", "password_again"), "a long and unusual phrase")
USER = ("/ui/access/users", "Create user", {"name": "lena", "repositories": "pay/**", "role": "reader", **PASSWORDS})
ROBOT = ("/ui/access/robots", "Create robot", {"name": "ci", "repositories": "pay/**"})
TOKEN = ("/ui/access", "Create token", {"name": "laptop"})
PROJECT = ("/ui/projects/-/new", "Create", {"name": "shop"})
MEMBER = ("/ui/projects/pay/members", "Add", {"subject": "root"})
WARMING = ("/ui/operations/warming", "Preview", {})
DESCRIPTION = ("/ui/repositories/-/settings/pay/app", "Save", {})
RENAME = ("/ui/repositories/-/settings/pay/app", "Rename", {})
REPLAY = ("/ui/policies/webhooks/deploy", "Replay", {"confirmed": "yes"})
PIN = ("/ui/images/pay/app:v1?tab=manage", "Pin", {})
BLOCK = ("/ui/images/pay/app:v1?tab=manage", "Block", {})
PROMOTE = ("/ui/images/pay/app:v1?tab=manage", "Promote", {})
PURGE = ("/ui/policies", "Review the purge", {})

MISTAKES = [
    (GITHUB, "branch", "x" * 2000),
    (GITHUB, "branch", "renovate[bot]"),
    (GITHUB, "branch", "a[b"),
    (GITHUB, "name", "my ci"),
    (GITLAB, "url", "https://gitlab.com/acme/app"),
    (GITLAB, "url", "http://gitlab.example"),
    (GITLAB, "url", "gitlab"),
    (USER, "role", ""),
    (USER, "name", "a b"),
    (USER, "repositories", "Pay/["),
    (ROBOT, "repositories", "Pay/["),
    (TOKEN, "repositories", "Pay/["),
    (TOKEN, "name", "a b"),
    (PROJECT, "name", "pay"),
    (PROJECT, "name", "Pay"),
    (PROJECT, "maintainer", "nobody"),
    (PROJECT, "description", "x" * 2000),
    (MEMBER, "subject", "nobody"),
    (MEMBER, "role", "deleted"),
    (WARMING, "since", "soon"),
    (WARMING, "since", "9999d"),
    (DESCRIPTION, "readme", "x" * 30_001),
    (RENAME, "target", "pay/web"),
    (RENAME, "target", "meridian/app"),
    (REPLAY, "cursor", "999999"),
    (PIN, "reason", "x" * 2000),
    (BLOCK, "reason", ""),
    (PROMOTE, "target", "Pay/App"),
    (PURGE, "digest", "sha256:" + "0" * 64),
]


async def test_mistake_marks_its_input(
    secured: SecuredNode, admin: Browser, subtests: pytest.Subtests, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.features.operations.warming.api.full_regions", lambda txn: {"eu"})  # It shows the form.
    await secured.admin.post("/projects", name="pay")
    await Repo(secured.admin, "pay/app").image("v1")
    await Repo(secured.admin, "pay/web").image("v1")
    await secured.admin.apply(webhook("http://127.0.0.1/hook"))

    for (path, button, values), name, text in MISTAKES:
        with subtests.test(path=path, name=name, text=text[:30]):
            refusal = await admin.submit(path, button, **values | {name: text})
            assert invalid_inputs(refusal) == [name]
            assert '<small class="bad">' in refusal.text


async def test_mistake_in_the_filter_of_the_retention_preview_keeps_the_form(admin: Browser) -> None:
    refusal = await admin.get("/ui/policies/preview", params={"repositories": "Pay/["})
    assert refusal.status_code == 400
    assert invalid_inputs(refusal) == ["repositories"]
    assert 'value="Pay/["' in refusal.text
