"""Every form returns after a mistake, runs once, and asks for a login in place."""

from __future__ import annotations

import asyncio

import httpx
import pytest

from node.console.rendering import with_code
from node.console.wording import sentence
from node.supervisor.handles import runtime_directory
from tests.support.access import SecuredNode, advance_wall_clock
from tests.support.console.client import Browser, Document, invalid_inputs, values_of

MANAGE = "/ui/images/team/app:v1?tab=manage"
NEW_PASSWORD = dict.fromkeys(("password", "password_again"), " a long password ")
ROOT_LOGIN = {"console:username": "root", "console:password": "the password of root"}


async def test_a_refused_form_returns_to_its_page_with_its_input(secured: SecuredNode, admin: Browser) -> None:
    await secured.admin.node.push_image("team/app", "v1")
    refused = await admin.submit(MANAGE, "Pin", days="9999", reason="runs in production")
    assert refused.status_code == 400
    assert [values_of(refused, "Pin")[name] for name in ("days", "reason")] == ["9999", "runs in production"]
    assert values_of(refused, "Block image")["reason"] == "", "another form has an input of the same name"
    assert (await admin.submit(refused, "Pin", days="3")).status_code == 303

    refused = await admin.submit("/ui/access", "Change password", current="wrong", **NEW_PASSWORD)
    assert (refused.status_code, "The current password is wrong." in refused.text) == (403, True)
    assert values_of(refused, "Change password")["password"] == ""

    question = await admin.submit(MANAGE, "Delete tag")
    await secured.admin.node.push_image("team/app", "v1", "new")
    refused = await admin.submit(question, "Delete")
    assert (refused.status_code, f'data-page="{MANAGE}"' in refused.text) == (409, True)


async def test_a_wrong_name_marks_its_input_and_states_the_rule(secured: SecuredNode, admin: Browser) -> None:
    cases = [
        ("/ui/access/users", "Create user", "lena@example.com", "use only letters, digits"),
        ("/ui/access/robots", "Create robot", "my robot", "use only letters, digits"),
        ("/ui/access", "Create token", "my laptop", "use only letters, digits"),
        ("/ui/projects/-/new", "Create", "Payments", "use lowercase letters and digits"),
        ("/ui/settings/Group/new", "Preview", "my group", "use only letters, digits"),
        ("/ui/settings/Group/new", "Preview", "a/b", "has a slash"),
    ]
    for page, button, name, rule in cases:
        refused = await admin.submit(page, button, name=name, role="reader", repositories="team/**", **NEW_PASSWORD)
        assert (invalid_inputs(refused), rule in Document(refused).text) == (["name"], True), Document(refused).text
        assert values_of(refused, button)["name"] == name


async def test_a_repeated_submission_has_no_second_effect(secured: SecuredNode, admin: Browser) -> None:
    runtime_directory(secured.services.config).mkdir(exist_ok=True)
    other_gateway = Browser(secured)
    other_gateway.cookies = admin.cookies

    async def submit_twice(page: httpx.Response, button: str, **values: str) -> None:
        responses = await asyncio.gather(*(each.submit(page, button, **values) for each in (admin, other_gateway)))
        assert sorted(response.status_code for response in responses) == [200, 303]

    robots = await admin.get("/ui/access/robots")
    await submit_twice(robots, "Create robot", name="ci", repositories="team/**")
    await submit_twice(await admin.submit("/ui/access/robots", "New secret"), "Replace")
    assert len(await secured.admin.items("/robots/ci/keys")) == 2

    repeated = await admin.submit(robots, "Create robot", name="ci", repositories="team/**")
    assert "the second submission was ignored" in (await admin.get(repeated.headers["location"])).text
    assert (await admin.submit(robots, "Create robot", name="other", repositories="team/**")).status_code == 200


async def test_a_refused_submission_can_be_repeated(secured: SecuredNode, admin: Browser) -> None:
    runtime_directory(secured.services.config).mkdir(exist_ok=True)
    await secured.robot("ci")
    robots = await admin.get("/ui/access/robots")
    assert (await admin.submit(robots, "Create robot", name="ci", repositories="**")).status_code == 409
    await admin.submit(await admin.submit(robots, "Delete"), "Delete")
    assert (await admin.submit(robots, "Create robot", name="ci", repositories="**")).status_code == 200


async def test_an_old_login_is_renewed_in_place(
    secured: SecuredNode, admin: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    advance_wall_clock(monkeypatch, 400)
    prompt = await admin.submit("/ui/access", "Create token", name="laptop")
    assert (prompt.status_code, values_of(prompt, "Log in and")["console:username"]) == (403, "root")
    prompt = await admin.submit(prompt, "Log in and continue", **{"console:password": "a wrong password"})
    assert (prompt.status_code, "a wrong password" in prompt.text) == (403, False)
    assert "Token laptop" in (await admin.submit(prompt, "Log in and continue", **ROOT_LOGIN)).text

    advance_wall_clock(monkeypatch, 400)
    user = {"name": "lena", **NEW_PASSWORD}
    prompt = await admin.submit("/ui/access/users", "Create user", **user)
    login = await admin.get("/ui/login?next=/ui/login/done")  # In another tab.
    done = await admin.submit(login, "Log in", username="root", password="the password of root")
    assert "You are logged in" in (await admin.get(done.headers["location"])).text
    assert (await admin.submit(prompt, "Continue")).status_code == 303
    await secured.log_in(("lena", NEW_PASSWORD["password"]))


async def test_the_end_of_a_session_keeps_the_input(secured: SecuredNode, admin: Browser) -> None:
    editor = await admin.get("/ui/settings/Group/new")
    for cookie in ("access", "refresh"):
        admin.cookies.delete(f"__Host-meridian_{cookie}")

    prompt = await admin.submit(editor, "Preview", name="devs", apply="yes", **{"spec.members": "user:root"})
    prompt = await admin.submit(prompt, "Continue")
    assert "Your session has ended" in prompt.text
    assert not await secured.admin.items("/resources/Group")

    assert (await admin.submit(prompt, "Log in and continue", **ROOT_LOGIN)).status_code == 303
    assert (await secured.admin.get("/resources/Group/devs"))["spec"] == {"members": ["user:root"]}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("http://127.0.0.1 refused the connection", "http://127.0.0.1 refused the connection."),
        ("user:bob has no role", "user:bob has no role."),
        ("eu-1 is down", "eu-1 is down."),
        ("team/app is full.", "team/app is full."),
        ("remove its pins (`meridian image pin delete`)", "Remove its pins."),
        ("denied: run `a <b>`", "Denied: run <code>a &lt;b&gt;</code>."),
        ("unknown field; did you mean <i>?", "Unknown field; did you mean &lt;i&gt;?"),
    ],
)
def test_a_message_keeps_its_names_and_shows_commands_as_code(text: str, expected: str) -> None:
    assert with_code(sentence({}, text)) == expected
