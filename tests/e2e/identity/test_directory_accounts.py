"""Tests how logins follow the accounts of a real OpenLDAP server, which also imitates Active Directory's attributes."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from chaos.harness.access import binding
from node.auth.providers import breaker
from node.auth.providers.kinds import LdapProvider
from node.auth.providers.ldap import LdapClient
from tests.support.access import Credentials, SecuredNode, advance_wall_clock, secured_node
from tests.support.identity.slapd import BASE, GROUPS, LOCKOUT_SECONDS, POLICY, Slapd, password_of, running_slapd
from tests.support.management import document
from tests.support.waiting import until


@pytest.fixture(scope="module")
def slapd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Slapd]:
    with running_slapd(tmp_path_factory.mktemp("slapd")) as running:
        yield running


@pytest.fixture
async def node(tmp_path: Path, slapd: Slapd) -> AsyncIterator[SecuredNode]:
    async with secured_node(tmp_path, outbound={"allowed_networks": ["127.0.0.1"]}) as node:
        await _configure(node, slapd)
        yield node


async def _configure(node: SecuredNode, slapd: Slapd, **changes: object) -> None:
    await node.admin.apply(document("LdapProvider", "corp", {**slapd.spec, "password_policy_dn": POLICY, **changes}))


async def _log_in(node: SecuredNode, name: str) -> list[Credentials]:
    """Return a user's refresh token, personal access token and password."""
    password = (name, password_of(name))
    session, refresh_token = await node.log_in(password)
    key = (await node.call(session, "POST", "/tokens", name="laptop")).raise_for_status().json()
    return [(name, refresh_token), (name, key["secret"]), password]


async def _statuses(node: SecuredNode, credentials: list[Credentials]) -> list[int]:
    return [(await node.client.get("/token", auth=sender)).status_code for sender in credentials]


async def test_an_invalid_account_suspends_every_login(
    node: SecuredNode, slapd: Slapd, subtests: pytest.Subtests
) -> None:
    cases = {
        "pwdAccountLockedTime": "000001010000Z",
        "pwdStartTime": "22000101000000Z",
        "pwdEndTime": "20200101000000Z",
        "pwdReset": "TRUE",
        "shadowExpire": "1",
        "userAccountControl": "514",
        "msDS-User-Account-Control-Computed": "8388608",
        "accountExpires": "132000000000000000",
        "pwdLastSet": "0",
    }
    for attribute, value in cases.items():
        with subtests.test(attribute):
            dn = slapd.add_user(attribute)
            credentials = await _log_in(node, attribute)
            slapd.replace(dn, attribute, value)
            assert await _statuses(node, credentials) == [401] * 3
            slapd.replace(dn, attribute)
            assert await _statuses(node, credentials) == [200] * 3


async def test_a_cached_password_is_checked_again(
    node: SecuredNode, slapd: Slapd, monkeypatch: pytest.MonkeyPatch
) -> None:
    dn = slapd.add_user("cached")
    sender = ("cached", password_of("cached"))
    assert (await node.call(sender, "GET", "/auth/identity")).status_code == 200
    slapd.replace(dn, "shadowExpire", "1")
    advance_wall_clock(monkeypatch, 61)
    response = await node.call(sender, "GET", "/auth/identity")
    assert (response.status_code, "the account has expired" in response.text) == (401, True)


@pytest.mark.parametrize("first_use", ["renewal", "login"])
async def test_a_new_password_ends_earlier_sessions_and_tokens(node: SecuredNode, slapd: Slapd, first_use: str) -> None:
    dn = slapd.add_user(first_use)
    credentials = await _log_in(node, first_use)
    slapd.replace(dn, "userPassword", "changed")
    if first_use == "renewal":
        assert await _statuses(node, credentials[1:2]) == [401]

    _, refresh_token = await node.log_in((first_use, "changed"))
    assert await _statuses(node, [*credentials, (first_use, refresh_token)]) == [401, 401, 401, 200]


async def test_a_password_expires_by_the_users_own_policy(
    node: SecuredNode, slapd: Slapd, monkeypatch: pytest.MonkeyPatch
) -> None:
    policy = slapd.add(f"cn=hourly,{BASE}", ["device", "pwdPolicy"], pwdAttribute="userPassword", pwdMaxAge="3600")
    slapd.add_user("aging", pwdPolicySubentry=policy)
    tokens = (await _log_in(node, "aging"))[:2]
    assert await _statuses(node, tokens) == [200, 200]
    advance_wall_clock(monkeypatch, 3601)
    assert await _statuses(node, tokens) == [401, 401]


async def test_a_lockout_after_guesses_destroys_nothing(
    node: SecuredNode, slapd: Slapd, monkeypatch: pytest.MonkeyPatch
) -> None:
    dn = slapd.add_user("victim")
    tokens = (await _log_in(node, "victim"))[:2]
    for _ in range(10):
        assert not slapd.accepts(dn, "a guess")
    assert await _statuses(node, tokens) == [401, 401]
    advance_wall_clock(monkeypatch, LOCKOUT_SECONDS + 1)
    assert await _statuses(node, tokens) == [200, 200]


async def test_anonymous_guesses_do_not_lock_an_account(node: SecuredNode, slapd: Slapd) -> None:
    aliases = ["target", "target-a", "target-b", "target-c"]
    dn = slapd.add_user("target", uid=aliases)
    for number, name in enumerate([*aliases, "TARGET", "corp/Target"] * 4):
        async with node.client_at(f"198.51.100.{number}") as client:
            assert (await client.get("/token", auth=(name, "a guess"))).status_code in (401, 429)
    assert slapd.accepts(dn, password_of("target"))


async def test_groups_compare_without_case(node: SecuredNode, slapd: Slapd) -> None:
    slapd.add(f"cn=Release,{GROUPS}", "groupOfNames", member=slapd.add_user("erin"))
    await node.admin.apply(
        document("Group", "local", {"members": ["group:corp/releASE"]}),
        binding("direct", "group:corp/RELEASE", "reader", "direct", "denied"),
        binding("nested", "group:local", "reader", "nested"),
        binding("denied", "group:corp/release", "reader", "denied", effect="deny"),
        binding("other", "group:CORP/Release", "reader", "other"),
    )
    session, _ = await node.log_in(("erin", password_of("erin")))
    readable = [name for name in ("direct", "nested", "denied", "other") if await node.pull(name, session) == 404]
    assert readable == ["direct", "nested"]
    assert (await node.call(session, "GET", "/auth/identity")).json()["groups"] == ["group:corp/Release", "group:local"]


async def test_a_group_is_removed_from_a_project_in_any_spelling(node: SecuredNode) -> None:
    await node.admin.post("/projects", name="pay", maintainers=["group:corp/Devs"])
    removal = await node.admin.client.delete("/projects/pay/members", params={"subject": "group:corp/DEVS"})
    assert [change["action"] for change in removal.json()["changes"]] == ["deleted"]


async def test_a_new_password_does_not_limit_the_robot_keys_of_its_owner(node: SecuredNode, slapd: Slapd) -> None:
    dn = slapd.add_user("lead")
    await node.admin.apply(document("Robot", "ci"), binding("lead", "user:corp/lead", "admin"))
    (await node.call(("lead", password_of("lead")), "POST", "/robots/ci/keys")).raise_for_status()
    slapd.replace(dn, "userPassword", "changed")
    await node.log_in(("lead", "changed"))
    assert await node.admin.items("/key-warnings") == []


async def test_without_a_base_dn_groups_only_deny(node: SecuredNode, slapd: Slapd) -> None:
    await _configure(node, slapd, group_base_dn="")
    await node.admin.apply(
        binding("admins", "group:corp/admins", "reader", "granted"),
        binding("alice", "user:corp/alice", "reader", "own", "denied"),
        binding("devs", "group:corp/devs", "reader", "denied", effect="deny"),
    )
    session, _ = await node.log_in(("alice", password_of("alice")))
    assert [name for name in ("granted", "own", "denied") if await node.pull(name, session) == 404] == ["own"]


async def test_a_required_group_is_checked_at_each_login_and_renewal(node: SecuredNode, slapd: Slapd) -> None:
    group = slapd.add(f"cn=Staff,{GROUPS}", "groupOfNames", member=slapd.add_user("frank"))
    await _configure(node, slapd, required_groups=["absent", "sTAFF"])
    credentials = await _log_in(node, "frank")
    assert slapd.admin.delete(group)
    assert await _statuses(node, credentials) == [401] * 3


async def test_a_renamed_entry_keeps_its_account(node: SecuredNode, slapd: Slapd) -> None:
    dn = slapd.add_user("grace")
    await node.log_in(("grace", password_of("grace")))
    slapd.replace(dn, "uid", "hopper")
    _, refresh_token = await node.log_in(("hopper", password_of("grace")))
    identity = await node.call(("hopper", refresh_token), "GET", "/auth/identity")
    assert identity.json()["principal"] == "user:corp/grace"


async def test_waiting_logins_do_not_keep_a_renewal_from_the_directory(
    node: SecuredNode, slapd: Slapd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(breaker, "MAX_CALLS", 1)
    dn = slapd.add_user("leaver")
    tokens = (await _log_in(node, "leaver"))[:2]
    assert slapd.admin.delete(dn)

    released = threading.Event()
    waiting = []
    identify = LdapClient._identify

    def slow_bind(client: LdapClient, provider: LdapProvider, username: str, password: bytes | None) -> object:
        if password:
            waiting.append(username)
            released.wait()
        return identify(client, provider, username, password)

    monkeypatch.setattr(LdapClient, "_identify", slow_bind)
    monkeypatch.setattr("consensus.system.hold.HOLD_SECONDS", 0.05)
    guess = asyncio.create_task(_statuses(node, [("nobody", "a guess")]))
    try:
        await until(lambda: waiting)
        assert await _statuses(node, [("somebody", "a guess"), *tokens]) == [503, 401, 401]
    finally:
        released.set()
        await guess
