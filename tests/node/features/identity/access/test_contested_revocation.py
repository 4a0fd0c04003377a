"""A thief who wins every race for an account can neither prevent a revocation nor undo one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from consensus.state.commands.base import Command
from consensus.state.commands.resources import WriteResources
from tests.support.access import Credentials, SecuredNode, Sender
from tests.support.console.client import Browser
from tests.support.identity.projects import new_key, project_with_lead
from tests.support.management import document

pytestmark = pytest.mark.e2e

PASSWORD = "a new and long password"
DISABLED = {"disabled": True}
PRUNING = {"resources": [document("User", "alice", DISABLED), document("User", "bob")], "owner": "git", "prune": True}


@contextmanager
def before_each_write(node: SecuredNode, rival: Callable[[], Awaitable[object]]) -> Iterator[None]:
    propose = type(node.services.proposer).propose
    is_rival = False

    async def propose_after_rival(proposer: Any, command: Command) -> Any:
        nonlocal is_rival
        if isinstance(command, WriteResources) and not is_rival:
            is_rival = True
            await rival()
            is_rival = False
        return await propose(proposer, command)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(node.services.proposer), "propose", propose_after_rival)
        patch.setattr("node.resources.service.RETRY_SECONDS", 0)
        yield


async def works(node: SecuredNode, *senders: Sender) -> list[bool]:
    return [(await node.call(sender, "GET", "/auth/identity")).is_success for sender in senders]


async def new_token(node: SecuredNode, user: Credentials, name: str) -> Credentials:
    return user[0], (await node.call(user, "POST", "/tokens", name=name)).json()["secret"]


@pytest.mark.parametrize(
    ("method", "path", "body", "expected"),
    [
        ("PUT", "/users/alice/password", {"password": PASSWORD}, [False] * 3),
        ("PUT", "/users", {"user": "alice", "disabled": True}, [False] * 3),
        ("DELETE", "/tokens/first?user=alice", None, [True, False, True]),
        ("PUT", "/resources/User/alice", {"spec": DISABLED}, [False] * 3),
        ("POST", "/apply", PRUNING, [False] * 3),
        ("POST", "/apply", PRUNING | {"resources": [document("User", "bob")]}, [False] * 3),
    ],
)
async def test_an_administrator_revokes_a_user_who_keeps_creating_tokens(
    secured: SecuredNode, method: str, path: str, body: object, expected: list[bool]
) -> None:
    await secured.admin.apply(document("User", "bob"))
    alice = await secured.user("alice")
    await secured.admin.apply(document("User", "alice"), owner="git")
    tokens = [await new_token(secured, alice, "first")]

    async def create_token() -> None:
        tokens.append(await new_token(secured, alice, str(len(tokens))))

    with before_each_write(secured, create_token):
        assert (await secured.admin.client.request(method, path, json=body)).status_code == 200
    assert await works(secured, alice, *tokens) == expected
    assert await works(secured, ("alice", PASSWORD)) == [path.endswith("password")]


@pytest.mark.parametrize("changing", ["team/ci", "team/other"])
@pytest.mark.parametrize(
    ("method", "path", "fields"),
    [
        ("PUT", "/resources/Robot/ci", {"spec": DISABLED}),
        ("DELETE", "/resources/Robot/ci", {}),
        ("POST", "/robots/ci/keys", {"overlap_seconds": 0}),
    ],
)
async def test_a_maintainer_revokes_a_robot_while_keys_keep_changing(
    secured: SecuredNode, changing: str, method: str, path: str, fields: dict[str, Any]
) -> None:
    lead = await project_with_lead(secured, "team")
    await secured.admin.apply(*(document("Robot", name, project="team") for name in ("ci", "other")))
    keys = [await new_key(secured, lead, "team/ci")]

    async def create_key() -> None:
        keys.append(await new_key(secured, lead, changing))

    with before_each_write(secured, create_key):
        assert (await secured.call(lead, method, path, project="team", **fields)).status_code == 200
    assert await works(secured, *keys) == [False, changing == "team/other"]


async def test_a_user_logs_out_everywhere_while_a_thief_keeps_logging_out(secured: SecuredNode) -> None:
    alice = await secured.user("alice")
    stolen, _ = await secured.log_in(alice)

    async def end_a_new_session() -> None:
        session, _ = await secured.log_in(alice)
        await secured.call(session, "POST", "/auth/logout")

    with before_each_write(secured, end_a_new_session):
        assert (await secured.call(alice, "POST", "/auth/logout", everywhere=True)).status_code == 200
    assert await works(secured, alice, stolen) == [True, False]


async def test_a_request_of_a_thief_does_not_undo_a_concurrent_revocation(secured: SecuredNode) -> None:
    alice = await secured.user("alice")
    admin = secured.admin
    with before_each_write(secured, lambda: admin.client.put("/users/alice/password", json={"password": PASSWORD})):
        assert (await secured.call(alice, "PUT", "/users/alice/password", password=alice[1])).status_code == 409
    assert await works(secured, alice, ("alice", PASSWORD)) == [False, True]

    with before_each_write(secured, lambda: admin.apply(document("User", "alice", DISABLED))):
        await secured.call(("alice", PASSWORD), "PUT", "/users/alice/password", password=alice[1])
    assert await works(secured, alice) == [False]


async def test_an_outdated_form_disables_a_user_but_overwrites_nothing(secured: SecuredNode) -> None:
    browser = await Browser(secured).log_in(await secured.user("root", "admin"))
    alice = await secured.user("alice")
    version = (await secured.admin.get("/resources/User/alice"))["version"]
    await new_token(secured, alice, "first")

    form = {"version": str(version), "spec.disabled": "on", "apply": "1", "confirmed": "1"}
    path = "/ui/settings/User/resources/alice"
    assert (await browser.send_form(path, form | {"spec.description": "outdated"})).status_code == 409
    assert (await browser.send_form(path, form)).status_code == 303
    assert await works(secured, alice) == [False]
