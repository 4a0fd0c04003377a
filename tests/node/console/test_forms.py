"""The effect of each form outside the settings, and its confirmation step."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest

from chaos.harness.access import binding
from node.console import forms
from node.console.fields import fields_of
from tests.support.access import Credentials, SecuredNode
from tests.support.console.client import LIVE, Browser, Document, console_node
from tests.support.management import document

pytestmark = pytest.mark.e2e

MANAGE = "/ui/images/team/app:v1?tab=manage"
HISTORY = "/ui/images/team/app:v1?tab=history"
PASSWORD = "another long password"


def key_in(response: httpx.Response) -> Credentials:
    copied = [attributes["data-copy"] for _, attributes in Document(response).elements if "data-copy" in attributes]
    assert copied, Document(response).text
    return copied[0], copied[1]


def twice(password: str) -> dict[str, str]:
    return {"password": password, "password_again": password}


async def confirm(node: SecuredNode, browser: Browser, path: str, button: str, answer: str = "") -> httpx.Response:
    """Press a button, check that this changes nothing yet, and confirm."""
    applied, question = node.services.state.applied(), await browser.submit(path, button)
    assert (question.status_code, node.services.state.applied()) == (200, applied)
    return await browser.submit(question, answer or button)


async def tags(node: SecuredNode) -> dict[str, str]:
    return {each["name"]: each["digest"] for each in await node.admin.items("/repositories/team/app/tags")}


async def test_a_token_is_shown_once_is_limited_and_can_be_revoked(secured: SecuredNode, admin: Browser) -> None:
    for repository in ("team/app", "other"):
        await secured.admin.node.push_image(repository, "v1")
    key = key_in(await admin.submit("/ui/access", "Create token", name="pc", repositories="team/**", pull_only="on"))
    assert [await secured.pull(each, key) == 200 for each in ("team/app", "other")] == [True, False]
    assert (await secured.client.post("/v2/team/app/blobs/uploads/", auth=key)).status_code == 403
    assert key[1] not in (await admin.get("/ui/access")).text
    await confirm(secured, admin, "/ui/access", "Revoke")
    assert await secured.pull("team/app", key) == 401


async def test_a_password_change_needs_the_current_password(secured: SecuredNode, admin: Browser) -> None:
    for current, status in (("wrong", 403), ("the password of root", 303)):
        response = await admin.submit("/ui/access", "Change password", current=current, **twice(PASSWORD))
        assert response.status_code == status, Document(response).text
    assert (await admin.get("/ui/access")).status_code == 303
    await Browser(secured).log_in(("root", PASSWORD))


@pytest.mark.parametrize("role", [("admin", "**"), ("maintainer", "team/**")], ids=lambda role: role[0])
async def test_a_robot_is_created_rotated_and_deleted(secured: SecuredNode, role: tuple[str, str]) -> None:
    scope = {"project": "team"} if "maintainer" in role else {}
    if scope:
        await secured.admin.post("/projects", name="team")
    await secured.admin.node.push_image("team/app", "v1")
    browser, page = await Browser(secured).log_in(await secured.user("alice", *role)), "/ui/access/robots"
    first = key_in(await browser.submit(page, "Create robot", name="ci", repositories="team/**", days="2"))
    assert first[1] not in (await browser.get(page)).text
    again = await browser.submit(page, "Create robot", name="ci", repositories="team/app", role="writer")
    assert (again.status_code, "exists already" in again.text) == (409, True)
    assert (await secured.admin.get("/resources/RoleBinding/robot-ci", **scope))["spec"]["role"] == "reader"
    second = key_in(await confirm(secured, browser, page, "New secret", "Replace"))
    assert [await secured.pull("team/app", each) for each in {first, second}] == [200, 200]
    await confirm(secured, browser, page, "Delete")
    assert await secured.pull("team/app", second) == 401
    assert [each["name"] for each in await secured.admin.items("/resources/RoleBinding")] == ["user-alice"]


@pytest.mark.parametrize("expires", ["9999-12-31T23:59:59Z", "0001-01-01T00:00:00+01:00", "2030-01-01t00:00:00z"])
async def test_any_accepted_expiry_can_be_listed(secured: SecuredNode, admin: Browser, expires: str) -> None:
    await secured.admin.try_apply({"kind": "Robot", "name": "ci", "spec": {"expires": expires}})
    assert (await admin.get("/ui/access/robots")).status_code == 200


async def test_a_user_is_created_reset_and_deleted(secured: SecuredNode, admin: Browser) -> None:
    await secured.admin.node.push_image("team/app", "v1")
    page = "/ui/access/users"
    refused = [(password, 400) for password in ("short", "x" * 5000, "password1234")]
    for password, status in (*refused, (PASSWORD, 303), ("a third long password", 409)):
        fields = {"name": "bob", "role": "reader", "repositories": "team/**"}
        response = await admin.submit(page, "Create user", **fields, **twice(password))
        assert response.status_code == status, Document(response).text
    assert await secured.pull("team/app", ("bob", PASSWORD)) == 200
    await admin.submit(page, "Set password", name="bob", confirmed="on", **twice(PASSWORD + "!"))
    assert [await secured.pull("team/app", ("bob", each)) for each in (PASSWORD, PASSWORD + "!")] == [401, 200]
    await secured.admin.apply(binding("user-bob", "user:bob", "reader", effect="deny"))
    await confirm(secured, admin, page, "Delete")
    assert [each["name"] for each in await secured.admin.items("/users")] == ["root"]
    assert await secured.admin.get("/resources/RoleBinding/user-bob"), "a deny rule must outlive the account"


async def test_deleting_keeps_a_tag_that_has_moved(secured: SecuredNode, admin: Browser) -> None:
    push = secured.admin.node.push_image
    kept = await push("team/app", "v0")
    await push("team/app", "v1", "old")
    question = await admin.submit(MANAGE, "Delete tag")
    new = await push("team/app", "v1", "new")
    assert (await admin.submit(question, "Delete")).status_code == 409
    assert await tags(secured) == {"v0": kept, "v1": new}
    await confirm(secured, admin, MANAGE, "Delete tag", "Delete")
    assert await tags(secured) == {"v0": kept}
    await confirm(secured, admin, "/ui/images/team/app:v0?tab=manage", "Delete image", "Delete")
    assert (await admin.get(f"/ui/images/team/app@{kept}")).status_code == 404


async def test_a_rollback_makes_only_the_change_that_was_confirmed(secured: SecuredNode, admin: Browser) -> None:
    push = secured.admin.node.push_image
    _, second, _ = [await push("team/app", "v1", seed) for seed in "abc"]
    question = await admin.submit(HISTORY, "Roll back", digest=second)
    fourth = await push("team/app", "v1", "d")
    assert (await admin.submit(question, "Roll back")).status_code == 409
    assert await tags(secured) == {"v1": fourth}
    await secured.admin.node.client.delete(f"/v2/team/app/manifests/{fourth}")
    await confirm(secured, admin, HISTORY, "Roll back")
    assert await tags(secured) == {"v1": fourth}


async def test_the_changes_of_the_last_actor_can_be_undone(secured: SecuredNode, admin: Browser) -> None:
    first, second = [await secured.admin.node.push_image("team/app", "v1", seed) for seed in "ab"]
    await confirm(secured, admin, HISTORY, "Roll back")
    assert await tags(secured) == {"v1": first}
    await confirm(secured, admin, HISTORY, "Undo changes", "Roll back")
    assert await tags(secured) == {"v1": second}


async def test_an_image_is_blocked_after_a_preview_and_unblocked(secured: SecuredNode, admin: Browser) -> None:
    good, bad = [await secured.admin.node.push_image("team/app", "v1", seed) for seed in "ab"]
    question = await admin.submit(MANAGE, "Block image", reason="<b>Leaks</b>")
    assert f"team/app:v1 moves back from {bad[:19]} to {good[:19]}" in Document(question).text
    assert (await secured.admin.get("/admissions/team/app", reference="v1"))["digest"] == bad

    path = (await admin.submit(question, "Block")).headers["location"]
    page = await admin.get(path, headers=LIVE)
    assert "<b>Leaks</b>" in Document(page).text
    assert await tags(secured) == {"v1": good}

    await admin.submit(await admin.submit(page, "Unblock"), "Unblock")
    assert (await secured.admin.get("/admissions/team/app", reference=bad))["admitted"]


async def test_the_last_manifest_of_a_repository_can_be_deleted(secured: SecuredNode, admin: Browser) -> None:
    await secured.admin.node.push_image("team/app", "v1")
    response = await confirm(secured, admin, MANAGE, "Delete image", "Delete")
    assert (await admin.get(response.headers["location"])).status_code == 200


async def test_a_password_reset_needs_confirmation_and_a_robot_a_possible_lifetime(tmp_path: Path) -> None:
    async with console_node(tmp_path) as node:
        browser, bob = await Browser(node).log_in(await node.user("root", "admin")), await node.user("bob")
        reset = {"name": "bob", **twice(PASSWORD)}
        assert (await browser.submit("/ui/access/users", "Set password", **reset)).status_code == 400
        await node.bearer(bob)
        for days in ("0", "3651"):
            fields = {"name": "ci", "repositories": "**", "days": days}
            assert (await browser.submit("/ui/access/robots", "Create robot", **fields)).status_code == 400
        assert not await node.admin.items("/resources/Robot")


async def test_pages_point_out_anonymous_access_and_forbidden_regions(tmp_path: Path) -> None:
    async with console_node(tmp_path) as node:
        browser = await Browser(node).log_in(await node.user("root", "admin"))
        await node.admin.node.push_image("team/app", "v1", "layer")
        notices = {"/ui/access/users": "open without a login", "/ui/images/team/app:v1": "Forbidden by a residency"}
        for is_shown in (False, True):
            for path, notice in notices.items():
                assert (notice in (await browser.get(path, headers={"meridian-live": "1"})).text) == is_shown
            rule = document("ResidencyRule", "eu", {"repositories": ["team/**"], "denied_regions": ["eu"]})
            await node.admin.apply(binding("public", "anonymous", "reader"), rule)


def test_a_carriage_return_survives_in_a_field_that_was_not_edited() -> None:
    spec = {"description": "a\rb"}
    fields = fields_of({"properties": {"description": {"type": "string"}}})
    assert forms.form_from(fields, spec) == {"spec.description": "a\nb"}
    assert forms.spec_from(fields, {"spec.description": "a\nb"}, spec) == spec


async def test_the_audit_page_stops_reading_when_a_member_delays_each_request(
    secured: SecuredNode, admin: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    await secured.admin.node.push_image("team/app", "v1")
    monkeypatch.setattr("node.features.identity.audit.pages.MAX_PAGE_SIZE", 1)
    rows = []
    for seconds in (60, 0):
        monkeypatch.setattr("node.features.identity.audit.pages.AUDIT_SECONDS", seconds)
        page = await admin.get("/ui/activity/audit", headers={"meridian-live": "1"})
        rows.append(page.text.count("<tr data-key"))
    assert rows == [4, 1]
