"""Mounts, which read a blob from one repository and add it to another without moving its data (end-11)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import RESIDENCY_KIND
from consensus.state.commands.blobs import BlobDescriptor, MountBlob
from consensus.state.read.gc_queries import is_marked
from consensus.state.read.view import ReadTxn, StateReader
from node.access import ALL_REPOSITORIES, Action
from node.errors import BlobUnknown
from node.registry import queries
from node.registry.checks import REFUSALS, ContentChecks, ContentDestination, record_read, require_access
from node.registry.intents.parts import WriteIntents
from node.registry.intents.writer import StableIntent
from node.registry.purposes import Requester
from node.registry.rules import Addition, ArrivingBlob
from replication.placement.scan import mount_sources
from replication.stores import StoreUnavailable


class _Plan(NamedTuple):
    """A possible mount. If the target has the blob, it is the `source`, and the command only removes a GC mark."""

    source: RepositoryName
    size_bytes: int
    command: MountBlob


@dataclass(frozen=True, slots=True)
class BlobMounts:
    """The mounts of one gateway. `is_available` returns whether a store still has a blob of the given size."""

    views: StateReader
    intents: WriteIntents
    checks: ContentChecks
    is_available: Callable[[Digest, int], Awaitable[bool]]

    async def mount(
        self, requester: Requester, repository: RepositoryName, digest: Digest, source: RepositoryName | None
    ) -> bool:
        """Link a blob from `source` (from any repository if None) into this repository.

        Return False if there is no such blob, its data has been lost, or a check refuses the mount. The client then
        uploads it.
        """
        sources = source.value if source else ALL_REPOSITORIES
        destination = ContentDestination(repository=repository)
        with suppress(BlobUnknown, *REFUSALS):
            require_access(requester, sources, Action.PULL, destination=destination, digest=str(digest))
            own_intents = await self.intents.lookup.own_intents(repository)
            size_bytes = await self.intents.lookup.pending_size(own_intents, digest)
            if size_bytes is None:
                intent = await self.intents.writer.stable_intent(repository, digest)
                plan = await self._plan(repository, digest, source, may_answer_early=intent is not None)
                await self._link(requester, repository, digest, plan, intent)
                size_bytes = plan.size_bytes
            try:
                return await self.is_available(digest, size_bytes)
            except StoreUnavailable:  # An unreachable store has not lost the blob.
                return True
        return False

    async def _plan(
        self, repository: RepositoryName, digest: Digest, source: RepositoryName | None, *, may_answer_early: bool
    ) -> _Plan:
        query = partial(_plan_mount, repository, digest, source)
        plan = self.views.read_blocking(query)
        state_machine_decides = plan and plan.command.residency_version is not None and not may_answer_early
        if not state_machine_decides:
            searched: list[RepositoryName | None] = list(dict.fromkeys((repository, source))) if source else [None]
            plan = await self.intents.lookup.read(query, searched, digest, is_optional=True)
        if plan is None:
            raise BlobUnknown(repository, digest)
        return plan

    async def _link(
        self, requester: Requester, repository: RepositoryName, digest: Digest, plan: _Plan, intent: StableIntent | None
    ) -> None:
        # Check the GC mark with a separate local read. The mark is only as fresh as the whole state, and a consistent
        # read of the whole state would wait for all other regions.
        if plan.source == repository and not self.views.read_blocking(lambda txn: is_marked(txn, repository, digest)):
            return
        destination = ContentDestination(repository=repository)
        await self.checks.authorize_read(requester, plan.source, blob=digest, destination=destination, dry_run=True)
        addition = Addition(repository, arriving=ArrivingBlob(digest, plan.size_bytes))
        async with self.checks.reserving(requester, addition):
            record_read(requester, plan.source, blob=digest, destination=destination)
            # Garbage collection could take an unreferenced blob from the source before a pending record is applied.
            if intent and not self.views.read_blocking(lambda txn: queries.is_referenced(txn, plan.source, digest)):
                intent = None
            blob = BlobDescriptor(digest, plan.size_bytes)
            await self.intents.writer.record(plan.command, intent, repository, blob, plan.source)


def _plan_mount(
    repository: RepositoryName, digest: Digest, source: RepositoryName | None, txn: ReadTxn
) -> _Plan | None:
    if blob := txn.blob(repository, digest):
        return _Plan(repository, blob.size_bytes, MountBlob(repository, digest, repository))

    source = source or next(map(RepositoryName, mount_sources(txn, digest, repository.value)), None)
    blob = txn.blob(source, digest) if source else None
    if source is None or blob is None:
        return None

    rules_index = txn.kind_mod_index(RESIDENCY_KIND)
    return _Plan(source, blob.size_bytes, MountBlob(repository, digest, source, rules_index))
