"""Links, forms and redirects that an attacker has prepared."""

from __future__ import annotations

import httpx
import pytest

from node.console.wording import plain
from tests.support.access import SecuredNode, advance_wall_clock, set_throttle_clock
from tests.support.console.client import Browser
from tests.support.identity.issuer import CLIENT_ID, running_issuer
from tests.support.management import document


async def test_a_link_cannot_add_fields_to_a_form(secured: SecuredNode, admin: Browser) -> None:
    await admin.send_form("/ui/projects/-/new?public=1", {"name": "team"})
    assert not (await secured.admin.get("/projects/team"))["public"]

    await admin.submit("/ui/access/robots?project=team", "Create robot", name="deploy", role="")
    (robot,) = await secured.admin.items("/resources/Robot")
    assert not robot.get("project")


async def test_a_form_cannot_make_a_confirmation_arbitrarily_long(secured: SecuredNode) -> None:
    browser = await Browser(secured).log_in(await secured.user("alice"))
    response = await browser.send_form("/ui/policies/run", {"effects": "a\n" * 5000})
    assert response.status_code == 200
    assert response.text.count("<p>") < 1000


def test_a_long_text_is_not_reworded() -> None:
    text = "RoleBinding ``" * 1000
    assert plain({"RoleBinding": ""}, text) is text


async def test_a_logout_with_an_expired_access_token_ends_the_session(
    secured: SecuredNode, admin: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    stolen = admin.cookies["__Host-meridian_refresh"]
    advance_wall_clock(monkeypatch, 3600)
    await admin.send_form("/ui/logout", {})
    assert (await secured.refresh(stolen)).status_code == 401


async def test_a_logout_that_a_thief_prevents_is_not_reported_as_a_success(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    browser = await Browser(secured).log_in(await secured.user("alice"))
    set_throttle_clock(monkeypatch, 0)
    limit = {"requests_per_second": 1, "burst": 1, "subjects": ["user:alice"]}
    await secured.admin.apply(document("RateLimit", "slow", limit))
    await secured.refresh(browser.cookies["__Host-meridian_refresh"])

    browser.cookies.delete("__Host-meridian_access")
    response = await browser.send_form("/ui/logout", {}, follow_redirects=True)
    assert "could not be revoked" in response.text


async def test_a_provider_does_not_get_the_code_of_another_provider(secured: SecuredNode) -> None:
    browser = Browser(secured)
    with running_issuer() as issuer:
        await secured.admin.apply(document("OidcProvider", "partner", {"issuer": issuer.url, "client_id": CLIENT_ID}))
        for code_issuer, status, token_requests in (("https://corp.example", 403, 0), (issuer.url, 303, 2)):
            url = (await browser.get("/ui/login/sso?provider=partner")).headers["location"]
            reply = {"code": issuer.sign_in(url), "state": httpx.URL(url).params["state"], "iss": code_issuer}
            response = await browser.get("/ui/login/callback", params=reply)
            assert (response.status_code, issuer.count("/token")) == (status, token_requests)


@pytest.mark.parametrize("sends_iss", [False, True])
async def test_a_provider_does_not_get_the_code_of_one_that_sends_no_iss(secured: SecuredNode, sends_iss: bool) -> None:
    browser = Browser(secured)
    shared = "/ui/login/callback"
    registered = shared if sends_iss else f"{shared}/provider/partner"

    async def log_in(path: str, iss: str = "") -> tuple[int, str]:
        url = httpx.URL((await browser.get("/ui/login/sso?provider=partner")).headers["location"])
        reply = {"code": issuer.sign_in(str(url)), "state": url.params["state"], "iss": iss}
        response = await browser.get(path, params=reply)
        return response.status_code, httpx.URL(url.params["redirect_uri"]).path

    async def add_provider(name: str, url: str) -> list[str]:
        result = await secured.admin.apply(document("OidcProvider", name, {"issuer": url, "client_id": CLIENT_ID}))
        return list(result["warnings"])

    with running_issuer() as issuer:
        issuer.discovery["authorization_response_iss_parameter_supported"] = sends_iss
        assert not await add_provider("partner", issuer.url)
        assert await log_in(shared) == (303, shared)

        warnings = await add_provider("corp", "https://corp.example")
        issuer.requests.clear()
        for path in (shared, f"{shared}/provider/corp"):
            assert await log_in(path) == (403, registered)
        assert not issuer.count("/token")

        assert await log_in(registered, issuer.url if sends_iss else "") == (303, registered)
        assert issuer.requests[0].form["redirect_uri"].endswith(registered)
        assert all(f"{shared}/provider/{name} " in " ".join(warnings) for name in ("corp", "partner"))


async def test_a_logout_says_that_the_session_of_a_program_continues(secured: SecuredNode) -> None:
    with running_issuer() as issuer:
        spec = {"issuer": issuer.url, "audience": CLIENT_ID, "claims": {"sub": ["id-1"]}}
        await secured.admin.apply(document("WorkloadIdentity", "ci", spec))
        for credentials in (("workload+ci", issuer.token()), await secured.robot("ci")):
            session, _ = await secured.log_in(credentials)
            assert (await secured.call(session, "POST", "/auth/logout")).status_code == 409

            browser = await Browser(secured).log_in(credentials)
            response = await browser.send_form("/ui/logout", {}, follow_redirects=True)
            assert "could not be revoked" in response.text
