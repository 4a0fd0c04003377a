"""Passwords, logouts, the rotation of the signing key, and the explanation of permissions."""

from __future__ import annotations

import pytest

from chaos.harness.access import binding
from tests.support.access import SecuredNode, Sender
from tests.support.management import document

NEW_PASSWORD = "another long password"


async def is_valid(node: SecuredNode, session: tuple[dict[str, str], str]) -> bool:
    """Return whether a session's access token and refresh token work. They must agree."""
    status = (await node.call(session[0], "GET", "/auth/identity")).status_code
    assert (await node.refresh(session[1])).status_code == status in (200, 401)
    return status == 200


async def test_a_new_password_needs_the_old_one_and_ends_all_sessions(secured: SecuredNode) -> None:
    alice, bob = await secured.user("alice"), await secured.user("bob", "maintainer")
    session = await secured.log_in(alice)
    personal = ("alice", (await secured.call(alice, "POST", "/tokens", name="laptop")).json()["secret"])
    attempts: list[tuple[Sender, int]] = [(each, 403) for each in (bob, session[0], ("alice", session[1]), personal)]
    for sender, status in (*attempts, (alice, 200), (alice, 401)):
        assert (await secured.call(sender, "PUT", "/users/alice/password", password=NEW_PASSWORD)).status_code == status
    assert not await is_valid(secured, session)
    for sender in (("alice", NEW_PASSWORD), personal):
        assert (await secured.call(sender, "GET", "/auth/identity")).json()["principal"] == "user:alice"


async def test_a_password_needs_twelve_characters_and_must_be_hard_to_guess(secured: SecuredNode) -> None:
    alice = await secured.user("alice")
    refused = ("k8#Vq2!xTz4", "password1234", "P@ssw0rd1234", "Meridian2027!", "x" * 1024)
    for password in (*refused, "k8#Vq2!xTz4w"):
        response = await secured.call(alice, "PUT", "/users/alice/password", password=password)
        assert response.status_code == (400 if password in refused else 200), password


async def test_local_passwords_can_be_limited_to_networks_or_turned_off(secured: SecuredNode) -> None:
    alice, robot = await secured.user("alice"), await secured.robot("ci")
    session, refresh_token = await secured.log_in(alice)
    senders: list[Sender] = [alice, session, ("alice", refresh_token), robot]
    for networks, status in ((["192.0.2.0/24"], 200), (["10.0.0.0/8"], 401), (None, 200), ([], 401)):
        await secured.admin.apply(
            document("ClusterSettings", "default", {"access": {"local_password_networks": networks}})
        )
        statuses = [(await secured.call(sender, "GET", "/auth/identity")).status_code for sender in senders]
        assert statuses == [status, status, status, 200], networks

    right, wrong = [await secured.client.get("/token", auth=sender) for sender in (alice, ("nobody", "a guess"))]
    assert right.json() == wrong.json()
    assert [(await secured.client.get("/token", auth=alice)).status_code for _ in range(6)] == [401] * 6


async def test_logout_ends_one_session_or_all(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.features.identity.access.sessions.MAX_ENDED_SESSIONS", 2)
    alice = await secured.user("alice")
    sessions = [await secured.log_in(alice) for _ in range(4)]
    derived = await secured.log_in(("alice", sessions[0][1]))
    for position, remaining in enumerate((3, 2, 0)):  # The third logout exceeds the limit, and so ends all sessions.
        (await secured.call(sessions[position][0], "POST", "/auth/logout")).raise_for_status()
        assert [await is_valid(secured, each) for each in sessions] == [False] * (4 - remaining) + [True] * remaining
        assert not await is_valid(secured, derived)
    sessions = [await secured.log_in(alice) for _ in range(2)]
    (await secured.call(sessions[0][0], "POST", "/auth/logout", everywhere=True)).raise_for_status()
    assert not await is_valid(secured, sessions[1])
    assert await is_valid(secured, await secured.log_in(alice))


async def test_a_new_signing_key_keeps_tokens_valid_unless_it_revokes_them(secured: SecuredNode) -> None:
    alice, sessions = await secured.user("alice"), []
    for _ in range(3):
        sessions.append(await secured.log_in(alice))
        await secured.admin.post("/auth/signing-keys")
    assert all([await is_valid(secured, each) for each in sessions])
    sessions.append(await secured.log_in(alice))
    await secured.admin.post("/auth/signing-keys", revoke=True)
    assert not any([await is_valid(secured, each) for each in sessions])
    assert await is_valid(secured, await secured.log_in(alice))


async def test_can_i_explains_a_decision(secured: SecuredNode) -> None:
    alice, lead = await secured.user("alice"), await secured.user("lead", "maintainer", "team/**")
    await secured.admin.apply(
        document("Project", "team"),
        document("Robot", "ci", {"repositories": ["team/a"]}, project="team"),
        binding("ci", "robot:team/ci", "admin"),
        document("Group", "devs", {"members": ["user:alice"]}),
        document("User", "gone", {"disabled": True}),
        binding("devs", "group:devs", "writer", "team/**"),
        binding("frozen", "user:alice", "writer", "team/prod", effect="deny"),
    )
    assert (await secured.call(alice, "GET", "/auth/identity")).json()["groups"] == ["group:devs"]
    for sender, principal, action, repositories, allowed, reason in (
        (alice, "", "push", "team/a", True, "RoleBinding devs (role writer for group:devs) grants it"),
        (alice, "", "push", "team/**", False, "RoleBinding frozen (role writer for user:alice) denies it"),
        (alice, "", "manage", "team/a", False, "no role binding grants it"),
        (lead, "user:alice", "pull", "team/a", True, "RoleBinding devs"),
        (lead, "anonymous", "pull", "team/a", False, "no role binding"),
        (lead, "robot:team/ci", "pull", "team/b", False, "outside the repositories of Robot team/ci"),
        (lead, "robot:team/ci", "pull", "other", False, "outside the repositories of Robot team/ci"),
        (lead, "user:gone", "pull", "team/a", False, "disabled"),
    ):
        query = {"principal": principal, "action": action, "repositories": repositories}
        answer = (await secured.call(sender, "GET", "/auth/permission", **query)).json()
        assert (answer["allowed"], reason in answer["reason"]) == (allowed, True), answer
    await secured.robot("shared", repositories=["team/a", "other"])
    for sender, principal, action, repositories in (
        (alice, "robot:team/ci", "pull", "team/a"),
        (lead, "robot:shared", "pull", "other"),
        (lead, "robot:absent", "pull", "other"),
        (lead, "robot:shared", "manage", "team/a"),
    ):
        query = {"principal": principal, "action": action, "repositories": repositories}
        assert (await secured.call(sender, "GET", "/auth/permission", **query)).status_code == 403


async def test_logout_everywhere_is_refused_if_it_would_end_nothing(secured: SecuredNode) -> None:
    alice = await secured.user("alice")
    personal = ("alice", (await secured.call(alice, "POST", "/tokens", name="laptop")).json()["secret"])
    for key in (personal, await secured.robot("ci")):
        assert (await secured.call(key, "POST", "/auth/logout", everywhere=True)).status_code == 409
