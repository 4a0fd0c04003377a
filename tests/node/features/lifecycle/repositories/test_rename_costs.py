"""The work of a rename depends neither on the tags that no rule protects, nor on the replication rules."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from pathlib import Path

import pytest

from consensus.model.rules import TagRule
from consensus.state.read import view
from tests.support.management import ManagedNode, document, managed_node, problems
from tests.support.work.steps import record_calls


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(tmp_path) as node:
        yield node


async def push(api: ManagedNode, tags: Iterable[str]) -> None:
    for tag in tags:
        await api.node.push_image("team/app", tag)


async def test_only_the_tags_that_may_be_immutable_are_checked(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    rule = {"repositories": ["team/**"], "immutable": ["v1*", "v1.2*", "stable"], "except_tags": ["*-rc"]}
    await api.apply(document("TagRule", "releases", rule))
    await push(api, ["build-1", "stable-1", "v0", "v1.2-rc", "v2"])

    checks = record_calls(monkeypatch, TagRule, "protects")
    await api.post("/repository-renames/team/app", target="team/new", dry_run=True)
    assert [tag for _, tag in checks] == ["stable-1", "v1.2-rc"]

    await push(api, ["stable"])
    response = await api.client.post("/repository-renames/team/app", json={"target": "team/new"})
    assert "stable" in problems(response, 409)[""]


async def test_the_replication_policy_is_not_built_again(api: ManagedNode) -> None:
    await api.apply(document("ReplicationRule", "all", {"repositories": ["**"], "regions": ["eu"]}))
    await push(api, ["v1"])
    before = api.services.state.read_blocking(view.ReadTxn.policy)

    await api.post("/repository-renames/team/app", target="team/new")
    after = api.services.state.read_blocking(view.ReadTxn.policy)
    assert after.version > before.version
    assert after.policy is before.policy
