"""Rate limits, and the throttling of password guesses. The clock of the throttle moves only when a test sets it."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import pytest
from argon2 import PasswordHasher

from chaos.harness.access import binding
from node.auth.passwords import PasswordThrottle
from node.auth.principal import Login
from node.auth.throttle import Rate, Throttle
from tests.support.access import Credentials, SecuredNode, Sender, headers_of, set_throttle_clock
from tests.support.management import document

MANIFEST = "/v2/a/manifests/v1"
HERE, ELSEWHERE = "192.0.2.1", "198.51.100.1"


@pytest.fixture(autouse=True)
def stopped_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    set_throttle_clock(monkeypatch, 0)


async def status(node: SecuredNode, sender: Sender, address: str = HERE, path: str = "/token") -> int:
    async with node.client_at(address) as client:
        response = await client.get(path, headers=headers_of(sender))
    assert response.status_code != 429 or int(response.headers["retry-after"]) >= 1
    return response.status_code


async def in_parallel(node: SecuredNode, logins: list[Credentials]) -> Counter[int]:
    return Counter(await asyncio.gather(*(status(node, each) for each in logins)))


async def test_correct_passwords_from_new_addresses_pass_in_many_gateways_at_once() -> None:
    table = Throttle(None, b"secret")

    async def verify() -> Login:
        await asyncio.sleep(0.01)
        return Login("user:deploy")

    checks = [PasswordThrottle(table).check("deploy", "right", f"192.0.2.{number}", verify) for number in range(8)]
    assert await asyncio.gather(*checks) == [Login("user:deploy")] * 8


def test_gateways_share_one_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second, rate = Throttle(tmp_path / "table", b"s"), Throttle(tmp_path / "table", b"s"), Rate(10.0, 2)
    first.charge("key", rate)
    assert second.delay("key", rate) == 0
    second.charge("key", rate)
    assert (first.delay("key", rate), second.delay("key", rate), first.delay("other", rate)) == (10, 10, 0)
    set_throttle_clock(monkeypatch, 10)
    assert first.delay("key", rate) == 0
    without_file = Throttle(tmp_path / "absent" / "table", b"s")
    without_file.charge("key", rate, 5)
    assert without_file.delay("key", rate) == 10


def test_new_keys_do_not_displace_a_throttled_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.auth.throttle.SETS", 1)
    throttle, rate = Throttle(None, b"s"), Rate(1.0, 5)
    throttle.charge("attacker", rate, 5)
    for number in range(100):
        throttle.charge(str(number), rate)
    assert throttle.delay("attacker", rate) == 1


async def test_a_limit_counts_every_path_once(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await secured.admin.node.push_image("a", "v1")
    robot, other = await secured.robot("ci", "maintainer"), await secured.robot("other", "reader")
    token = await secured.bearer(robot, "registry:api:*")
    await secured.admin.apply(document("RateLimit", "slow", {"requests_per_second": 0.125, "burst": 5}))
    async with secured.real_server() as server:
        assert (await server.send_on_both_paths(MANIFEST, token)).status_code == 200
        assert (await server.send("/v2/a/manifests/absent", token)).status_code == 404
        assert await status(secured, robot, ELSEWHERE) == 200
        assert (await secured.call(token, "POST", "/apply", resources=[])).status_code == 200
        for path, sender in ((MANIFEST, token), (MANIFEST, robot), ("/token", robot), ("/api/v1/kinds", token)):
            response = await server.send_on_both_paths(path, sender)
            assert (response.status_code, response.headers["retry-after"]) == (429, "8")
            assert response.json()["errors"][0]["code"] == "TOOMANYREQUESTS"
        assert (await server.send(MANIFEST, other)).status_code == 200
        set_throttle_clock(monkeypatch, 8)
        assert [(await server.send(MANIFEST, token)).status_code for _ in range(2)] == [200, 429]


async def test_limits_per_address(secured: SecuredNode) -> None:
    await secured.admin.node.push_image("a", "v1")
    first, second, exempt = [await secured.robot(name) for name in ("first", "second", "exempt")]
    limit = {"requests_per_second": 1, "burst": 2}
    await secured.admin.apply(
        binding("public", "anonymous", "reader"),
        document("RateLimit", "anonymous", {**limit, "subjects": ["anonymous"]}),
        document("RateLimit", "robots", {**limit, "subjects": ["robot:first", "robot:second"], "per": "address"}),
    )
    for sender, address, expected in (
        (None, "2001:db8::1", 200),
        ({"authorization": "Bearer junk"}, "2001:db8::2", 401),
        (None, "2001:db8::3", 429),
        (None, "2001:db8:0:1::1", 200),
        (first, HERE, 200),
        (second, HERE, 200),
        (first, HERE, 429),
        (first, ELSEWHERE, 200),
        (exempt, HERE, 200),
        (None, HERE, 200),
    ):
        assert await status(secured, sender, address, MANIFEST) == expected, (sender, address)


async def test_logins_before_the_first_user_exists_do_not_lock_that_user_out(secured: SecuredNode) -> None:
    assert await in_parallel(secured, [("admin", "the password of admin")] * 10) == {401: 10}
    assert await status(secured, await secured.user("admin")) == 200


async def test_guesses_at_one_user_lock_out_nobody_else(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    alice, bob, robot = await secured.user("alice"), await secured.user("bob"), await secured.robot("ci")
    assert await in_parallel(secured, [alice] * 70) == {200: 70}
    assert await status(secured, alice, path="/v2/") == 200  # The header is now cached.
    assert await in_parallel(secured, [("alice", f"guess {n}") for n in range(100)]) == {401: 5, 429: 95}
    assert await status(secured, alice) == await status(secured, alice, path="/v2/") == 429
    assert [await status(secured, *each) for each in ((alice, ELSEWHERE), (bob, HERE), (robot, HERE))] == [200] * 3
    set_throttle_clock(monkeypatch, 30)
    assert await status(secured, alice) == 200


async def test_new_addresses_share_one_allowance_for_all_spellings_of_a_name(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice = await secured.user("alice")
    await secured.admin.apply({"kind": "User", "name": "Alice", "spec": {"origin": "harbor/1"}})
    namesake = await secured.user("Alice")
    addresses = [f"203.0.113.{number}" for number in range(12)]
    assert await status(secured, alice) == 200
    assert await asyncio.gather(*(status(secured, namesake, address) for address in addresses)) == [200] * 12

    names = ("alice", "ALICE", "corp/alice")
    guesses = [status(secured, (name, "guess"), address) for address in addresses for name in names]
    assert Counter(await asyncio.gather(*guesses)) == {401: 3, 429: 33}
    assert [await status(secured, alice, address) for address in (HERE, ELSEWHERE)] == [200, 429]
    set_throttle_clock(monkeypatch, 300)
    assert await status(secured, alice, ELSEWHERE) == 200


async def test_an_address_that_guesses_at_many_users_is_throttled(secured: SecuredNode) -> None:
    regular, newcomer, robot = await secured.user("regular"), await secured.user("newcomer"), await secured.robot("ci")
    assert await status(secured, regular) == 200
    assert await in_parallel(secured, [(f"user{n}", "guess") for n in range(100)]) == {401: 50, 429: 50}
    assert await status(secured, regular) == await status(secured, robot) == 200
    assert await status(secured, ("another", "guess")) == 429, "a successful login must not pay for another guess"
    assert [await status(secured, newcomer, address) for address in (HERE, ELSEWHERE)] == [429, 200]


async def test_a_cached_password_does_not_confirm_guesses_from_another_address(secured: SecuredNode) -> None:
    alice = await secured.user("alice")
    assert await status(secured, alice, ELSEWHERE, "/v2/") == 200
    guesses = [*(("alice", f"guess {n}") for n in range(20)), alice]
    statuses = await asyncio.gather(*(status(secured, each, HERE, "/v2/") for each in guesses))
    assert statuses == [401] * 3 + [429] * 18


async def test_an_unknown_user_takes_the_same_work(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await secured.user("alice")
    await secured.admin.apply(document("User", "no-password"))
    calls: list[None] = []

    def hasher() -> PasswordHasher:
        calls.append(None)
        return PasswordHasher(1, 8, 1)

    monkeypatch.setattr("node.auth.credentials._hasher", hasher)
    for number, name in enumerate(("alice", "no-password", "unknown", "admin"), 1):
        response = await secured.client.get("/token", auth=(name, "admin"))
        assert (response.json()["error_description"], len(calls)) == ("the user name or password is wrong", number)
