"""Tests of residency enforcement, which removes blobs that were stored in a region before a rule denied them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager
from unittest.mock import Mock

import pytest

from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import DurabilityRule, ReplicationPolicy, ReplicationRule, ResidencyRule
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system import clock
from node.cluster.client import ClusterClient
from node.cluster.keeping import keep
from node.features.placement.residency.enforcer import ResidencyEnforcer
from node.management.controllers import create_context
from node.metadata.watch import StateWatch
from replication.peers.messages import PeerRequest, PeerRequester, PeerResponse
from replication.stores import StoreFailed
from tests.support.gateway.cluster import REPOSITORY, ClusterNode, InProcessCluster, set_roles
from tests.support.gateway.controllers import in_background
from tests.support.gateway.policy import write_grace_period
from tests.support.gateway.replication import blob_locations, copy_requests, set_policy, three_regions
from tests.support.http_server import on_uvloop
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

OTHER = "hr/payroll"


def deny_in_eu(*repositories: str, copies: int = 1, **fields: object) -> ReplicationPolicy:
    """Return a policy that denies these repositories in `eu` and requires `copies` regions for every push."""
    residency = (ResidencyRule(repositories=repositories, allowed_regions=("us", "ap", "sa")),)
    durable = (
        (DurabilityRule(repositories=("**",), copies=copies, wait_on_push=True, deadline_seconds=1),)
        if copies > 1
        else ()
    )
    return ReplicationPolicy(residency=residency, durability=durable, **fields)


class InterceptingPeers:
    """A peer client that runs a callback just before it returns the response to the first copy request."""

    def __init__(self, peers: PeerRequester, callback: Callable[[], Awaitable[object]]) -> None:
        self._peers = peers
        self._callback: Callable[[], Awaitable[object]] | None = callback

    async def request(self, member: str, request: PeerRequest) -> PeerResponse:
        answer = await self._peers.request(member, request)
        if request.target == keep.path and self._callback:
            callback, self._callback = self._callback, None
            await callback()
        return answer


@asynccontextmanager
async def run_enforcer(
    node: ClusterNode, callback: Callable[[], Awaitable[object]] | None = None, default_copies: int = 1
) -> AsyncIterator[None]:
    """Run the node's residency enforcer, with short rounds, for the duration of the block."""
    await node.management.proposer.propose(write_grace_period(0.2, default_copies=default_copies))
    members = node.services.cluster
    if callback:
        assert members._peers
        members = ClusterClient(node.services.this_member, members.others, InterceptingPeers(members._peers, callback))
    async with aclosing(StateWatch(node.management.metadata, node.directory / "state")) as state_watch:
        context = create_context(
            node.management.config,
            read_local=node.management.read,
            metadata=node.management.metadata,
            state_watch=state_watch,
            cluster=members,
            blobs=node.blobs,
            uploads=Mock(),
            is_clock_in_sync=Mock(),
            started_ms=0,
            kinds=Mock(),
        )
        async with in_background(ResidencyEnforcer(context).run()):
            yield


@pytest.fixture
def advance_wall_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Advance the wall clock, so that new blobs appear older than the longest wait of a durable push."""
    now_ms = clock.wall_ms
    monkeypatch.setattr(clock, "wall_ms", lambda: now_ms() + 120_000)


async def push(nodes: Sequence[ClusterNode], content: bytes, repository: str = REPOSITORY) -> Digest:
    """Push the blob to the first node, record its location on the other nodes, and return its digest."""
    digest = Digest.parse(await nodes[0].push(content, repository))
    for other in nodes[1:]:
        await other.record_blob_fact(BlobDescriptor(digest, len(content)), nodes[0].store_id, repository=repository)
    return digest


@pytest.mark.usefixtures("advance_wall_clock")
@pytest.mark.parametrize("copies", [2, 3])
@on_uvloop
async def test_denied_blob_is_removed_once_enough_other_regions_have_it(cluster: InProcessCluster, copies: int) -> None:
    """If there are fewer other regions than required copies, a copy in each of them is enough."""
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        content = b"required in %d regions" % copies
        digest = await push((eu, us, ap), content)
        await us.push(content)
        await eu.record_blob(content, us.store_id)
        await ap.record_blob(content, us.store_id)
        await set_policy((eu, us, ap), deny_in_eu("team/*", copies=copies))
        async with run_enforcer(eu):
            await until(lambda: not eu.blobs.contains(digest))
        assert blob_locations(eu, content) == {us.store_id, ap.store_id}
        assert ap.blobs.contains(digest)


@pytest.mark.usefixtures("advance_wall_clock")
@on_uvloop
async def test_denied_blob_is_kept_while_unreachable_member_needs_a_copy(cluster: InProcessCluster) -> None:
    cluster.add("sa").listener.close()
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        await set_roles((eu, us, ap), sa="voter")
        content = b"required in an unreachable region"
        await push((eu, us, ap), content)
        await set_policy((eu, us, ap), deny_in_eu("team/*", copies=3))
        async with run_enforcer(eu):
            await until(lambda: {us.store_id, ap.store_id} < blob_locations(eu, content) and copy_requests(us) > 5)
        assert eu.store_id in blob_locations(eu, content)


@on_uvloop
async def test_denied_blob_gets_its_default_copies_before_it_is_removed(cluster):
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        digest = await push((eu, us, ap), b"needs two other stores")
        await set_policy((eu, us, ap), deny_in_eu("team/*"))
        async with run_enforcer(eu, default_copies=2):
            await until(lambda: not eu.blobs.contains(digest))
        assert blob_locations(eu, b"needs two other stores") == {us.store_id, ap.store_id}


@on_uvloop
async def test_corrupt_copy_is_repaired_before_the_denied_one_is_removed(cluster):
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        content = b"rots in the allowed region"
        digest = await push((eu, us, ap), content)
        await us.push(content)
        await eu.record_blob(content, us.store_id)
        us.blobs.path(digest).write_bytes(content.upper())
        await set_policy((eu, us, ap), deny_in_eu("team/*"))
        async with run_enforcer(eu):
            await until(lambda: not eu.blobs.contains(digest))
        assert us.blobs.path(digest).read_bytes() == content


@on_uvloop
async def test_blob_is_kept_if_rule_is_lifted_during_copy_request(cluster: InProcessCluster) -> None:
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        retained = await push((eu, us, ap), b"may be there again")
        removed = await push((eu, us, ap), b"still may not", OTHER)
        for content, repository in ((b"may be there again", REPOSITORY), (b"still may not", OTHER)):
            await us.push(content, repository)
        await set_policy((eu, us, ap), deny_in_eu("team/*", "hr/*"))
        async with run_enforcer(eu, lambda: set_policy((eu, us, ap), deny_in_eu("hr/*"))):
            await until(lambda: not eu.blobs.contains(removed))
        assert eu.store_id in blob_locations(eu, b"may be there again")
        assert eu.blobs.contains(retained)


@on_uvloop
async def test_blob_deleted_during_copy_request_is_not_relinked(cluster: InProcessCluster) -> None:
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        deleted = await push((eu, us, ap), b"deleted")
        removed = await push((eu, us, ap), b"goes")
        for content in (b"deleted", b"goes"):
            await us.push(content)
        await set_policy((eu, us, ap), deny_in_eu("team/*"))

        async def delete() -> None:
            assert (await eu.client.delete(f"/v2/{REPOSITORY}/blobs/{deleted}")).status_code == 202

        async with run_enforcer(eu, delete):
            await until(lambda: not eu.blobs.contains(removed))
        assert not eu.registry._views.read_blocking(lambda txn: txn.blob(RepositoryName(REPOSITORY), deleted))


@on_uvloop
async def test_enforcer_tries_another_region_when_first_is_full(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        monkeypatch.setattr(us.blobs, "_min_free_bytes", 1 << 60)
        digest = await push((eu, us, ap), b"finds room elsewhere")
        first = ReplicationRule(name="us-first", repositories=("team/*",), regions=("us",))
        await set_policy((eu, us, ap), deny_in_eu("team/*", rules=(first,)))
        async with run_enforcer(eu):
            await until(lambda: not eu.blobs.contains(digest))
        assert blob_locations(eu, b"finds room elsewhere") == {ap.store_id}


@pytest.mark.usefixtures("advance_wall_clock")
@on_uvloop
async def test_copy_requests_are_batched_across_repositories(cluster: InProcessCluster) -> None:
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        contents = {f"team/{number}": b"%d" % number for number in range(9)}
        digests = [await push((eu, us, ap), content, name) for name, content in contents.items()]
        for name, content in contents.items():
            await us.push(content, name)
        await set_policy((eu, us, ap), deny_in_eu("team/*"))
        async with run_enforcer(eu):
            await until(lambda: not any(map(eu.blobs.contains, digests)))
        assert [blob_locations(eu, content) for content in contents.values()] == [{us.store_id}] * len(contents)
        assert copy_requests(us) < len(contents) / 2


@on_uvloop
async def test_enforcer_does_not_query_store_for_allowed_blobs(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every request to a bucket costs money."""
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        removed, _ = await push((eu, us, ap), b"goes"), await push((eu, us, ap), b"stays", OTHER)
        queried, original_older_than = set[Digest](), eu.blobs.older_than

        def recording_older_than(digests: Iterable[Digest], cutoff: float) -> list[Digest]:
            queried.update(batch := [*digests])
            return original_older_than(batch, cutoff)

        monkeypatch.setattr(eu.blobs, "older_than", recording_older_than)
        await set_policy((eu, us, ap), deny_in_eu("team/*"))
        async with run_enforcer(eu):
            await until(lambda: not eu.blobs.contains(removed))
        assert queried == {removed}


@on_uvloop
async def test_failed_removal_does_not_block_other_blobs(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with three_regions(cluster, ReplicationPolicy()) as (eu, us, ap):
        stuck, *others = [await push((eu, us, ap), b"%d" % number) for number in range(5)]
        remove_old = eu.blobs.remove_older_than

        def remove_others(digests: Iterable[Digest], cutoff: float) -> int:
            if stuck in (batch := [*digests]):
                raise StoreFailed("injected failure")
            return remove_old(batch, cutoff)

        monkeypatch.setattr(eu.blobs, "remove_older_than", remove_others)
        await set_policy((eu, us, ap), deny_in_eu("team/*"))
        async with run_enforcer(eu):
            await until(lambda: not any(map(eu.blobs.contains, others)))
            await until(lambda: "blob_delete_failed" in caplog.text)
            assert eu.blobs.contains(stuck)
            monkeypatch.setattr(eu.blobs, "remove_older_than", remove_old)
            await until(lambda: not eu.blobs.contains(stuck))
