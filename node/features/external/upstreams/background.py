"""The cache's work that no pull waits for. It runs beside the jobs, in a node's first gateway."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

from consensus.model.names import Digest, RepositoryName
from consensus.proposer import current_actor
from consensus.state.commands.base import Actor
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.errors import RegistryError
from node.features.external.upstreams import queries
from node.features.external.upstreams.direct import RouteClients
from node.features.external.upstreams.kinds import ACTOR, UPSTREAM_KIND, route_of, upstream_routes
from node.features.external.upstreams.removal import Eviction
from node.features.external.upstreams.space import CacheSpace
from node.management.hooks import HookContext
from node.management.reads import read_in_background
from node.management.services import Services
from node.metadata.jobs import run_with_restarts
from node.metadata.watch import StateWatch
from node.registry.mirrored import MIRROR_KIND, all_mirrors, mirrors_of

ROUND_SECONDS = 5.0
RETRY_SECONDS = 60.0  # After an index could not be completed.

log = logging.getLogger(__name__)


@asynccontextmanager
async def running_background_work(
    context: HookContext, clients: RouteClients, space: CacheSpace
) -> AsyncIterator[None]:
    """Run the background work for the duration of the block."""
    services = context.services()
    evict = partial(_keep_space_free, services, context.state_watch, space, Eviction(services, clients, space))
    complete = partial(MirroredIndexes(services).run, context.state_watch)
    jobs = {"cache-eviction": evict, "mirrored-indexes": complete}
    tasks = [asyncio.create_task(run_with_restarts(name, job), name=name) for name, job in jobs.items()]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _keep_space_free(services: Services, watch: StateWatch, space: CacheSpace, eviction: Eviction) -> None:
    """Evict cached images whenever a download or a push has left too little space, until cancelled."""
    current_actor.set(Actor(ACTOR))
    changes = watch.subscribe(UPSTREAM_KIND)
    while True:
        if not services.state.read_resources(upstream_routes):
            await changes.wait()
            continue

        space.is_low.clear()
        await eviction.run_round()
        if await space.missing_bytes():  # Each download would otherwise repeat the search.
            await asyncio.sleep(ROUND_SECONDS)
            continue
        with suppress(TimeoutError):
            async with asyncio.timeout(ROUND_SECONDS):
                await space.is_low.wait()


class MirroredIndexes:
    """Fetches the platforms that nobody has pulled of the cached indexes that a mirror is to copy."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._seen_index = 0
        self._retry_at = 0.0

    async def run(self, watch: StateWatch) -> None:
        """Complete new indexes, until cancelled."""
        current_actor.set(Actor(ACTOR))
        changes = watch.subscribe(UPSTREAM_KIND, MIRROR_KIND)
        state = self._services.state
        while True:
            routes = state.read_resources(upstream_routes)
            mirrors = state.read_resources(all_mirrors)
            if routes and mirrors:
                await self.run_round()
                await changes.wait(ROUND_SECONDS)
            else:
                await changes.wait()

    async def run_round(self) -> None:
        """Complete the indexes in the repositories that have changed since the last round that succeeded."""
        if clock.monotonic() < self._retry_at:
            return

        applied, indexes = await read_in_background(self._services, self._find_incomplete)
        has_failed = False
        for repository, digest in indexes:
            try:
                await self._services.registry.upstreams.store_whole(repository, digest)
            except RegistryError as error:
                log.warning("upstream_fetch_failed", extra={"upstream": repository.value, "reason": str(error)})
                has_failed = True

        if has_failed:
            self._retry_at = clock.monotonic() + RETRY_SECONDS
        else:
            self._seen_index = applied

    def _find_incomplete(self, txn: ReadTxn) -> tuple[int, list[tuple[RepositoryName, Digest]]]:
        has_new_rules = txn.kind_mod_index(UPSTREAM_KIND, MIRROR_KIND) > self._seen_index
        found: dict[tuple[RepositoryName, Digest], None] = {}
        for repository in queries.changed_repositories(txn, 0 if has_new_rules else self._seen_index):
            route = route_of(txn, repository)
            mirrors = mirrors_of(txn, repository.value).values()
            members = route.members(txn, repository.value) if route and mirrors else []
            if members is None or members[:1] == [self._services.this_member.member]:
                for tag, digest in queries.tags_of_incomplete_indexes(txn, repository):
                    if any(mirror.selects_tag(tag) for mirror in mirrors):
                        found[repository, digest] = None
        return txn.applied, list(found)
