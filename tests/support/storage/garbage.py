"""The parts of a node that garbage collection and eviction need: a log, a state and a blob store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from functools import partial
from pathlib import Path

from consensus.model.names import Digest
from consensus.proposer import Proposer
from consensus.replica import Replica
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.read.view import StateReader
from consensus.system import clock
from node.cluster.client import ClusterClient
from node.cluster.this_member import ThisMember
from node.config.schema import Config, NodeConfig
from node.features.loaded import KIND_CATALOG
from node.features.placement.gc.collector import GarbageCollector
from node.features.placement.gc.controller import CONTROLLER
from node.management.controllers import ControllerContext, create_context
from node.metadata.consistency import StandaloneConsistency
from node.metadata.watch import StateWatch
from tests.support.gateway.controllers import WATCH_INTERVAL_SECONDS, metadata_of
from tests.support.gateway.policy import write_grace_period
from tests.support.registries import APP, standalone_replica
from tests.support.storage.buckets import BucketStores
from tests.support.storage.file_stores import FileStores
from tests.support.storage.suite import push

AsyncPredicate = Callable[[], Awaitable[bool]]


async def always() -> bool:
    return True


class StoreWithLog:
    """A blob store, and the standalone log and state that record its blobs."""

    def __init__(self, directory: Path, replica: Replica, views: StateReader, files: FileStores | BucketStores) -> None:
        self._directory = directory
        self.stores = files.stores
        self.log = Proposer(replica, "test")
        self.replica = replica
        self.views = views
        self.state_watch = StateWatch(metadata_of(replica), directory / "state", WATCH_INTERVAL_SECONDS)
        self.store = files.store()

    async def push(self, *contents: bytes) -> list[Digest]:
        """Store blobs and record them in the repository `APP`. No manifest refers to them."""
        stores = self.stores()
        digests = [await push(stores, content) for content in contents]
        facts = tuple(BlobDescriptor(digest, len(content)) for digest, content in zip(digests, contents, strict=True))
        await self.log.propose(RecordBlobs(APP, self.store.store_id, facts))
        return digests

    def has(self, digest: Digest) -> bool:
        """Return whether the repository has the blob."""
        return self.views.read_blocking(lambda txn: txn.blob(APP, digest)) is not None

    @asynccontextmanager
    async def collecting(
        self, keep_seconds: float, is_clock_in_sync: AsyncPredicate = always
    ) -> AsyncIterator[Callable[[], int]]:
        """Run the leader's garbage collection controller and the node's garbage collector.

        Yield a function that returns how many rounds both of them have started.
        """
        await self.log.propose(write_grace_period(keep_seconds))
        rounds = {"controller": 0, "collector": 0}

        async def count_round(job: str) -> bool:
            rounds[job] += 1
            return await is_clock_in_sync()

        collector = GarbageCollector(self._controller_context(partial(count_round, "collector")))
        context = self._controller_context(partial(count_round, "controller"))
        tasks = [asyncio.create_task(collector.run()), asyncio.ensure_future(CONTROLLER.run(context))]
        try:
            yield lambda: min(rounds.values())
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        for task in tasks:
            if not task.cancelled():
                task.result()

    def _controller_context(self, is_clock_in_sync: AsyncPredicate) -> ControllerContext:
        config = Config(node=NodeConfig(data_dir=str(self._directory)))
        this_member = ThisMember("test", "eu", state=self._directory / "state", blobs=self.store, replicator=None)
        cluster = ClusterClient(this_member, (), None)
        return create_context(
            config,
            read_local=StandaloneConsistency(self.views).read,
            metadata=metadata_of(self.replica),
            state_watch=self.state_watch,
            cluster=cluster,
            blobs=self.store,
            uploads=self.stores().uploads,
            is_clock_in_sync=is_clock_in_sync,
            kinds=KIND_CATALOG,
            started_ms=clock.wall_ms(),
        )


@asynccontextmanager
async def store_with_log(
    directory: Path, disk: Path | None = None, bucket: BucketStores | None = None
) -> AsyncIterator[StoreWithLog]:
    """Yield a store and its log. The blobs are in `bucket`, on `disk`, or by default in `directory`."""
    with bucket or FileStores(disk or directory) as files:
        async with standalone_replica(directory) as (replica, views):
            store = StoreWithLog(directory, replica, views, files)
            async with aclosing(store.state_watch):
                yield store
