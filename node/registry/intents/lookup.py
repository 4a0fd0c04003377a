"""The search for blobs that a member has acknowledged, and that the log may not have yet (rule 3)."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from consensus.model.names import Digest, RepositoryName
from consensus.model.rules import Violation
from consensus.state.read.intents import intents_on, is_current, members_writing_to
from consensus.state.read.view import ReadTxn
from consensus.system.coalesce import result_of
from consensus.system.tasks import run_all
from consensus.system.timeouts import timeout_in_steps
from node.cluster.client import ClusterClient, UnreachableMember
from node.errors import IntentHolderUnreachable
from node.metadata.background_reads import LocalReader
from node.registry.intents.holder import MAX_BATCH_BYTES, CommitRequest, IntentHolder, commit_pending
from node.registry.intents.pending import PendingRecord
from node.schemas.replication import MAX_DIGESTS
from replication.stores import StoreError

OPTIONAL_SECONDS = 4.0  # How long an optional lookup waits for a holder.
PROBE_SECONDS = 1.0  # The pause between attempts to reach a holder that did not answer in that time.
# On a busy node, optional lookups wait this long for others and share one request. Each client of a burst asks for its
# blobs before it enters the queue of uploads, so these lookups would otherwise use the CPU time that pushes need.
OPTIONAL_BATCH_SECONDS = 2.0
BATCH_SECONDS = 1.0  # For the other lookups.
MAX_BATCH_LOOKUPS = 256
MAX_SINGLE_LOOKUPS = 8  # Per holder. Further reads share a request too, as when a rollout pulls through a cache.


class AskedMember(NamedTuple):
    """A member that may have pending records under the intents with these ids, or under any intent for None."""

    member: str
    intents: tuple[str, ...] | None


def holders_of(txn: ReadTxn, repository: RepositoryName | None, searched: Collection[str] = ()) -> list[AskedMember]:
    """Return the holders of intents on a repository, or on any repository for None, except for the `searched` ones."""
    ids_by_member = defaultdict[str, list[str]](list)
    for intent in intents_on(txn, repository):
        if intent.id not in searched:
            ids_by_member[intent.member].append(intent.id)
    return [AskedMember(member, tuple(ids) if repository else None) for member, ids in sorted(ids_by_member.items())]


@dataclass(slots=True)
class _Batch:
    """The lookups that share the next request to each of their holders."""

    request: asyncio.Task[None] = field(init=False)
    intents: dict[str, set[str]] = field(default_factory=dict)  # By member.
    digests: set[Digest] = field(default_factory=set)


async def _never() -> bool:
    return False


class IntentLookup:
    """One process's lookups. `confirm` makes a linearizable read. The methods can raise LogError and StoreError.

    `is_busy` returns whether uploads wait long for their turn, including some of a repository's project.

    A lookup is *optional* if a client that is told "not found" simply uploads the blob. It then ignores a holder that
    does not answer, and the caller must `close` this object. Any other lookup raises IntentHolderUnreachable.
    """

    def __init__(
        self, holder: IntentHolder, cluster: ClusterClient, confirm: LocalReader, is_busy: Callable[[str], bool]
    ) -> None:
        self._is_busy = is_busy
        self._holder = holder
        self._cluster = cluster
        self._confirm = confirm
        self._probes: dict[str, asyncio.Task[None]] = {}  # Of the members that optional lookups do not wait for.
        self._batches: dict[str | None, _Batch] = {}  # Unsent. By member, or under None for optional lookups.
        self._open_requests = Counter[str]()  # By member.
        self._batch_requests: set[asyncio.Task[None]] = set()

    async def read[T](
        self,
        query: Callable[[ReadTxn], T | None],
        repositories: Collection[RepositoryName | None],
        digest: Digest,
        *,
        is_optional: bool = False,
        searched: Collection[str] = (),
    ) -> T | None:
        """Run a linearizable query that returns None if the repositories lack a blob, including a pending one.

        `searched` has the intents under which `pending_size` has just found no record. They are not searched again.
        """
        holders: list[AskedMember] = []
        result: T | None

        def query_with_holders(txn: ReadTxn) -> T | None:
            found = query(txn)
            if found is None:
                holders[:] = [holder for repository in repositories for holder in holders_of(txn, repository, searched)]
            return found

        async def read_again() -> bool:
            nonlocal result
            result = await self._confirm(query)
            return result is not None

        result = await self._confirm(query_with_holders)
        if result is not None or not holders:
            return result

        names = [repository.value for repository in repositories if repository]
        # The own holder can raise an error, which must not reach the other lookups of a batch.
        may_join_batch = is_optional and len(names) == len(repositories) and self._are_remote(holders)
        if may_join_batch and any(map(self._is_busy, names)):
            await result_of(self._join_batch(None, holders, [digest]))
            await read_again()
        else:
            ask = self._ask_if_reachable if is_optional else self._ask_or_join_batch
            await self._commit(ask, holders, [digest], read_again, is_optional=is_optional)
        return result

    async def commit(
        self,
        holders: Collection[AskedMember],
        digests: Sequence[Digest],
        is_found: Callable[[], Awaitable[bool]] = _never,
        *,
        is_optional: bool = False,
    ) -> Violation | None:
        """Have the holders commit their pending records of some blobs. Return a reason if the log refused one of them.

        `is_found` is called after each answer, which a linearizable read then reflects. Once it returns true, the
        remaining holders do not matter.
        """
        ask = self._ask_if_reachable if is_optional else self._ask
        return await self._commit(ask, holders, digests, is_found, is_optional=is_optional)

    async def _commit(
        self,
        ask: Callable[[AskedMember, Sequence[Digest]], Coroutine[Any, Any, list[Violation]]],
        holders: Collection[AskedMember],
        digests: Sequence[Digest],
        is_found: Callable[[], Awaitable[bool]],
        *,
        is_optional: bool,
    ) -> Violation | None:
        batches = [digests[start : start + MAX_DIGESTS] for start in range(0, len(digests), MAX_DIGESTS)]
        requests = [asyncio.create_task(ask(holder, batch)) for holder in holders for batch in batches]
        refusals: list[Violation] = []
        unreachable = None
        try:
            for answer in asyncio.as_completed(requests):
                try:
                    refusals += await answer
                except IntentHolderUnreachable as error:
                    unreachable = error
                if await is_found():
                    return None
        finally:
            await _cancel(requests)

        if unreachable and not is_optional:
            raise unreachable
        return refusals[0] if refusals else None

    async def commit_everywhere(self, digest: Digest) -> set[str]:
        """Have all members commit their pending records of a blob, in any repository.

        Return the repositories in which it may still be pending, because their holder did not answer.
        """
        intents = await self._confirm(partial(intents_on, repository=None))
        unreachable = set()

        async def ask(member: str) -> None:
            try:
                await self._ask_if_reachable(AskedMember(member, None), [digest])
            except IntentHolderUnreachable:
                unreachable.add(member)

        await run_all(map(ask, sorted({intent.member for intent in intents})))
        return {intent.repository for intent in intents if intent.member in unreachable}

    async def commit_repository(self, repository: RepositoryName) -> None:
        """Have the reachable holders commit all pending records of a repository, whose name is about to change."""

        async def ask(holder: AskedMember) -> None:
            if self._is_own(holder):
                await self._holder.commit_blobs(holder.intents, None)
            else:
                await self._cluster.call(
                    holder.member, commit_pending, CommitRequest(holder.intents, (), everything=True)
                )

        await run_all(map(ask, await self._confirm(partial(holders_of, repository=repository))))

    async def commit_in_store(self, digests: Sequence[Digest]) -> bool:
        """Have the members that use this store commit their pending records of blobs. Return whether any was asked."""
        members = await self._confirm(partial(members_writing_to, store=self._holder.blobs.store_id))
        await self.commit([AskedMember(member, None) for member in members], digests)
        return bool(members)

    async def own_intents(self, repository: RepositoryName) -> list[str]:
        """Return the ids of this member's intents on a repository, as far as the local state has them."""
        return await self._holder.read_local(partial(self._holder.own_intents, repository=repository))

    async def pending_size(self, intents: Collection[str], digest: Digest) -> int | None:
        """Return the size in bytes of a blob that is pending under this member's intents, without the log's help."""
        records = await self._holder.find(intents, [digest])
        if not records:
            return None

        def current_sizes(txn: ReadTxn) -> list[int]:
            txn.policy()  # The read also confirms the residency rules, which the caller is about to check.
            return [record.pending.blob.size_bytes for record in records if is_current(txn, record.pending)]

        return next(iter(await self._confirm(current_sizes)), None)

    async def records_for_manifest(
        self, repository: RepositoryName, digests: Collection[Digest], manifest_bytes: int
    ) -> list[PendingRecord]:
        """Return this member's records of some blobs, if the command of their manifest can carry all of them.

        The caller passes them to `forget` when that command has succeeded.
        """
        records = await self._holder.find(await self.own_intents(repository), digests)
        size_bytes = manifest_bytes + sum(record.size_bytes for record in records)
        can_carry = size_bytes <= MAX_BATCH_BYTES and all(record.is_new for record in records)
        return records if can_carry else []

    async def forget(self, records: Collection[PendingRecord]) -> None:
        """Remove records that the log has applied. If that fails, they are only proposed again."""
        with suppress(StoreError):
            await self._holder.remove(records)

    async def close(self) -> None:
        """Stop trying to reach the holders that did not answer."""
        await _cancel([*self._probes.values(), *self._batch_requests])

    def _are_remote(self, holders: Collection[AskedMember]) -> bool:
        return all(holder.member != self._holder.member for holder in holders) and bool(self._cluster.others)

    def _is_own(self, holder: AskedMember) -> bool:
        return holder.member == self._holder.member or not self._cluster.others  # A standalone node can be renamed.

    async def _ask(self, holder: AskedMember, digests: Sequence[Digest]) -> list[Violation]:
        if self._is_own(holder):
            return await self._holder.commit_blobs(holder.intents, digests)

        request = CommitRequest(holder.intents, tuple(map(str, digests)))
        self._open_requests[holder.member] += 1
        try:
            reply = await self._cluster.call(holder.member, commit_pending, request)
        finally:
            self._open_requests[holder.member] -= 1
        if isinstance(reply, UnreachableMember):
            raise IntentHolderUnreachable(holder.member, digests[0], reply.reason)
        return list(reply.refusals)

    async def _ask_or_join_batch(self, holder: AskedMember, digests: Sequence[Digest]) -> list[Violation]:
        is_crowded = self._open_requests[holder.member] >= MAX_SINGLE_LOOKUPS or holder.member in self._batches
        ask = self._ask_in_batch if is_crowded else self._ask
        return await ask(holder, digests)

    async def _ask_if_reachable(self, holder: AskedMember, digests: Sequence[Digest]) -> list[Violation]:
        """Ask a holder, unless it has not responded since an earlier request timed out."""
        member = holder.member
        if self._is_own(holder):
            return await self._ask(holder, digests)

        if member not in self._probes:
            with suppress(TimeoutError):
                async with timeout_in_steps(OPTIONAL_SECONDS):
                    return await self._ask(holder, digests)
        if member not in self._probes:
            self._probes[member] = asyncio.create_task(self._probe(member), name="intent holder probe")
        raise IntentHolderUnreachable(member, digests[0], "it does not respond")

    async def _ask_in_batch(self, holder: AskedMember, digests: Sequence[Digest]) -> list[Violation]:
        """Like `_ask`, but return no refusals, because they may concern the blobs of another lookup."""
        if holder.intents is None or len(digests) > MAX_BATCH_LOOKUPS:
            return await self._ask(holder, digests)

        try:
            await result_of(self._join_batch(holder.member, [holder], digests))
        except IntentHolderUnreachable:
            raise IntentHolderUnreachable(holder.member, digests[0], "it does not respond") from None
        return []

    def _join_batch(
        self, key: str | None, holders: Collection[AskedMember], digests: Sequence[Digest]
    ) -> asyncio.Task[None]:
        """Add a lookup to the next batch with this key, and return the task that sends it."""
        batch = self._batches.get(key)
        if batch is None or len(batch.digests) + len(digests) > MAX_BATCH_LOOKUPS:
            batch = self._batches[key] = _Batch()
            batch.request = asyncio.create_task(self._send_batch(key, batch), name="intent lookups", context=Context())
            self._batch_requests.add(batch.request)
            batch.request.add_done_callback(self._on_batch_done)
        for holder in holders:
            batch.intents.setdefault(holder.member, set()).update(holder.intents or ())
        batch.digests.update(digests)
        return batch.request

    async def _send_batch(self, key: str | None, batch: _Batch) -> None:
        await asyncio.sleep(OPTIONAL_BATCH_SECONDS if key is None else BATCH_SECONDS)
        if self._batches.get(key) is batch:
            del self._batches[key]
        holders = [AskedMember(member, tuple(intents)) for member, intents in batch.intents.items()]
        await self.commit(holders, list(batch.digests), is_optional=key is None)

    def _on_batch_done(self, request: asyncio.Task[None]) -> None:
        self._batch_requests.discard(request)
        if not request.cancelled():
            request.exception()  # All of its lookups may have ended, and asyncio would then log the error.

    async def _probe(self, member: str) -> None:
        try:
            while member in self._cluster.others:
                reply = await self._cluster.call(member, commit_pending, CommitRequest((), ()))
                if not isinstance(reply, UnreachableMember):
                    return
                await asyncio.sleep(PROBE_SECONDS)
        finally:
            del self._probes[member]


async def _cancel(tasks: Collection[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
