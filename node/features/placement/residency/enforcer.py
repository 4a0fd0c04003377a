"""Deletes blobs that a residency rule denies to this region but that were stored before the rule.

As for a push with a write quorum (`node.registry.durability`), this node requests that other regions store a copy and
fetch any blobs that they lack. It records the confirmed locations in the log. It deletes its own copy only when the
blob is in as many other regions as the repository's pushes wait for, or in all eligible regions. Durability guarantees
therefore hold, and the last copy is never deleted, however many regions are denied at once.

No progress is saved, because each round finds the remaining blobs again.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from consensus.errors import LogError
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.model.policy import ReplicationPolicy
from consensus.state.commands.blobs import BlobDescriptor, DropBlobLocations, RecordBlobs
from consensus.state.read.gc_queries import grace_seconds
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.cluster.candidates import candidates
from node.cluster.client import UnreachableMember
from node.cluster.roles import limited_roles
from node.cluster.settings import current_settings
from node.features.placement.gc.controller import wait_for_round
from node.features.placement.gc.sweep import sweep
from node.features.placement.residency.queries import blobs_only_in, denied_repository_ids
from node.management.controllers import Controller, ControllerContext
from node.metadata.background_reads import throttle
from node.registry.durability import replica
from node.runtime import threads
from node.schemas.replication import StoreCopiesRequest
from node.storage.base import age_cutoff
from replication.placement.rules import cluster_durability_of, denied_regions
from replication.placement.scan import MAX_REPOSITORIES, is_allowed

ROUND_SECONDS = 600.0  # The longest pause between two rounds.
MIN_AGE_SECONDS = 3600.0  # A blob younger than this may just have been reported as present here.

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Blob:
    """The size of a blob, and one repository that it belongs to."""

    size_bytes: int
    repository: RepositoryName


_BlobGroup = Mapping[Digest, _Blob]  # Blobs with the same durability and residency requirements.


async def enforce_residency(context: ControllerContext) -> None:
    """Run enforcement rounds until cancelled. A standalone node has nowhere to move blobs."""
    if context.config.cluster.members:
        await ResidencyEnforcer(context).run()


class ResidencyEnforcer:
    """Enforces residency rules on the store of one node."""

    def __init__(self, context: ControllerContext) -> None:
        self._context = context
        self._read_local = context.read_local
        self._blobs = context.blobs
        self._members = context.cluster
        self._this_member = context.cluster.this_member
        self._jumps = clock.ClockJumps()
        self._rounds = 0
        self._unresponsive: set[str] = set()  # Members that have failed to respond in this round.

    async def run(self) -> None:
        """Run enforcement rounds until cancelled."""
        while True:
            await wait_for_round(self._context, ROUND_SECONDS)
            self._rounds += 1
            self._unresponsive.clear()
            repository_ids = await self._read_local(partial(denied_repository_ids, region=self._this_member.region))
            if not repository_ids or not await self._blobs.is_maintainer():
                continue

            try:
                removed = await sweep(self._stored_only_for(repository_ids), self._remove)
            except LogError as error:
                log.warning("residency_enforcement_failed", extra={"reason": str(error)})
                continue
            if removed:
                log.info("residency_enforced", extra={"blobs": removed})

    async def _stored_only_for(self, repository_ids: list[int]) -> AsyncIterator[Digest]:
        """Yield the blobs in this store that belong only to these repositories."""
        query = partial(blobs_only_in, repository_ids=repository_ids, store=self._blobs.store_id)
        for shard in await self._this_member.listing.shards(self._read_local):
            cached = set(shard.cached.packed())
            for blob in await self._read_local(partial(query, prefix=shard.prefix)):
                if blob.is_recorded or blob.packed in cached:
                    yield Digest.from_bytes(blob.packed)

    def _min_age_seconds(self, txn: ReadTxn) -> float:
        settings = current_settings(txn)
        return grace_seconds(txn, settings.capped_by_grace(MIN_AGE_SECONDS))

    async def _remove(self, digests: list[Digest]) -> int:
        """Delete those of `digests` that are denied here and have enough copies. Return their number."""
        started = clock.monotonic()
        store = self._blobs.store_id
        min_age_seconds = await self._read_local(self._min_age_seconds)
        before = age_cutoff(self._jumps, min_age_seconds)

        # Query the store only for these, because requests may cost money.
        denied = await self._read_local(partial(self._denied_blobs, digests))
        old = await threads.run(self._blobs.readers, partial(self._blobs.older_than, denied, before))
        policy, groups = await self._read_local(partial(_group_by_requirements, old))
        await throttle(started)

        replicated = {digest for blobs in groups for digest in blobs}
        for blobs in groups:
            replicated -= await self._under_replicated(policy, blobs)

        # Check again, because the rule may have been lifted while waiting for the other members.
        deletable = await self._read_local(partial(self._denied_blobs, [*replicated]))
        if deletable:
            await self._context.proposer.propose(DropBlobLocations(store, tuple(deletable), denied=True))
            located = await self._read_local(lambda txn: txn.blobs_in_store(store, deletable))
            deletable = [digest for digest in deletable if digest not in located]
            await threads.run(self._blobs.writers, partial(self._blobs.remove_older_than, deletable, before))
        return len(deletable)

    def _denied_blobs(self, digests: Sequence[Digest], txn: ReadTxn) -> list[Digest]:
        """Return the blobs that belong to at least one repository, all of which are denied to this region."""
        referenced = (digest for digest in digests if txn.repositories_with(digest, 1))
        return [digest for digest in referenced if not is_allowed(txn, self._this_member.region, digest)]

    async def _under_replicated(self, policy: ReplicationPolicy, blobs: _BlobGroup) -> set[Digest]:
        """Return the blobs that, according to the log, are not yet in enough other regions.

        One more member is requested to fetch them. Each round picks a different member, because one may be out of
        space.
        """
        copies, eligible = await self._copy_targets(policy, _representative_repository(blobs))
        regions_by_blob = {digest: set[str]() for digest in blobs}
        fetch_targets = list[str]()
        for member, region in eligible:
            requested = {
                digest: blobs[digest]
                for digest, regions in regions_by_blob.items()
                if len(regions) < copies and region not in regions
            }
            stored = await self._request_copies(member, requested) if requested else None
            if stored is None:
                continue
            for digest in stored:
                regions_by_blob[digest].add(region)
            if len(stored) < len(requested):
                fetch_targets.append(member)

        missing = [digest for digest, regions in regions_by_blob.items() if len(regions) < copies]
        if missing and fetch_targets:
            await self._members.request_fetch(missing, [fetch_targets[self._rounds % len(fetch_targets)]])
        return {*missing}

    async def _copy_targets(self, policy: ReplicationPolicy, repository: str) -> tuple[int, list[tuple[str, str]]]:
        """Return the required number of remote copies, and the members that can store one.

        The number is that of the regions that the repository's pushes wait for, capped at the number of eligible
        regions. The members are `(name, region)` pairs in order of preference.
        """
        peers = await self._this_member.other_members()
        limited = await self._read_local(limited_roles)
        allowed = [
            candidate
            for candidate, is_denied in candidates(self._this_member, peers, policy, repository, limited=limited)
            if not is_denied
        ]
        copies = _required_copies(policy, repository)
        full_members = [name for name in self._members.others if name not in limited]
        knows_all_regions = all(name in peers and peers[name].region for name in full_members)
        if knows_all_regions:
            copies = max(1, min(copies, len({candidate.region for candidate in allowed})))
        allowed.sort(key=lambda candidate: candidate.rank)
        return copies, [(candidate.member, candidate.region) for candidate in allowed]

    async def _request_copies(self, member: str, blobs: _BlobGroup) -> set[Digest] | None:
        """Request that `member` keep these blobs, and return those that the log now locates there.

        Returns None if the member does not respond or its copies do not count.
        """
        if member in self._unresponsive:
            return None
        requested = tuple((str(digest), blob.size_bytes) for digest, blob in blobs.items())
        request = StoreCopiesRequest(repository=_representative_repository(blobs), blobs=requested, wait_seconds=0.0)
        response = await self._members.call(member, replica.copies, request)
        if isinstance(response, UnreachableMember):
            self._unresponsive.add(member)
            return None
        if response.denied or response.store_id == self._blobs.store_id:
            return None

        store = StoreId(response.store_id)
        names = {*response.stored}
        confirmed = [digest for digest in blobs if str(digest) in names]
        located = await self._read_local(lambda txn: txn.blobs_in_store(store, confirmed))

        new_locations = defaultdict[RepositoryName, list[BlobDescriptor]](list)
        for digest in confirmed:
            if digest not in located:
                new_locations[blobs[digest].repository].append(BlobDescriptor(digest, blobs[digest].size_bytes))
        if new_locations:
            commands = (
                RecordBlobs(name, store, tuple(facts), create_links=False) for name, facts in new_locations.items()
            )
            await asyncio.gather(*map(self._context.proposer.propose, commands))
            # Read the locations again, which excludes the blobs that were deleted meanwhile.
            located = await self._read_local(lambda txn: txn.blobs_in_store(store, confirmed))
        return located


def _group_by_requirements(digests: Sequence[Digest], txn: ReadTxn) -> tuple[ReplicationPolicy, list[_BlobGroup]]:
    """Return the policy, and the blobs grouped by their durability and residency requirements.

    There are few groups, however many repositories the blobs belong to.
    """
    policy = txn.policy().policy
    groups = defaultdict[object, dict[Digest, _Blob]](dict)
    for digest in digests:
        if facts := txn.blob_metadata(digest):
            names = txn.repositories_with(digest, MAX_REPOSITORIES)
            repository_by_requirement = {
                (_required_copies(policy, name), denied_regions(policy, name)): name for name in names
            }
            for requirement, name in repository_by_requirement.items():
                groups[requirement][digest] = _Blob(facts.size_bytes, RepositoryName(name))
    return policy, [*groups.values()]


def _representative_repository(blobs: _BlobGroup) -> str:
    """Return one repository that represents the whole group."""
    return str(next(iter(blobs.values())).repository)


def _required_copies(policy: ReplicationPolicy, repository: str) -> int:
    """Return the number of regions that must store the repository's blobs. A project's rule cannot delay removals."""
    rule = cluster_durability_of(policy, repository)
    return rule.copies if rule else 1


CONTROLLER = Controller("residency", enforce_residency, on_every_member=True)
