"""No RateLimit keeps an administrator from removing it."""

from __future__ import annotations

import pytest

from tests.support.access import SecuredNode, set_throttle_clock
from tests.support.console.client import Browser
from tests.support.management import document

EXTREME = document("RateLimit", "extreme", {"requests_per_second": 0.001, "burst": 1})


@pytest.fixture(autouse=True)
def stopped_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    set_throttle_clock(monkeypatch, 0)


async def test_administrator_can_log_in_and_remove_an_extreme_limit(secured: SecuredNode) -> None:
    root, reader = await secured.user("root", "admin"), await secured.user("bob", "reader")
    revoked = {"authorization": "Bearer revoked"}
    await secured.admin.apply(EXTREME)
    for sender in (None, reader):
        assert [(await secured.client.get("/token", auth=sender)).status_code for _ in range(2)] == [200, 429]

    assert (await secured.call(revoked, "GET", "/auth/identity")).status_code == 401  # A client then renews its token.
    browser = await Browser(secured).log_in(root)
    assert (await browser.get("/ui/settings/RateLimit/resources/extreme")).status_code == 200
    assert (await secured.call(root, "DELETE", "/resources/RateLimit/extreme")).status_code == 200


async def test_key_of_an_administrator_is_limited_if_it_cannot_administer(secured: SecuredNode) -> None:
    root = await secured.user("root", "admin")
    key = (await secured.call(root, "POST", "/tokens", name="pulls", actions=["pull"])).json()
    await secured.admin.apply(EXTREME)
    login = key["username"], key["secret"]
    assert [(await secured.client.get("/token", auth=login)).status_code for _ in range(2)] == [200, 429]
