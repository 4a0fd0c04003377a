"""The progress that `meridian image replicate` polls must not rest on outdated residency rules."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest

from chaos.harness.images import IMAGE_MANIFEST
from consensus.model.names import RepositoryName
from consensus.model.policy import ReplicationPolicy, ResidencyRule
from consensus.state.read.view import ReadTxn
from node.errors import StateUnconfirmed
from node.features.placement.replication.status import ReplicationStatus
from node.metadata.background_reads import LocalReader
from node.metadata.lease_reads import ReadOptions, read_options
from tests.support.content import typed_digest
from tests.support.gateway.policy import replace_policy
from tests.support.lifecycle.webhooks import put_blob, put_manifest
from tests.support.management import ManagedNode, managed_node
from tests.support.replication.platforms import image_of

IMAGE = image_of(b"config")
ALLOW_EU = ReplicationPolicy()
DENY_EU = ReplicationPolicy(residency=(ResidencyRule(repositories=("team/*",), denied_regions=("eu",)),))


@pytest.fixture
async def api(data_dir: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(data_dir) as node:
        await put_blob(node, b"config")
        await put_manifest(node, IMAGE, "v1", IMAGE_MANIFEST)
        yield node


async def set_policy(api: ManagedNode, policy: ReplicationPolicy) -> None:
    await api.services.proposer.propose(replace_policy(api.node.state_reader, policy))


async def state(api: ManagedNode, read: LocalReader, *, strict: bool = True) -> str:
    """Return the image's state by digest, on a node whose linearizable reads are made by `read`."""
    read_options.set(ReadOptions(strict=strict))
    status = ReplicationStatus(replace(api.services, read=cast(Any, read)))
    (member,) = (await status.image(RepositoryName("team/app"), typed_digest(IMAGE))).members
    return member.state


@pytest.mark.parametrize(("old", "new", "expected"), [(ALLOW_EU, DENY_EU, "denied"), (DENY_EU, ALLOW_EU, "complete")])
async def test_lagging_member_catches_up_first(
    api: ManagedNode, old: ReplicationPolicy, new: ReplicationPolicy, expected: str
) -> None:
    async def catch_up_and_read(query: Callable[[ReadTxn], Any]) -> Any:
        await set_policy(api, new)
        return await api.services.read(query)

    await set_policy(api, old)
    assert await state(api, catch_up_and_read) == expected


async def test_member_without_a_quorum_reports_blobs_but_confirms_no_denial(api: ManagedNode) -> None:
    async def refuse(_: Callable[[ReadTxn], Any]) -> Any:
        raise StateUnconfirmed("no quorum")

    assert await state(api, refuse) == "complete"

    await set_policy(api, DENY_EU)
    assert await state(api, refuse, strict=False) == "denied"
    with pytest.raises(StateUnconfirmed):
        await state(api, refuse)
