"""No request with a login removes the cluster's last administrator."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.harness.access import binding
from consensus.state.commands.base import Command
from tests.support.access import SecuredNode
from tests.support.management import Json, document, problems

Request = tuple[str, str, Json]

PROVIDER = document("OidcProvider", "corp", {"issuer": "https://sso.example", "client_id": "a"})
NO_PASSWORDS = document("ClusterSettings", "default", {"access": {"local_password_networks": []}})


def applying(*documents: Json, **options: Any) -> Request:
    return "POST", "/apply", {"resources": documents, **options}


def deleting(user: str) -> Request:
    return "DELETE", "/users", {"user": user}


def disabling(user: str) -> Request:
    return "PUT", "/users", {"user": user, "disabled": True}


async def test_every_change_and_its_preview_keep_the_last_administrator(
    secured: SecuredNode, subtests: pytest.Subtests
) -> None:
    root = await secured.user("root")
    await secured.robot("pipeline", "admin")
    await secured.admin.apply(
        document("Role", "operator", {"actions": ["manage"]}),
        document("Group", "admins", {"members": ["user:root"]}),
        binding("admins", "group:admins", "operator"),
        binding("suspended", "group:suspended", "admin", effect="deny"),
        owner="git",
    )
    requests = [
        deleting("root"),
        disabling("root"),
        ("DELETE", "/resources/User/root", {}),
        ("DELETE", "/resources/RoleBinding/admins", {}),
        ("DELETE", "/resources/Group/admins", {}),
        applying(document("User", "root", {"disabled": True})),
        applying(document("Role", "operator", {"actions": ["inspect"]})),
        applying(document("Group", "suspended", {"members": ["user:root"]})),
        applying(binding("admins", "group:admins", "operator", "team/**")),
        applying(binding("admins", "group:unknown-provider/admins", "operator")),
        applying(binding("deny", "authenticated", "admin", effect="deny")),
        applying(document("User", "without-password"), binding("admins", "user:without-password", "admin")),
        applying(NO_PASSWORDS),
        applying(owner="git", prune=True),
    ]
    applied = secured.services.state.applied()
    for method, path, fields in requests:
        with subtests.test(path=path, fields=fields):
            for dry_run in (True, False):
                response = await secured.call(root, method, path, **fields, dry_run=dry_run)
                assert "would have no administrator without user:root" in problems(response, 409)[""]
    assert secured.services.state.applied() == applied


async def test_a_group_of_a_provider_counts_and_a_cluster_without_administrators_accepts_changes(
    secured: SecuredNode,
) -> None:
    pipeline = await secured.robot("pipeline", "admin")
    await secured.user("root", "admin")
    await secured.user("bob")

    async def status_of(request: Request) -> int:
        method, path, fields = request
        return (await secured.call(pipeline, method, path, **fields)).status_code

    assert await status_of(applying(PROVIDER, binding("admins", "group:corp/admins", "admin"))) == 200
    assert await status_of(deleting("root")) == 200
    assert await status_of(applying(binding("admins", "group:corp/operators", "admin"))) == 200
    assert await status_of(("DELETE", "/resources/OidcProvider/corp", {})) == 409

    (await secured.admin.client.delete("/resources/OidcProvider/corp")).raise_for_status()  # The socket is exempt.
    assert await status_of(deleting("bob")) == 200


async def test_two_administrators_cannot_remove_each_other_at_once(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch, subtests: pytest.Subtests
) -> None:
    propose = type(secured.services.proposer).propose
    rivals = []

    async def propose_after_rival(proposer: Any, command: Command) -> Any:
        if rivals:
            sender, (method, path, fields) = rivals.pop()
            (await secured.call(sender, method, path, **fields)).raise_for_status()
        return await propose(proposer, command)

    def unbinding(user: str) -> Request:
        return "DELETE", f"/resources/RoleBinding/user-{user}", {}

    monkeypatch.setattr(type(secured.services.proposer), "propose", propose_after_rival)
    monkeypatch.setattr("consensus.system.entropy.fraction", lambda: 0.0)  # A retry needs no pause.
    bob = await secured.user("bob", "admin")
    for removal, rival in ((deleting, disabling), (disabling, deleting), (unbinding, unbinding)):
        with subtests.test(removal=removal.__name__):
            alice = await secured.user("alice", "admin")
            rivals.append((bob, rival("alice")))
            method, path, fields = removal("bob")
            assert "would have no administrator" in problems(await secured.call(alice, method, path, **fields), 409)[""]
