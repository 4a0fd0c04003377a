"""Logins, cookies, the protection against forged requests, and the addresses at which the console is served."""

from __future__ import annotations

import ast
import inspect
from pathlib import Path

import httpx
import pytest

from node import console
from node.features.console import CONSOLE
from tests.support.access import SecuredNode, advance_wall_clock
from tests.support.console.client import LIVE, ORIGIN, Browser, Document, console_node, paths
from tests.support.identity.issuer import CLIENT_ID, running_issuer
from tests.support.management import document, managed_node

pytestmark = pytest.mark.e2e

ACCESS = "__Host-meridian_access"


async def is_logged_in(browser: Browser) -> bool:
    return {200: True, 303: False}[(await browser.get("/ui/access")).status_code]


async def test_only_the_login_pages_are_served_without_a_login(secured: SecuredNode) -> None:
    public = {each.path for each in CONSOLE.pages if each.is_public}
    callbacks = {"/login/callback", "/login/callback/provider/{name}"}
    assert public == {"/static/{name}", "/login", "/login/sso", *callbacks, "/logout"}
    browser = Browser(secured)
    for method in ("GET", "POST"):
        for path in (each for each in paths(method) if not each.startswith(("/ui/static", "/ui/log"))):
            assert (await browser.request(method, path)).headers["location"].startswith("/ui/login"), path
            assert (await browser.request(method, path, headers=LIVE)).status_code == 401, path


async def test_the_apis_ignore_the_cookies_of_a_session(secured: SecuredNode, admin: Browser) -> None:
    cookies = {"cookie": "; ".join(f"{name}={value}" for name, value in admin.cookies.items())}
    bearer = {"authorization": f"Bearer {admin.cookies[ACCESS]}"}
    for path in ("/v2/", "/api/v1/resources"):
        assert (await secured.client.get(path, headers=bearer)).status_code == 200
        assert (await secured.client.get(path, headers=cookies)).status_code == 401


async def test_every_form_refuses_forged_requests(admin: Browser) -> None:
    foreign = [{"origin": each} for each in ("https://evil.example", "null", f"{ORIGIN}.evil.example", f"{ORIGIN}:1")]
    foreign += [{"sec-fetch-site": each, "origin": ORIGIN} for each in ("cross-site", "same-site", "none")]
    token = admin.cookies["__Host-meridian_csrf"]
    for path in paths("POST", name=["ci"]):
        responses = [await admin.send_form(path, {}, headers=each) for each in foreign]
        responses += [await admin.send_form(path, {"csrf": each}) for each in ("", "0" * 32, "é")]
        responses += [await admin.post(path, params={"csrf": token})]
        responses += [
            await admin.post(path, data={"csrf": ""}, headers={"cookie": f"{ACCESS}={admin.cookies[ACCESS]}"})
        ]
        assert all(each.status_code == 403 and "sent by another site" in each.text for each in responses), path
    assert await is_logged_in(admin)
    assert (await admin.send_form("/ui/logout", {}, headers={"origin": ORIGIN})).status_code == 303


@pytest.mark.usefixtures("cheap_passwords")
@pytest.mark.parametrize(
    ("origin", "external_url", "is_secure"),
    [(ORIGIN, "", True), ("http://registry.example", ORIGIN, True), ("http://eu.example", ORIGIN, False)],
)
async def test_cookie_attributes(data_dir: Path, origin: str, external_url: str, is_secure: bool) -> None:
    async with console_node(data_dir, http={"external_url": external_url}) as node:
        (name, password), browser = await node.user("alice"), Browser(node, origin)
        page = await browser.get("/ui/login")
        form = Document(page).forms[0].values | {"username": name, "password": password}
        response = await browser.post("/ui/login", data=form, headers={"cookie": page.headers["set-cookie"]})
    cookies = [*page.headers.get_list("set-cookie"), *response.headers.get_list("set-cookie")]
    assert (response.status_code, len(cookies)) == (303, 4)  # The login also deletes the earlier CSRF token.
    assert ("strict-transport-security" in page.headers) == is_secure
    for cookie in cookies:
        attributes = {each.lower() for each in cookie.split("; ")[1:]}
        assert attributes >= {"httponly", "samesite=lax", "path=/"}
        assert (cookie.startswith("__Host-"), "secure" in attributes) == (is_secure, is_secure)
        assert "domain=" not in cookie.lower()


async def test_a_wrong_password_starts_no_session_and_is_not_echoed(secured: SecuredNode) -> None:
    await secured.user("alice")
    browser = Browser(secured)
    response = await browser.submit("/ui/login", "Log in", username="alice", password="a wrong password")
    assert (response.status_code, "a wrong password" in response.text) == (403, False)
    assert not await is_logged_in(browser)


@pytest.mark.parametrize("is_cookie_kept", [False, True], ids=["dropped", "kept"])
async def test_an_expired_access_token_is_renewed(
    admin: Browser, monkeypatch: pytest.MonkeyPatch, is_cookie_kept: bool
) -> None:
    old = admin.cookies[ACCESS]
    advance_wall_clock(monkeypatch, 3600)
    if not is_cookie_kept:
        admin.cookies.delete(ACCESS)
    assert await is_logged_in(admin)
    assert admin.cookies[ACCESS] != old
    admin.cookies.delete(ACCESS)
    assert await is_logged_in(admin), "the renewal lost the refresh token"


@pytest.mark.parametrize("has_access_token", [True, False])
async def test_a_logout_revokes_copied_cookies(secured: SecuredNode, admin: Browser, has_access_token: bool) -> None:
    copies = [Browser(secured), Browser(secured)]
    for each in copies:
        each.cookies.update(admin.cookies)
        assert await is_logged_in(each)
    for each in (copies[0],) if has_access_token else (copies[0], admin):
        each.cookies.delete(ACCESS)
    await admin.send_form("/ui/logout", {})
    assert not [name for name in admin.cookies if "access" in name or "refresh" in name]
    assert [await is_logged_in(each) for each in copies] == [False, False]


async def test_a_key_is_not_kept_in_a_cookie(secured: SecuredNode, admin: Browser) -> None:
    robot = await secured.robot("ci", "reader")
    await admin.log_in(robot)
    assert await is_logged_in(admin)
    assert not [each for each in admin.cookies.values() if robot[1] in each]
    admin.cookies.delete(ACCESS)
    assert not await is_logged_in(admin), "the earlier user's refresh token remained"


async def test_a_login_leads_only_to_pages_of_the_console(secured: SecuredNode) -> None:
    (name, password), browser = await secured.user("alice"), Browser(secured)
    login = await browser.get("/ui/repositories?q=a%26b", follow_redirects=True)
    response = await browser.submit(login, "Log in", username=name, password=password)
    assert response.headers["location"] == "/ui/repositories?q=a%26b"
    targets = ["//evil.example", "https://evil.example/ui/", "/\\evil.example", "/ui@evil.example", "/ui/\r\nx: y"]
    for target in (*targets, "/ui/..//evil.example", "/ui/%2e%2E/v2/a/blobs/b", "/ui/x/.%2e/../token"):
        response = await browser.submit("/ui/login", "Log in", username=name, password=password, next=target)
        assert response.headers["location"] == "/ui/", target


@pytest.mark.parametrize("provider_token", ["short", "r" * 4000], ids=["short", "long"])
async def test_single_sign_on(data_dir: Path, provider_token: str) -> None:
    async def start(browser: Browser) -> dict[str, str]:
        url = (await browser.get("/ui/login/sso?provider=corp&next=/ui/activity")).headers["location"]
        assert httpx.URL(url).params["redirect_uri"] == f"{ORIGIN}/ui/login/callback"
        code = issuer.sign_in(url)
        tokens = {"access_token": "a", "refresh_token": provider_token, "id_token": issuer.token(**issuer.claims)}
        issuer.responses["/token"] = 200, tokens
        return {"code": code, "state": httpx.URL(url).params["state"]}

    with running_issuer() as issuer:
        async with console_node(data_dir) as node:
            await node.admin.apply(document("OidcProvider", "corp", {"issuer": issuer.url, "client_id": CLIENT_ID}))
            browser, callback = Browser(node), "/ui/login/callback"
            assert "/ui/login/sso?provider=corp" in (await browser.get("/ui/login")).text
            for sender, change in ((browser, {"state": "0"}), (Browser(node), {}), (Browser(node), {"state": ""})):
                assert (await sender.get(callback, params=await start(browser) | change)).status_code == 403
            assert issuer.count("/token") == 0
            reply = await start(browser)
            response = await browser.get(callback, params=reply)
            assert response.headers["location"] == "/ui/activity"
            assert max(map(len, response.headers.get_list("set-cookie"))) <= 4096
            assert ("__Host-meridian_refresh2" in browser.cookies) == (provider_token != "short")
            assert (await browser.get(callback, params=reply)).status_code == 403, "the state was accepted twice"
            browser.cookies.delete(ACCESS)
            assert "corp/alice" in (await browser.get("/ui/access")).text


async def test_without_authentication_only_local_clients_are_served(data_dir: Path) -> None:
    async with managed_node(data_dir) as node:
        await node.node.push_image("team/app", "v1")
        local = Browser(node, "http://localhost")
        assert "team/app" in (await local.get("/ui/repositories")).text
        proxied = Browser(node, "http://localhost")
        proxied.headers["x-forwarded-for"] = "192.0.2.1"
        for browser in (Browser(node, "http://localhost", "192.0.2.1"), Browser(node, "http://evil.example"), proxied):
            for path in (each for each in paths("GET") if not each.startswith("/ui/static")):
                assert (await browser.get(path, follow_redirects=True)).status_code == 403, path


@pytest.mark.parametrize("is_enabled", [True, False])
async def test_the_root_redirects_only_browsers_and_the_console_can_be_off(data_dir: Path, is_enabled: bool) -> None:
    async with console_node(data_dir, http={"console": is_enabled}) as node:
        browser = Browser(node)
        assert (await browser.get("/")).status_code == 200
        for path in ("/", "/ui"):
            response = await browser.get(path, headers={"accept": "text/html,*/*"})
            assert response.headers.get("location") == ("/ui/" if is_enabled else None)
        for path in ("/ui/login", "/ui/static/console.js"):
            assert (await browser.get(path)).status_code == (200 if is_enabled else 404)


def test_the_console_imports_neither_the_services_nor_the_state() -> None:
    banned: tuple[str, ...] = ("node.management.services", "consensus.state", "consensus.db", "apsw")
    banned += ("node.registry", "node.storage", "node.metadata", "node.cluster", "node.resources.service")
    banned += ("consensus.proposer",)
    imports = set[str]()
    page_files = {Path(inspect.getfile(page.handler)) for page in CONSOLE.pages}
    for file in page_files.union(Path(console.__file__).parent.rglob("*.py")):
        for statement in ast.walk(ast.parse(file.read_text())):
            if isinstance(statement, ast.Import | ast.ImportFrom):
                imports |= {f"{getattr(statement, 'module', '')}.{each.name}".lstrip(".") for each in statement.names}
    assert "node.console.view.View" in imports
    assert not [each for each in imports if each.startswith(banned) or each.endswith(".Services")]
