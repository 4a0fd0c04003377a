"""The one call that makes a copy of a blob at a member. `node.cluster.copy_records` records the result.

A push, a second copy, a drain, a removal and a residency rule differ only in the priority and in how long they wait.

A member confirms a blob only if its own store has it, synced under its final name. Confirming touches the blob, which
protects it from garbage collection for an hour.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

from consensus.errors import StateRejected
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from consensus.system.tasks import run_all, task_group
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.members import members
from node.cluster.this_member import ThisMember
from node.cluster.traffic import count_received
from node.schemas.replication import (
    KeepRequest,
    KeepResponse,
)
from node.storage.verification import verify_stored
from replication.fetch.sources import BlobRequest, TransferError
from replication.peers.messages import TransferCause, TransferReason
from replication.placement.planner import Blob, ClusterMember, Exclusion, Layout
from replication.stores import StoreError, StoreFailed, StoreFull, StoreUnavailable

# The least time for confirming stored blobs. The caller times out a few seconds after the wait that it has requested.
CONFIRM_SECONDS = 3.0
BATCH_SIZE = 100  # This many blobs are confirmed and fetched before any more are looked at.
FIRST_POLL_SECONDS = 0.01
POLL_SECONDS = 0.1  # The longest pause between two looks at the store or the state.
MIN_VERIFY_BYTES_PER_SECOND = 2_000_000  # The caller's timeout assumes this rate.
MAX_VERIFY_BYTES = 256 * 1024 * 1024  # In one request, unless it has only one blob.


def _processing_seconds(request: KeepRequest) -> float:
    verified_bytes = sum(size_bytes for _, size_bytes in request.blobs) if request.verify else 0
    seek_seconds = len(request.blobs) / 10 if request.verify else 0
    return request.wait_seconds + seek_seconds + verified_bytes / MIN_VERIFY_BYTES_PER_SECOND


@peer_call("keep", processing_seconds=_processing_seconds)
async def keep(context: MemberContext, request: KeepRequest) -> KeepResponse:
    """Return which of the blobs the member stores durably, and fetch the others.

    If there are too many blobs to confirm in time, the reply lists some, and the caller asks again for the rest.

    Raises:
        InvalidName: the request has an invalid repository name.
    """
    this_member = context.this_member
    if request.repository:
        RepositoryName.parse(request.repository)
    reply = partial(KeepResponse, member=this_member.member, region=this_member.region, store_id=this_member.store_id)
    if exclusion := this_member.read_blocking(partial(own_exclusion, this_member.member, request.repository)):
        return reply(denied=True, reason=exclusion)

    copy = _Copy(this_member, request)
    if request.verify:
        await copy.discard_corrupt()
    with suppress(TimeoutError):
        async with asyncio.timeout(max(request.wait_seconds, CONFIRM_SECONDS)):
            await copy.store_contents()
            await copy.confirm_and_fetch()

    missing = copy.missing.copy()
    stored = tuple(str(digest) for digest in copy.sizes if digest not in missing)
    is_fetching = missing and request.priority != "none"
    received_bytes = await this_member.received_bytes(missing) if is_fetching else 0
    return reply(
        stored=stored, received_bytes=received_bytes, reason=copy.failure, has_store_failed=copy.has_store_failed
    )


def own_exclusion(name: str, repository: str, txn: ReadTxn) -> Exclusion | None:
    """Return why a member takes no copies, for a repository or for any if that is ""."""
    layout = Layout(members(txn), policy=txn.policy().policy)
    member = layout.member(name)
    return layout.exclusion(member, [repository] if repository else []) if member else None


class _Copy:
    """The work for one request. `failure` is the first reason why a blob could not be fetched."""

    def __init__(self, this_member: ThisMember, request: KeepRequest) -> None:
        self._this_member = this_member
        self._request = request
        self._reason = TransferReason(request.cause, request.repository)
        self._deadline = clock.monotonic() + request.wait_seconds
        self.sizes = {Digest.parse(text): size_bytes for text, size_bytes in request.blobs}
        self.missing = set(self.sizes)
        self.failure = ""
        self.has_store_failed = False

    async def discard_corrupt(self) -> None:
        for digest in self.sizes:
            await verify_stored(self._this_member.store, digest)

    async def store_contents(self) -> None:
        contents = {Digest.parse(text): content for text, content in self._request.contents.items()}
        await run_all(self._store(digest, content) for digest, content in contents.items() if digest in self.missing)

    async def _store(self, digest: Digest, content: bytes) -> None:
        """Store a blob. After a failure it is fetched, which reports the reason."""
        count_received(self._reason, len(content))
        with suppress(StoreError):
            await self._this_member.store_content(digest, content)
            self.missing.discard(digest)

    async def confirm_and_fetch(self) -> None:
        digests = [digest for digest in self.sizes if digest in self.missing]
        for start in range(0, len(digests), BATCH_SIZE):
            batch = await self._confirm(digests[start : start + BATCH_SIZE])
            if batch and self._request.priority == "background":
                await self._fetch_in_background(batch)
            elif batch and self._request.priority == "demand":
                await self._until_deadline(self._fetch_at_once(batch))

    async def _fetch_at_once(self, digests: Sequence[Digest]) -> None:
        """Fetch each blob as soon as it is known. This member may not have applied its record yet."""
        pause_seconds = FIRST_POLL_SECONDS
        async with task_group() as group:
            while True:
                fetches = {fetch.digest: fetch for fetch in await self._fetch_requests(digests)}
                await self._this_member.prefetch(list(fetches.values()))
                for fetch in fetches.values():
                    group.create_task(self._fetch_on_demand(fetch))

                digests = [digest for digest in digests if digest not in fetches]
                if not digests:
                    return
                await asyncio.sleep(pause_seconds)
                pause_seconds = min(2 * pause_seconds, POLL_SECONDS)

    async def _fetch_in_background(self, digests: Sequence[Digest]) -> None:
        await self._this_member.queue_copies(await self._fetch_requests(digests))
        if self._request.wait_seconds:
            await self._until_deadline(self._poll(digests))

    async def _until_deadline(self, waiting: Awaitable[object]) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(self._deadline - clock.monotonic()):
                await waiting

    async def _confirm(self, digests: Sequence[Digest]) -> list[Digest]:
        """Confirm the blobs that are stored, and return the others."""
        await self._this_member.confirm({digest: self.sizes[digest] for digest in digests}, self.missing.discard)
        return [digest for digest in digests if digest in self.missing]

    async def _fetch_requests(self, digests: Sequence[Digest]) -> list[BlobRequest]:
        """Describe the blobs as the request does if the log may lack them, and otherwise as the state does."""
        sources = (StoreId(self._request.source_store),)
        described = {Digest.parse(blob.digest): blob for blob in self._request.unrecorded}
        fetches = [
            BlobRequest(digest, described[digest].size_bytes, sources, described[digest].parts)
            for digest in digests
            if digest in described
        ]
        if recorded := [digest for digest in digests if digest not in described]:
            fetches += (await self._this_member.blob_requests(recorded)).values()

        return [replace(fetch, reason=self._reason) for fetch in fetches]

    async def _poll(self, digests: Sequence[Digest]) -> None:
        while digests:
            await asyncio.sleep(POLL_SECONDS)
            digests = await self._confirm(digests)

    async def _fetch_on_demand(self, fetch: BlobRequest) -> None:
        try:
            await self._this_member.fetch_on_demand(fetch)
            await self._confirm([fetch.digest])
        except (TransferError, StoreError) as error:
            self.failure = self.failure or f"{type(error).__name__}: {error}"
            self.has_store_failed |= isinstance(error, StoreFull | StoreFailed | StoreUnavailable)


async def request_copies(
    cluster: ClusterClient, member: ClusterMember, request: KeepRequest
) -> KeepResponse | UnreachableMember:
    """Send a request to a member, which may be this one. A reply from another store than its own counts as none."""
    try:
        (reply,) = await cluster.call_each([member.name], keep, request)
    except (StoreError, StateRejected, sqlite.Error) as error:  # This member's own store or state has failed.
        return UnreachableMember(member.name, member.region, str(error))

    if isinstance(reply, KeepResponse) and member.store not in ("", reply.store_id):
        return UnreachableMember(member.name, member.region, "it has another store than it has published")
    return reply


async def read_contents(this_member: ThisMember, digests: Iterable[Digest]) -> dict[str, bytes]:
    """Return the value of `KeepRequest.contents` for small blobs. Those that this member cannot read are left out."""
    contents = {}
    for digest in digests:
        with suppress(StoreError), closing(await this_member.store.open(digest)) as reader:
            contents[str(digest)] = await reader.read(0, reader.size_bytes)
    return contents


def blob_sizes(blobs: Sequence[Blob]) -> tuple[tuple[str, int], ...]:
    """Return the value of `KeepRequest.blobs`."""
    return tuple((str(blob.digest), blob.size_bytes) for blob in blobs)


async def verify_copies(
    cluster: ClusterClient, layout: Layout, stores_by_blob: Mapping[Blob, Sequence[str]]
) -> dict[Blob, set[str]]:
    """Have stores read their copies, and return the stores in which each blob is intact.

    Call this before another copy is given up. A store that finds its copy missing or corrupt starts to fetch it again.
    """
    intact = {blob: set[str]() for blob in stores_by_blob}

    async def verify_at(member: ClusterMember) -> None:
        blobs = [blob for blob, stores in stores_by_blob.items() if member.store in stores]
        for batch in verification_batches(blobs):
            request = KeepRequest(blob_sizes(batch), "background", verify=True, cause=TransferCause.REPAIR)
            reply = await request_copies(cluster, member, request)
            if isinstance(reply, UnreachableMember):
                return
            for blob in batch:
                if str(blob.digest) in reply.stored:
                    intact[blob].add(member.store)

    one_member_per_store = {member.store: member for member in layout.available}
    await run_all(map(verify_at, one_member_per_store.values()))
    return intact


def verification_batches(blobs: Sequence[Blob]) -> Iterator[list[Blob]]:
    """Divide blobs into batches that a store reads within seconds, in their order."""
    batch: list[Blob] = []
    size_bytes = 0
    for blob in blobs:
        if batch and (len(batch) == BATCH_SIZE or size_bytes + blob.size_bytes > MAX_VERIFY_BYTES):
            yield batch
            batch = []
            size_bytes = 0
        batch.append(blob)
        size_bytes += blob.size_bytes
    if batch:
        yield batch
