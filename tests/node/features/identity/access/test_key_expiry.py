"""The cluster's longest lifetime of keys, and the warnings before a key that is in use expires."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from node.auth import key_uses
from node.features.identity.access import key_status
from tests.support.access import Credentials, SecuredNode, advance_wall_clock
from tests.support.console.client import Browser
from tests.support.gateway.controllers import controller_context
from tests.support.identity.team import Team
from tests.support.identity.team import team as team
from tests.support.management import Json, document
from tests.support.terminal import terminal as terminal
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

DAY = 86_400


def longest_lifetime(duration: str | None) -> Json:
    return document("ClusterSettings", "default", {"access": {"max_key_lifetime": duration}})


async def statuses(node: SecuredNode, *keys: Credentials) -> list[int]:
    return [(await node.call(key, "GET", "/auth/identity")).status_code for key in keys]


async def test_the_longest_lifetime_covers_old_and_new_keys(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await secured.admin.node.push_image("team/a", "v1")
    old_key = await secured.robot("old", "reader")
    alice = await secured.user("alice", "reader")
    advance_wall_clock(monkeypatch, 31 * DAY)
    assert await statuses(secured, old_key) == [200]

    preview = await secured.admin.apply(longest_lifetime("30d"), dry_run=True)
    assert "robot:old has a key that is older" in str(preview["impact"])
    await secured.admin.apply(longest_lifetime("30d"))
    created = (await secured.call(alice, "POST", "/tokens", name="laptop", ttl_seconds=366 * DAY)).json()
    (listed,) = (await secured.call(alice, "GET", "/tokens")).json()["items"]
    assert created["expires"] == listed["expires"]

    new_keys = [await secured.robot("new", "reader"), ("alice", created["secret"])]
    assert await statuses(secured, old_key, *new_keys) == [401, 200, 200]
    advance_wall_clock(monkeypatch, 30 * DAY + 1)
    assert await statuses(secured, alice, *new_keys) == [200, 401, 401]


async def test_only_a_key_in_use_gets_warnings_and_one_event(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_status, "CHECK_SECONDS", 0.005)
    monkeypatch.setattr(key_uses, "RECORD_SECONDS", 0)
    node = team.node
    await node.admin.apply(longest_lifetime("30d"))
    keys = {name: await team.json("carol", f"robot create pay/{name}") for name in ("used", "unused", "rotated")}
    advance_wall_clock(monkeypatch, 17 * DAY)

    async def use(name: str) -> None:
        async def is_reported() -> bool:
            return f"robot:pay/{name} is in use" in str(await node.admin.items("/key-warnings"))

        await statuses(node, (keys[name]["username"], keys[name]["secret"]))
        await until(is_reported)

    await use("rotated")
    await team.run("carol", "robot rotate pay/rotated")
    await use("used")
    assert [key["principal"] for key in await node.admin.items("/key-warnings")] == ["robot:pay/used"]
    browser = await Browser(node).log_in(team.users["carol"])
    assert "robot:pay/used is in use" in (await browser.get("/ui/projects/pay/robots")).text

    async def reported_resources() -> list[str]:
        response = await node.call(team.users["carol"], "GET", "/events", types="resource.expiring")
        return [event["resource"] for event in response.json()["items"]]

    async def has_second_event() -> bool:
        return len(await reported_resources()) > 1

    controller = asyncio.ensure_future(key_status.CONTROLLER.run(controller_context(node.admin, "expiring-keys")))
    try:
        await until(reported_resources)
        await use("rotated")  # A client still has the old key.
        await until(has_second_event)
    finally:
        controller.cancel()
        with suppress(asyncio.CancelledError):
            await controller
    assert await reported_resources() == ["Robot/pay/used", "Robot/pay/rotated"]
