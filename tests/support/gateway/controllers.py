"""Gives controllers a real metadata service and a real watch inside the test process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, cast

from consensus.errors import LogUnavailable
from consensus.replica import Replica
from consensus.system import clock
from node.features.loaded import KIND_CATALOG
from node.management.controllers import ControllerContext, create_context
from node.metadata.progress import LeaderStatus, Progress
from node.metadata.rpc import MetadataClient
from node.metadata.service import MetadataService
from node.metadata.watch import StateWatch
from tests.support.waiting import until

if TYPE_CHECKING:
    from tests.support.management import ManagedNode

WATCH_INTERVAL_SECONDS = 0.002

# The section `cluster` of a node that acts as a member. Its files and the other member do not exist.
MEMBER_SETTINGS = {"id": "c" * 32, "members": ["eu-1=127.0.0.1:1", "us-1=127.0.0.1:2"]}


class CaughtUpService(MetadataService):
    """The metadata service of a standalone replica that has replayed its log."""

    @property
    def caught_up(self) -> bool:
        return True


def metadata_of(replica: Replica) -> MetadataClient:
    """Return the replica's service in place of a client. It has the same methods for proposing, syncing and waiting."""
    return cast(MetadataClient, CaughtUpService(replica))


def watching(replica: Replica, state_dir: Path) -> aclosing[StateWatch]:
    """Return a context manager for a watch on a standalone replica."""
    return aclosing(StateWatch(metadata_of(replica), state_dir, WATCH_INTERVAL_SECONDS))


def controller_context(api: ManagedNode, name: str = "audit") -> ControllerContext:
    """Return the context of a controller that runs on the node, whose clock is in sync."""
    context = create_context(
        api.services.config,
        read_local=api.services.read,
        metadata=metadata_of(api.node.replica),
        state_watch=api.node.state_watch,
        cluster=api.services.cluster,
        blobs=api.node.blobs,
        uploads=api.node.uploads,
        is_clock_in_sync=lambda: asyncio.sleep(0, True),
        kinds=KIND_CATALOG,
        started_ms=clock.wall_ms(),
    )
    return replace(context, name=name, proposer=api.services.proposer)


@asynccontextmanager
async def in_background(job: Awaitable[None]) -> AsyncIterator[asyncio.Future[None]]:
    """Run a job during the block. If the job has failed, its error is raised at the end of the block."""
    task = asyncio.ensure_future(job)
    try:
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


LEADING = LeaderStatus(term=1, leader="eu-1", caught_up=True)


@dataclass
class FakeMetadata:
    """A metadata server that always reports progress. It does not respond while `current` is None."""

    current: LeaderStatus | None = LEADING
    polls: int = 0
    syncs: int = 0

    async def next_progress(self, seen: Progress | None, *, resources_only: bool = False) -> Progress:
        self.polls += 1
        if self.current is None:
            raise LogUnavailable("no response")
        return Progress(self.polls, self.current)

    async def sync(self) -> int:
        self.syncs += 1
        return 0

    async def wait_for_polls(self) -> None:
        """Wait until progress has been reported so often that the controllers have had time to react."""
        target = self.polls + 10
        await until(lambda: self.polls >= target)
