"""Tests logins at imitations of Google, Okta, Entra ID and Dex, which are set up as the guide says."""

from __future__ import annotations

import asyncio
import base64
import copy
import hashlib
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness.access import binding
from node.api.oci.token import DEVICE_GRANT
from node.auth import external
from node.auth.principal import Login
from node.auth.providers.kinds import GOOGLE_ISSUER
from node.auth.providers.redirects import CLI_PORT, cli_redirect_uri
from node.auth.throttle import Rate
from tests.support.access import SecuredNode, advance_wall_clock, secured_node, set_throttle_clock
from tests.support.identity.issuer import CLIENT_ID, serving
from tests.support.identity.vendors import CLIENT_SECRET, Dex, Entra, Google, Okta, Vendor
from tests.support.management import document

pytestmark = pytest.mark.e2e

GUIDE = Path(__file__).parents[4] / "docs/how-to/set-up-single-sign-on.md"
REDIRECT_URI = cli_redirect_uri(CLI_PORT)  # Nothing connects to it.
VERIFIER = "v" * 43
CHALLENGE = base64.urlsafe_b64encode(hashlib.sha256(VERIFIER.encode()).digest()).decode().rstrip("=")
SCOPES = ["profile", "offline_access"]
SETTINGS: dict[type[Vendor], dict[str, Any]] = {
    Google: {"required_groups": ["example.com"]},
    Okta: {"scopes": [*SCOPES, "groups"]},
    Entra: {},
    Dex: {"scopes": [*SCOPES, "groups", "email"]},
}


@dataclass
class Site:
    """A node with the provider `corp`."""

    node: SecuredNode
    stack: ExitStack
    vendor: Vendor | None = None

    async def connect[VendorT: Vendor](self, vendor: VendorT, **changes: object) -> VendorT:
        self.vendor = self.stack.enter_context(serving(vendor))
        vendor.redirect_uris = [REDIRECT_URI]
        await self.configure(**changes)
        return vendor

    async def configure(self, **changes: object) -> None:
        assert self.vendor
        spec = {"issuer": self.vendor.url, "client_id": CLIENT_ID, "client_secret": CLIENT_SECRET, "scopes": SCOPES}
        await self.node.admin.apply(document("OidcProvider", "corp", spec | SETTINGS[type(self.vendor)] | changes))

    async def try_login(self, without_scope: str = "") -> httpx.Response:
        assert self.vendor
        common = {"provider": "corp", "redirect_uri": REDIRECT_URI}
        started = await self.node.call(
            None, "POST", "/auth/authorizations", code_challenge=CHALLENGE, state="s", **common
        )
        url = httpx.URL(started.json()["url"])
        scopes = [scope for scope in url.params["scope"].split() if scope != without_scope]
        code = self.vendor.sign_in(str(url.copy_set_param("scope", " ".join(scopes))))
        form = {"grant_type": "authorization_code", "code": code, "code_verifier": VERIFIER, "scope": "registry:api:*"}
        return await self.node.client.post("/token", data=form | common)

    async def log_in(self, without_scope: str = "") -> str:
        """Return the refresh token of a new session."""
        response = await self.try_login(without_scope)
        assert response.is_success, response.text
        return str(response.json()["refresh_token"])

    async def personal_token(self) -> str:
        bearer = {"authorization": f"Bearer {(await self.try_login()).json()['token']}"}
        return str((await self.node.call(bearer, "POST", "/tokens", name="laptop")).json()["secret"])

    async def identity(self, session: str) -> tuple[str, list[str]]:
        identity = (await self.node.call(("any", session), "GET", "/auth/identity")).raise_for_status().json()
        return identity["principal"], identity["groups"]

    async def statuses(self, *tokens: str) -> list[int]:
        return [(await self.node.refresh(token)).status_code for token in tokens]

    async def readable(self, session: str) -> list[str]:
        return [name for name in ("open", "secret") if await self.node.pull(name, ("any", session)) == 404]

    async def deny_contractors(self) -> None:
        await self.node.admin.apply(
            binding("all", "authenticated", "reader"),
            binding("contractors", "group:corp/contractors", "reader", "secret", effect="deny"),
        )


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(external, "CONCURRENT_CHECK_PAUSES", ())
    with ExitStack() as stack:
        async with secured_node(tmp_path, outbound={"allowed_networks": ["127.0.0.1"]}) as node:
            yield Site(node, stack)


def test_the_guide_has_the_settings_of_these_tests() -> None:
    guide = GUIDE.read_text()
    assert f"`{REDIRECT_URI}`" in guide
    assert f"scopes: [{', '.join(SCOPES)}]" in guide
    for vendor, settings in SETTINGS.items():
        (row,) = [line for line in guide.splitlines() if line.startswith(f"| {vendor.__name__}")]
        assert all(f"`{field}: [{', '.join(values)}]`" in row for field, values in settings.items())


@pytest.mark.parametrize(
    ("new_vendor", "group"),
    [
        pytest.param(Google, "example.com", id="google"),
        pytest.param(Okta, "developers", id="okta"),
        pytest.param(Entra, Entra.GROUP_ID, id="entra"),
        pytest.param(Dex, "developers", id="dex"),
        pytest.param(partial(Dex, rotates=False), "developers", id="dex-without-rotation"),
    ],
)
async def test_all_logins_of_a_person_work_until_the_provider_disables_the_account(
    site: Site, new_vendor: Callable[[], Vendor], group: str
) -> None:
    vendor = await site.connect(new_vendor(), device_flow=True)
    tokens = [await site.log_in(), await site.personal_token(), await site.log_in()]
    device = (await site.node.call(None, "POST", "/auth/devices", provider="corp", code_challenge=CHALLENGE)).json()
    assert device["verification_uri"] == vendor.url
    form = {"grant_type": DEVICE_GRANT, "provider": "corp", "device_code": device["device_code"], "code_verifier": "v"}
    tokens.append((await site.node.client.post("/token", data=form)).json()["refresh_token"])

    assert await site.identity(tokens[0]) == ("user:corp/alice@example.com", [f"group:corp/{group}"])
    assert await site.statuses(*tokens, *tokens) == [200] * 8
    vendor.users.clear()
    assert await site.statuses(*tokens) == [401] * 4


async def test_a_new_login_does_not_revive_a_session_that_the_provider_has_revoked(site: Site) -> None:
    okta = await site.connect(Okta())
    revoked = await site.log_in()
    okta.refresh_tokens.clear()
    assert await site.statuses(await site.log_in(), revoked) == [200, 401]


async def test_google_admits_only_the_required_domains(site: Site) -> None:
    google = await site.connect(Google())
    alice = google.users["id-1"]
    google.subject = "id-2"
    for changes, reason in [
        ({"hd": None}, "required_groups"),  # A personal account can have a verified address in any domain.
        ({"hd": "other.example"}, "required_groups"),
        ({"email_verified": False}, "not verified"),
    ]:
        google.users["id-2"] = alice | changes
        response = await site.try_login()
        assert (response.status_code, reason in response.text) == (401, True)

    google.users["id-2"] = alice | {"hd": None, "email": "bob@gmail.com"}
    await site.configure(groups_claim="email", required_groups=["bob@gmail.com"])
    assert (await site.identity(await site.log_in()))[0] == "user:corp/bob@gmail.com"


async def test_google_without_required_groups_keeps_its_users_and_gets_no_new_ones(site: Site) -> None:
    google = await site.connect(Google(), scopes=["profile"])
    await site.log_in()
    google.users["id-2"] = google.users["id-1"] | {"email": "bob@example.com"}
    for changes in ({}, {"username_claim": "email"}):
        await site.configure(required_groups=[], **changes)
        google.subject = "id-1"
        assert (await site.identity(await site.log_in()))[0] == "user:corp/alice@example.com"
        google.subject = "id-2"
        assert "admits no new users" in (await site.try_login()).text

    spec = {"issuer": GOOGLE_ISSUER, "client_id": CLIENT_ID}  # A refused document causes no request to its issuer.
    response = await site.node.admin.client.put("/resources/OidcProvider/google", json={"spec": spec})
    assert (response.is_client_error, "needs required_groups" in response.text) == (True, True)


async def test_too_many_groups_at_entra_give_no_role_and_escape_no_deny_rule(site: Site) -> None:
    entra = await site.connect(Entra())
    await site.deny_contractors()
    session = await site.log_in()
    assert await site.readable(session) == ["open", "secret"]

    entra.users["id-1"]["groups"] += ["contractors", *map(str, range(199))]
    session = await site.log_in()
    assert (await site.identity(session), await site.readable(session)) == (
        ("user:corp/alice@example.com", []),
        ["open"],
    )

    await site.configure(required_groups=[Entra.GROUP_ID])
    assert "they are too many" in (await site.try_login()).text


async def test_checks_at_entra_write_nothing(site: Site) -> None:
    await site.connect(Entra())
    token = await site.personal_token()
    events = await site.node.admin.items("/events")
    assert await site.statuses(token, token) == [200, 200]
    assert await site.node.admin.items("/events") == events


async def test_dex_tells_a_user_without_groups_from_one_who_hides_them(site: Site) -> None:
    dex = await site.connect(Dex())
    await site.deny_contractors()
    dex.users["id-1"]["groups"] = []
    first = await site.log_in()
    assert await site.readable(first) == ["open", "secret"]

    dex.users["id-1"]["groups"] = ["contractors"]
    second = await site.log_in(without_scope="groups")
    assert [await site.readable(session) for session in (first, second)] == [["open"], ["open"]]

    await site.configure(scopes=[*SCOPES, "email"])
    assert await site.readable(await site.log_in()) == ["open"]


async def test_a_user_of_dex_keeps_the_first_name_and_cannot_choose_it(site: Site) -> None:
    dex = await site.connect(Dex())
    dex.users["id-1"]["preferred_username"] = "alice"
    assert (await site.try_login(without_scope="profile")).status_code == 401

    await site.log_in()
    del dex.users["id-1"]["preferred_username"]
    assert (await site.identity(await site.log_in()))[0] == "user:corp/alice"


async def test_gateways_that_use_a_single_use_token_at_once_share_the_check(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(external, "CONCURRENT_CHECK_PAUSES", (0.01,) * 6000)
    await site.connect(Dex())
    token = await site.personal_token()
    services = site.node.services
    assert services.logins
    state = await services.read(services.access.load)
    account = state.accounts["user:corp/alice@example.com"]
    login = Login(account.name, token.split("_")[1])

    checks = []
    for _ in range(3):
        gateway = copy.copy(services.logins.external)
        monkeypatch.setattr(gateway, "_rechecks", {})
        checks.append(gateway.recheck(state, account, login))
    assert await asyncio.gather(*checks) == [login] * 3
    assert await site.statuses(token) == [200]


async def test_a_single_use_token_is_not_used_while_its_successor_cannot_be_stored(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.auth.write_limits.ACCOUNT_WRITES", Rate(seconds=300, burst=2))
    monkeypatch.setattr(external, "SHARED_CHECK_MS", 3_600_000)
    set_throttle_clock(monkeypatch, 0)
    dex = await site.connect(Dex())
    token = await site.personal_token()

    async def count_checks() -> int:
        before = dex.count("/token")
        assert await site.statuses(*[token] * 4) == [200] * 4
        return dex.count("/token") - before

    with monkeypatch.context() as without_quorum:
        without_quorum.setattr(external, "is_stale_request", lambda: True)
        assert await count_checks() == 0
    assert await count_checks() == 2
    advance_wall_clock(monkeypatch, 3601)
    assert await count_checks() == 1
