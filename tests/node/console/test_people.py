"""The pages that create and remove users, tokens and members."""

from __future__ import annotations

import httpx

from tests.support.access import SecuredNode
from tests.support.console.client import Browser, Document, invalid_inputs
from tests.support.identity.projects import new_key
from tests.support.management import document

USERS = "/ui/access/users"
PASSWORD = "another long password"


def text_of(response: httpx.Response) -> str:
    return " ".join(Document(response).text.split())


async def test_all_keys_and_abandoned_projects_are_shown_before_a_user_is_removed(
    secured: SecuredNode, admin: Browser
) -> None:
    lena = await secured.user("lena")
    await secured.admin.post("/projects", name="payments", maintainers=["user:lena"])
    await secured.admin.post("/projects", name="shared", maintainers=["user:lena", "user:root"])
    await secured.admin.apply(*(document("Robot", f"r{number}", project="payments") for number in range(7)))
    keys = [await new_key(secured, lena, f"payments/r{number}") for number in range(7)]

    applied = secured.services.state.applied()
    for button in ("Delete", "Disable"):
        question = await admin.submit(USERS, button, name="lena")
        text = text_of(question)
        assert all(secret.split("_")[1] in text for _, secret in keys)
        assert text.count("without a maintainer") == text.count("the project payments without a maintainer") == 1
        assert ("--" in text, "meridian robot" in text) == (False, False)

    preview = await secured.admin.apply(document("User", "lena", {"disabled": True}), dry_run=True)
    assert (preview["warnings"][-1], len(preview["warnings"])) == (
        "this leaves the project payments without a maintainer",
        8,
    )
    assert "7 keys would be revoked" in str(preview["impact"])
    assert secured.services.state.applied() == applied

    await admin.submit(question, "Disable", keep_keys="on")
    for path in ("/ui/projects/payments/robots", "/ui/access/robots"):
        text = text_of(await admin.get(path))
        assert (text.count("give its clients a new key."), "meridian robot" in text) == (7, False)
    await admin.submit(USERS, "Enable")
    await secured.bearer(lena)


async def test_a_new_password_is_asked_twice_and_a_new_user_has_no_access(secured: SecuredNode, admin: Browser) -> None:
    fields = {"name": "lena", "password": PASSWORD, "password_again": PASSWORD}
    mistyped = {"password_again": f"{PASSWORD}!"}
    mistakes = [
        (USERS, "Create user", mistyped, "two passwords differ"),
        (USERS, "Set password", mistyped | {"name": "root", "confirmed": "on"}, "two passwords differ"),
        ("/ui/access", "Change password", mistyped | {"current": "the password of root"}, "two passwords differ"),
        (USERS, "Create user", {"role": "reader"}, "the repositories on which to give the role reader"),
        (USERS, "Create user", {"repositories": "**"}, "the role for these repositories"),
    ]
    applied = secured.services.state.applied()
    for path, button, changes, message in mistakes:
        response = await admin.submit(path, button, **fields | changes)
        assert (response.status_code, message in text_of(response)) == (400, True), message
    assert secured.services.state.applied() == applied

    page = await admin.get(USERS)
    (repositories,) = (
        attributes for _, attributes in Document(page).elements if attributes.get("name") == "repositories"
    )
    assert "required" not in repositories
    assert (await admin.submit(page, "Create user", **fields)).status_code == 303
    assert (await secured.call(("lena", PASSWORD), "GET", "/auth/identity")).json()["actions"] == []


async def test_the_member_anonymous_needs_a_confirmation_and_settings_agree(
    secured: SecuredNode, admin: Browser
) -> None:
    async def visibility() -> tuple[str, bool]:
        settings = Document(await admin.get("/ui/projects/payments/settings"))
        is_checked = any("public" in form.values for form in settings.forms)
        return (await secured.admin.get("/projects/payments"))["visibility"], is_checked

    await secured.admin.post("/projects", name="payments")
    question = await admin.submit("/ui/projects/payments/members", "Add member", subject="anonymous")
    assert "Make payments public?" in text_of(question)
    assert await visibility() == ("private", False)

    await admin.submit(question, "Make public")
    await admin.submit("/ui/projects/payments/settings", "Save", description="The payments team")
    assert await visibility() == ("public", True)

    await admin.submit("/ui/projects/payments/settings", "Save", public="")
    assert await visibility() == ("private", False)


async def test_unknown_account_is_reported_at_its_input(admin: Browser, secured: SecuredNode) -> None:
    await secured.admin.post("/projects", name="payments")
    member = await admin.submit("/ui/projects/payments/members", "Add member", subject="carol")
    project = await admin.submit("/ui/projects/-/new", "Create project", name="shop", maintainer="carol")
    assert (invalid_inputs(member), invalid_inputs(project)) == (["subject"], ["maintainer"])
