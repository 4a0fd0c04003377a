"""Tests for the fetches that the placement controller plans as images are pushed."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import apsw
import pytest

from consensus.model.manifest import OCI_INDEX, OCI_MANIFEST
from consensus.model.members import Member, Membership, Role
from consensus.model.names import Digest, StoreId
from consensus.model.policy import MIN_BYTES_PER_SECOND, BandwidthLimit, ReplicationPolicy, ReplicationRule
from consensus.model.projects import project_of
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.cluster import MEMBERSHIP_KIND
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node import pace
from node.metadata.progress import LeaderStatus, Progress
from node.metadata.watch import StateWatch
from node.replicator import policy as policy_controller
from node.replicator.policy import PolicyController
from node.replicator.prefetch import Prefetcher
from node.storage.filesystem import FilesystemStore
from replication.fetch.ratelimit import UNLIMITED, BandwidthLimiter
from replication.fetch.sources import Priority
from replication.placement import scan
from replication.placement.backlog import Backlog
from tests.support.consensus.manifests import APP, apply_image, apply_manifest
from tests.support.consensus.policies import prefetch_rules
from tests.support.consensus.state_node import StateNode
from tests.support.content import typed_digest
from tests.support.gateway.policy import replace_policy
from tests.support.replication.fetching import FakeConsumer
from tests.support.storage.file_stores import add_blob
from tests.support.virtual_time import on_virtual_time_with_threads
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

OLD = ReplicationRule(name="old", repositories=("**",), tags=("old*",), regions=("us",))
URGENT = ReplicationRule(name="urgent", repositories=("**",), tags=("v*",), regions=("us",), priority=100)
POLICY = ReplicationPolicy(rules=(OLD, URGENT), prefetch=prefetch_rules("**"))


@dataclass
class RegionNode:
    """A node in the region us.

    A read of the state fails if its number, counting from 0 for the next read, is in the set of failing reads. The node
    is partitioned while `caught_up` is false.
    """

    node: StateNode
    store: FilesystemStore
    directory: Path
    caught_up: bool = True
    failing_reads: set[int] = field(default_factory=set)
    limiter: BandwidthLimiter = field(default_factory=BandwidthLimiter)

    def __post_init__(self) -> None:
        prefetcher = Prefetcher("us", self.directory / "pull-model", self.store)
        config = SimpleNamespace(node=SimpleNamespace(name="us-1", region="us"), data=self.directory)
        self.controller = PolicyController(config, self.store, self.limiter, prefetcher, self.get_status)

    async def get_status(self) -> RegionNode:
        return self

    def read[T](self, function: Callable[[ReadTxn], T]) -> Awaitable[T]:
        async def run() -> T:
            fails, self.failing_reads = 0 in self.failing_reads, {number - 1 for number in self.failing_reads}
            if fails:
                raise apsw.IOError("disk I/O error")
            return self.node.views.read_blocking(function)

        return run()

    async def plan(self) -> None:
        await self.controller._plan(lambda: None, self.read)

    async def fetch_planned(self, *contents: bytes) -> list[Digest]:
        """Plan and fetch repeatedly, and return the planned digests in order. Only blobs in `contents` are stored."""
        planned = []
        available = {typed_digest(content): content for content in contents}
        for _ in range(20):
            await self.plan()
            while request := self.controller.next():
                planned.append(request.digest)
                if stored := request.digest in available:
                    add_blob(self.store, available[request.digest])
                self.controller.on_finished(request.digest, stored=stored)
        return planned


@pytest.fixture
def us(tmp_path: Path) -> Iterator[RegionNode]:
    store = FilesystemStore.at(tmp_path / "blobs", store_id=StoreId("c" * 32), min_free_bytes=0)
    with closing(StateNode(tmp_path / "state")) as node, closing(store):
        node.apply(replace_policy(node.views, POLICY))
        yield RegionNode(node, store, tmp_path)


async def test_edge_fetches_what_the_rules_require_only_once_it_is_a_learner(us: RegionNode) -> None:
    def set_role(role: Role) -> None:
        membership = Membership("c", 1, (Member("us-1", "id", "us").with_role(role),))
        us.node.apply(WriteResources((ResourceWrite(MEMBERSHIP_KIND, "cluster", membership.encode()),)))

    set_role("edge")
    apply_image(us.node, b"one", "v1")
    assert await us.fetch_planned(b"one", b"layer") == []
    set_role("learner")
    assert {*await us.fetch_planned(b"one", b"layer")} == {typed_digest(b"one"), typed_digest(b"layer")}


async def test_urgent_blobs_overtake_already_planned_ones(us: RegionNode) -> None:
    await us.plan()
    old = [{"mediaType": "application/x", "digest": str(typed_digest(b"%d" % at)), "size": 2} for at in range(9)]
    apply_manifest(us.node, OCI_MANIFEST, {"config": old[0], "layers": old[1:]}, "old")
    await us.plan()
    started = us.controller.next()
    assert started
    apply_image(us.node, b"urgent", "v1")
    await us.plan()
    planned = [request.digest for request in iter(us.controller.next, None)]
    assert {*planned[:2]} == {typed_digest(b"urgent"), typed_digest(b"layer")}
    assert len({started.digest, *planned}) == len(planned) + 1 == 11


async def test_urgent_blobs_displace_others_which_are_fetched_later(us: RegionNode) -> None:
    await us.plan()
    us.controller._backlog = Backlog(capacity=4)
    old = [b"%d" % at for at in range(20)]
    for content in old:
        apply_image(us.node, content, f"old{content.decode()}")
    await us.plan()
    apply_image(us.node, b"urgent", "v1")
    await us.plan()
    assert not us.controller.report.complete
    planned = await us.fetch_planned(*old, b"urgent", b"layer")
    assert {*planned[:2]} == {typed_digest(b"urgent"), typed_digest(b"layer")}
    assert {*planned[2:]} == {typed_digest(content) for content in old}
    assert us.controller.report.complete


async def test_image_that_exceeds_the_backlog_is_fetched_completely(us: RegionNode) -> None:
    await us.plan()
    us.controller._backlog = Backlog(capacity=4)
    contents = [b"%d" % at for at in range(10, 30)]
    blobs = [{"digest": str(typed_digest(content)), "size": 2} for content in contents]
    apply_manifest(us.node, OCI_MANIFEST, {"config": blobs[0], "layers": blobs[1:]}, "v1")
    assert sorted(await us.fetch_planned(*contents)) == sorted(map(typed_digest, contents))
    assert us.controller.report.complete


async def test_index_with_too_many_blobs_is_planned_one_child_at_a_time(
    us: RegionNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan, "MAX_BLOBS", 3)
    contents = [b"%d" % at for at in range(6)]
    children = [{"digest": str(apply_image(us.node, content)), "size": 2} for content in contents]
    assert await us.fetch_planned() == []
    apply_manifest(us.node, OCI_INDEX, {"manifests": children}, "v1")
    assert {*await us.fetch_planned(*contents, b"layer")} == {*map(typed_digest, (*contents, b"layer"))}
    assert us.controller.report.complete


@pytest.mark.parametrize("number", range(3))
async def test_failed_state_read_loses_no_work(us: RegionNode, number: int) -> None:
    """The three reads find the new manifests, the prefetch candidates, and the locations of the next blobs."""
    await us.plan()
    apply_image(us.node, b"image", "v1")
    us.failing_reads = {number}
    with pytest.raises(apsw.IOError):
        await us.plan()
    assert {*await us.fetch_planned(b"image", b"layer")} == {typed_digest(b"image"), typed_digest(b"layer")}


async def test_rescan_finds_deleted_blob(us: RegionNode) -> None:
    await us.plan()
    apply_image(us.node, b"image", "v1")
    await us.fetch_planned(b"image", b"layer")
    us.store.path(typed_digest(b"image")).unlink()
    assert await us.fetch_planned() == []
    us.controller.request_rescan()
    assert await us.fetch_planned(b"image") == [typed_digest(b"image")]


async def test_policy_change_schedules_second_scan_for_late_deletions(
    us: RegionNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = clock.monotonic()
    monkeypatch.setattr(clock, "monotonic", lambda: now)
    apply_image(us.node, b"image", "v1")
    assert len(await us.fetch_planned(b"image", b"layer")) == 2
    us.node.apply(replace_policy(us.node.views, ReplicationPolicy(rules=(URGENT,))))
    assert await us.fetch_planned() == []
    us.store.path(typed_digest(b"image")).unlink()
    now += policy_controller.POLICY_CHANGE_RESCAN_SECONDS - 1
    assert await us.fetch_planned() == []
    now += 1
    assert await us.fetch_planned(b"image") == [typed_digest(b"image")]


async def test_unreadable_blob_does_not_block_others(us: RegionNode) -> None:
    await us.plan()
    path = us.store.path(typed_digest(b"layer"))
    path.symlink_to(path)  # Accessing the path fails, as on a damaged disk.
    apply_image(us.node, b"image", "v1")
    assert {*await us.fetch_planned(b"image")} == {typed_digest(b"image"), typed_digest(b"layer")}
    assert us.store.contains(typed_digest(b"image"))


async def test_image_delayed_by_partition_counts_as_late(us: RegionNode, monkeypatch: pytest.MonkeyPatch) -> None:
    rule = ReplicationRule(name="soon", repositories=("**",), regions=("us",), deadline_seconds=60)
    us.node.apply(replace_policy(us.node.views, ReplicationPolicy(rules=(rule,))))

    def images() -> tuple[int, int]:
        (slo,) = us.controller.report.slos
        return slo.hour.images, slo.hour.late

    await us.plan()
    apply_image(us.node, b"one", "v1")
    await us.fetch_planned(b"one", b"layer")
    assert images() == (1, 0)
    us.caught_up = False
    await us.plan()
    later = clock.wall_ms() + 61_000
    monkeypatch.setattr(clock, "wall_ms", lambda: later)
    await us.plan()
    us.caught_up = True
    apply_image(us.node, b"two", "v2")  # The node learns of this push only after the partition.
    await us.fetch_planned(b"two")
    assert images() == (2, 1)


@on_virtual_time_with_threads
async def test_planning_is_throttled_when_every_fetch_is_skipped(us: RegionNode) -> None:
    """Each round pushes another image, so there is always more work."""
    plans = 0

    def skip_all() -> None:
        nonlocal plans
        plans += 1
        while request := us.controller.next():
            us.controller.on_finished(request.digest, stored=False, tried=False)
        apply_image(us.node, b"%d" % plans, f"v{plans}")

    def read_slowly[T](function: Callable[[ReadTxn], T]) -> Awaitable[T]:
        async def run() -> T:
            await asyncio.sleep(0.02)
            return await us.read(function)

        return run()

    await us.plan()
    apply_image(us.node, b"first", "v0")
    with suppress(TimeoutError):
        async with asyncio.timeout(2):
            await us.controller._plan_loop(skip_all, read_slowly)
    assert 0 < plans <= 2 / pace.PLACEMENT_STEP.pause_after(3 * 0.02)


class ListedStore(FilesystemStore):
    """A store with an old listing, like a bucket whose next listing never ends."""

    stores_locally = False
    listing: frozenset[Digest] = frozenset()

    async def renew_listing(self) -> None:
        await asyncio.Event().wait()

    def was_listed(self, digest: Digest) -> bool:
        return digest in self.listing


async def test_rules_neither_wait_for_a_listing_nor_trust_it_for_new_pushes(us: RegionNode) -> None:
    with closing(ListedStore.at(us.directory / "listed", store_id=us.store.store_id, min_free_bytes=0)) as store:
        region = RegionNode(us.node, store, us.directory)
        apply_image(us.node, b"one", "v1")
        assert {*await region.fetch_planned(b"one", b"layer")} == {typed_digest(b"one"), typed_digest(b"layer")}

        store.listing = frozenset({typed_digest(b"layer")})
        store.path(typed_digest(b"layer")).unlink()
        apply_image(us.node, b"two", "v2")  # This image has the same layer.
        assert {*await region.fetch_planned(b"two", b"layer")} == {typed_digest(b"two"), typed_digest(b"layer")}

        store.path(typed_digest(b"one")).unlink()  # The listing lacks both images, but the store has the second.
        us.node.apply(replace_policy(us.node.views, ReplicationPolicy(rules=(URGENT,))))
        assert await region.fetch_planned(b"one") == [typed_digest(b"one")]


class HangingStore(FilesystemStore):
    """A store that hangs, like an unresponsive bucket."""

    async def is_maintainer(self) -> bool:
        await asyncio.Event().wait()
        return True


async def test_bandwidth_limits_update_while_store_hangs(us: RegionNode) -> None:
    with closing(HangingStore.at(us.directory / "away", store_id=us.store.store_id, min_free_bytes=0)) as store:
        region = RegionNode(us.node, store, us.directory)
        server = AsyncMock()
        server.next_progress.side_effect = (Progress(applied, LeaderStatus()) for applied in itertools.count())
        watch = StateWatch(server, us.directory / "state")
        running = asyncio.create_task(region.controller.run(lambda: None, watch))
        await until(lambda: server.next_progress.called)
        us.node.apply(
            replace_policy(
                us.node.views,
                ReplicationPolicy(limits=(BandwidthLimit(bytes_per_second=MIN_BYTES_PER_SECOND),)),
            )
        )
        await until(
            lambda: region.limiter.max_slice_bytes(FakeConsumer(Priority.ON_DEMAND), store.store_id) != UNLIMITED
        )
        running.cancel()
        await asyncio.wait([running])
        await watch.aclose()


async def test_load_limits_applies_policy_before_first_fetch(us: RegionNode) -> None:
    await RegionNode(
        us.node, us.store, us.directory / "new"
    ).controller.load_limits()  # The state database does not exist yet.
    await us.controller.load_limits()
    assert us.limiter.max_slice_bytes(FakeConsumer(Priority.ON_DEMAND), us.store.store_id) == UNLIMITED
    us.node.apply(
        replace_policy(
            us.node.views, ReplicationPolicy(limits=(BandwidthLimit(bytes_per_second=MIN_BYTES_PER_SECOND),))
        )
    )
    await us.controller.load_limits()
    assert us.limiter.max_slice_bytes(FakeConsumer(Priority.ON_DEMAND), us.store.store_id) < MIN_BYTES_PER_SECOND


async def test_rule_of_a_project_scans_only_that_project(us: RegionNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan, "BATCH_SIZE", 2)
    contents = [b"%d" % number for number in range(5)]
    for content in contents:
        apply_image(us.node, content)
    assert await us.fetch_planned() == []
    backlog = us.controller._backlog

    project = project_of(APP.value)
    spec = b'{"repositories":["%b/**"],"regions":["us"]}' % project.encode()
    us.node.apply(WriteResources((ResourceWrite("ReplicationRule", f"{project}/own", spec),)))
    monkeypatch.setattr(PolicyController, "_adopt_policy", None)
    await us.plan()
    assert not us.controller.report.complete
    assert {*await us.fetch_planned(*contents, b"layer")} == {*map(typed_digest, (*contents, b"layer"))}
    assert us.controller._backlog is backlog
    assert us.controller.report.complete
    assert us.controller.report.policy == us.node.views.read_blocking(ReadTxn.policy).version
