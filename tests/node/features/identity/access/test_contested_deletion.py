"""A thief who keeps changing an account, for example by creating tokens, cannot prevent its deletion."""

from __future__ import annotations

from typing import Any

import pytest

from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import get_resource
from tests.support.access import SecuredNode
from tests.support.management import document


@pytest.mark.parametrize(
    ("kind", "name", "path"),
    [
        ("User", "alice", "/users?user=alice"),
        ("ExternalUser", "corp/alice", "/users?user=corp/alice"),
        ("Robot", "ci", "/resources/Robot/ci"),
    ],
)
async def test_an_account_that_keeps_changing_is_deleted(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch, kind: str, name: str, path: str
) -> None:
    await secured.admin.apply(document("OidcProvider", "corp", {"issuer": "https://sso.example", "client_id": "a"}))
    proposer = secured.admin.services.proposer
    propose = proposer.propose
    await propose(WriteResources((ResourceWrite(kind, name, b"{}"),)))

    async def propose_after_the_thief(_: object, command: WriteResources) -> Any:
        for spec in (b'{"description":"changed"}', b"{}"):
            await propose(WriteResources((ResourceWrite(kind, name, spec),)))
        return await propose(command)

    monkeypatch.setattr(type(proposer), "propose", propose_after_the_thief)
    monkeypatch.setattr("node.resources.service.RETRY_SECONDS", 0)
    assert (await secured.admin.client.delete(path)).status_code == 200
    assert await secured.services.read(lambda txn: get_resource(txn, kind, name)) is None
