"""A revocation names the members that have not confirmed it, in the API, the CLI and the console."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from node.api.management import revocations
from node.auth.credentials import Spec
from node.auth.ending_access import ends_access
from node.cluster.client import ClusterClient, UnreachableMember
from node.resources.kinds import HIDDEN_FIELD
from tests.support.console.client import Browser
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal

GRANT = {"subjects": ["user:ann"], "role": "reader", "repositories": ["**"]}
WIDER_GRANT = GRANT | {"subjects": ["user:ann", "user:bob"]}
DENY = {"effect": "deny"}
KEY = {"id": "1", "type": "key"}
UP_TO_DATE = 2**60


@pytest.mark.parametrize(
    ("kind", "old", "new", "expected"),
    [
        ("RoleBinding", None, GRANT, False),
        ("RoleBinding", GRANT, WIDER_GRANT | {"description": "more"}, False),
        ("RoleBinding", WIDER_GRANT, GRANT, True),
        ("RoleBinding", GRANT, GRANT | {"repositories": ["team/**"]}, True),
        ("RoleBinding", GRANT, None, True),
        ("RoleBinding", None, GRANT | DENY, True),
        ("RoleBinding", GRANT | DENY, WIDER_GRANT | DENY, True),
        ("RoleBinding", WIDER_GRANT | DENY, GRANT | DENY, False),
        ("RoleBinding", GRANT | DENY, None, False),
        ("Group", {"members": ["user:ann"]}, {"members": []}, True),
        ("Project", {"public": True}, {}, True),
        ("Project", {}, {"public": True}, False),
        ("User", {}, {"disabled": True}, True),
        ("User", {"disabled": True}, {}, False),
        ("User", {}, None, True),
        ("Robot", {}, {HIDDEN_FIELD: [KEY]}, False),
        ("Robot", {HIDDEN_FIELD: [KEY]}, {}, True),
        ("Robot", {HIDDEN_FIELD: [KEY | {"expires_ms": 1}]}, {}, False),
        ("Robot", {}, {"allowed_networks": ["10.0.0.0/8"]}, True),
        ("SigningKey", {"private": "key"}, {"retired_ms": 1}, False),
        ("SigningKey", {"private": "key"}, None, True),
        ("ClusterSettings", {}, {"default_copies": 3}, False),
        ("ClusterSettings", {}, {"access": {"max_key_lifetime_seconds": 60}}, True),
    ],
)
def test_which_changes_end_access(kind: str, old: Spec | None, new: Spec | None, expected: bool) -> None:
    assert ends_access(kind, old, new) == expected


@pytest.fixture
def applied(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> dict[str, list[int]]:
    """The applied indexes that each other member reports in turn. One without any is unreachable."""
    indexes: dict[str, list[int]] = {}

    async def call(_: ClusterClient, member: str, *__: Any) -> Any:
        if not indexes[member]:
            return UnreachableMember(member, member, "connection refused")
        index = indexes[member].pop(0) if len(indexes[member]) > 1 else indexes[member][0]
        return Mock(leases=Mock(applied=index))

    monkeypatch.setattr(ClusterClient, "others", property(lambda _: sorted(indexes)))
    monkeypatch.setattr(ClusterClient, "call", call)
    monkeypatch.setattr(revocations, "POLL_SECONDS", 0.001)
    return indexes


async def test_the_api_waits_for_members_without_a_lease_and_names_the_others(
    terminal: Terminal, applied: dict[str, list[int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    node = terminal.node
    admin = await node.robot("root", "admin")
    for name in ("first", "second"):
        await node.robot(name)

    applied.update(us=[UP_TO_DATE], edge=[0, 0, UP_TO_DATE])
    assert "meridian-unconfirmed" not in (await node.call(admin, "DELETE", "/resources/Robot/first")).headers

    applied.update(ap=[], edge=[0])
    monkeypatch.setattr(revocations, "CONFIRM_SECONDS", 0.01)
    created = await node.call(admin, "PUT", "/resources/Robot/third", spec={})
    assert "meridian-unconfirmed" not in created.raise_for_status().headers
    response = await node.call(admin, "DELETE", "/resources/Robot/second")
    assert (response.status_code, response.headers["meridian-unconfirmed"]) == (200, "ap, edge")


@pytest.mark.parametrize("command", ["delete Robot ci", "delete RoleBinding robot-ci", "user delete bob", "logout"])
async def test_a_command_finishes_and_then_exits_with_3(
    terminal: Terminal, applied: dict[str, list[int]], command: str
) -> None:
    await terminal.node.robot("ci", "reader")
    await terminal.node.user("bob")
    await terminal.log_in(await terminal.node.user("ann", "admin"))
    applied.update(us=[UP_TO_DATE], ap=[])

    result, error = (await terminal.run(command, code=3)).split("Error: ")
    assert result
    assert error.startswith("the change is stored, but ap has not confirmed it.")


async def test_the_console_warns_once(terminal: Terminal, applied: dict[str, list[int]]) -> None:
    browser = await Browser(terminal.node).log_in(await terminal.node.user("ann", "admin"))
    applied.update(ap=[])
    await browser.send_form("/ui/logout", {})
    pages = [await browser.get("/ui/login") for _ in range(2)]
    assert ["ap has not confirmed it" in page.text for page in pages] == [True, False]
