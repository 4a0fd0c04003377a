"""An account that cannot write to any repository cannot fill the log."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import httpx
import pytest

from chaos.harness.access import binding
from node.access import RateLimited
from node.auth.providers.identity import ExternalIdentity
from node.auth.throttle import Rate
from tests.support.access import Credentials, SecuredNode, set_throttle_clock
from tests.support.management import document

BURST = 2
PASSWORD = "the password of bob"


@pytest.fixture(autouse=True)
def small_allowance(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.auth.write_limits.ACCOUNT_WRITES", Rate(seconds=300, burst=BURST))
    set_throttle_clock(monkeypatch, 0)


async def log_index(node: SecuredNode) -> int:
    return await node.services.read(lambda txn: txn.applied)


async def log_out(node: SecuredNode, user: Credentials) -> httpx.Response:
    session, _ = await node.log_in(user)
    return await node.call(session, "POST", "/auth/logout")


async def log_out_everywhere(node: SecuredNode, user: Credentials) -> httpx.Response:
    return await node.call(user, "POST", "/auth/logout", everywhere=True)


async def replace_token(node: SecuredNode, user: Credentials) -> httpx.Response:
    await node.call(user, "DELETE", "/tokens/laptop")
    return await node.call(user, "POST", "/tokens", name="laptop")


async def set_password(node: SecuredNode, user: Credentials) -> httpx.Response:
    return await node.call(user, "PUT", "/users/bob/password", password=PASSWORD)


@pytest.mark.parametrize(
    ("write", "entries"), [(log_out, 1), (log_out_everywhere, 1), (replace_token, 2), (set_password, 1)]
)
async def test_an_account_without_a_role_has_an_allowance_of_writes(
    secured: SecuredNode,
    monkeypatch: pytest.MonkeyPatch,
    write: Callable[[SecuredNode, Credentials], Awaitable[httpx.Response]],
    entries: int,
) -> None:
    bob = await secured.user("bob")
    await secured.admin.apply(binding("open", "anonymous", "writer"))
    await secured.log_in(bob)  # This creates the signing key.

    start = await log_index(secured)
    statuses = [(await write(secured, bob)).status_code for _ in range(BURST + 2)]
    assert statuses == [200] * BURST + [429] * 2
    assert await log_index(secured) - start == entries * BURST

    set_throttle_clock(monkeypatch, 300)
    assert (await write(secured, bob)).status_code == 200


async def test_a_used_allowance_affects_no_other_write_and_no_other_account(secured: SecuredNode) -> None:
    bob = await secured.user("bob", "reader")
    writer = await secured.user("alice", "writer", "team/**")
    for user, last_status in ((bob, 429), (writer, 200)):
        statuses = [(await log_out(secured, user)).status_code for _ in range(BURST + 1)]
        assert statuses[-1] == last_status
    assert (await log_out_everywhere(secured, bob)).status_code == 200


async def test_a_logout_without_a_session_writes_nothing(secured: SecuredNode) -> None:
    bob = await secured.user("bob")
    start = await log_index(secured)
    assert (await secured.call(bob, "POST", "/auth/logout")).status_code == 200
    assert await log_index(secured) == start


@pytest.mark.parametrize(("changes_name", "logins"), [(False, BURST + 3), (True, BURST)])
async def test_logins_at_a_provider_have_an_allowance_of_writes(
    secured: SecuredNode, changes_name: bool, logins: int
) -> None:
    await secured.admin.apply(document("OidcProvider", "corp", {"issuer": "https://login.example", "client_id": "id"}))

    async def log_in(username: str) -> None:
        assert secured.services.logins
        state = await secured.services.read(secured.services.access.load)
        identity = ExternalIdentity("id-1", username, (), refresh_token="a token")
        await secured.services.logins.external.record(state, "corp", identity)

    await log_in("dan")
    start = await log_index(secured)
    accepted = 0
    for number in range(BURST + 3):
        with suppress(RateLimited):
            await log_in(f"dan-{number}" if changes_name else "dan")
            accepted += 1
    assert accepted == logins
    assert await log_index(secured) - start == BURST
