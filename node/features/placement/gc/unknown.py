"""The report of unknown blobs, and their deletion on an operator's command.

A stored blob is unknown if the log has never recorded it, or if it belongs to no repository and is protected (see
`node.storage.protection`). In a bucket, a data object whose link is missing is unknown too. Such content may be the
only copy of what another log references, so nothing deletes it automatically.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from consensus.errors import DECODE_ERRORS, LogError
from consensus.model.names import Digest
from consensus.state.read.gc_queries import grace_seconds, unlinked_and_unknown_blobs
from consensus.system import clock
from node.access import Action
from node.cluster.calls import peer_call
from node.cluster.client import UnreachableMember
from node.cluster.settings import ClusterSettings, current_settings
from node.cluster.store_listing import StoreListing
from node.errors import NotFound
from node.features.placement.gc.erasure import ERASE_SECONDS, BlobEraser, call_member
from node.features.placement.gc.metrics import UNKNOWN_BLOBS
from node.management.operation import operation
from node.management.services import Services
from node.metadata.background_reads import throttle
from node.runtime import threads
from node.runtime.launch import SCRATCH_DIRECTORY
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from node.storage.base import MAX_UNKNOWN_OBJECTS, time_for_ages
from node.storage.protection import end_protection, protected_before_ms
from replication.stores import BlobNotFound, StoreError

COUNT_FILE = f"{SCRATCH_DIRECTORY}/unknown-blobs"
BATCH_SIZE = 1000  # Shards are examined together until they have this many candidates.
MAX_EXAMPLES = 100
RECENT_SECONDS = 600.0  # A younger blob may belong to a push that is about to be recorded.

log = logging.getLogger(__name__)


class UnknownContent(Schema, frozen=True):
    """The unknown content that a scan of one member's store found.

    Attributes:
        store_id: The id of the store. Members that share a bucket report the same content.
        blobs: The number of unknown blobs.
        recent_blobs: How many of them may belong to a push in progress. These are never deleted.
        objects: The number of data objects in a bucket that have no link.
        size_bytes: The total size of the blobs and the objects.
        deleted: The number of blobs and objects that this request deleted.
        examples: Up to 100 of the digests and object names.
        problem: The reason why the scan is incomplete, or "".
    """

    member: str
    region: str
    store_id: str = ""
    blobs: int = 0
    recent_blobs: int = 0
    objects: int = 0
    size_bytes: int = 0
    deleted: int = 0
    examples: tuple[str, ...] = ()
    problem: str = ""


class UnknownContentReport(Schema, frozen=True):
    """The unknown content of each member."""

    members: tuple[UnknownContent, ...]


class UnknownContentQuery(ApiRequest, frozen=True):
    """A selection of stores to scan.

    Attributes:
        member: The only member to scan. By default, all are scanned.
        timeout_seconds: The time after which a member returns an incomplete result.
    """

    member: str = ""
    timeout_seconds: Annotated[float, Meta(gt=0, le=ERASE_SECONDS)] = 10.0


class UnknownCountQuery(UnknownContentQuery, frozen=True):
    """A selection of stores whose unknown blobs are counted.

    Attributes:
        saved: Scan nothing, and return the count of each member's last scan in `blobs`. Members scan regularly.
    """

    saved: bool = False


class StoreScanRequest(Schema, frozen=True):
    """A request for one member to scan its store, and optionally to delete the unknown content."""

    timeout_seconds: float
    delete: bool = False
    saved: bool = False


class _SavedCount(Schema, frozen=True):
    kept: int = 0
    problem: str = ""


class UnknownContentScan:
    """One scan of a node's store. The attributes are those of `UnknownContent`, and grow while the scan runs."""

    def __init__(self, eraser: BlobEraser, settings: ClusterSettings, *, delete: bool = False) -> None:
        self._eraser = eraser
        self._store = eraser.blobs
        self._recent_seconds = settings.capped_by_grace(RECENT_SECONDS)
        self._delete = delete
        self.blobs = self.recent_blobs = self.objects = self.size_bytes = self.deleted = 0
        self.examples: list[str] = []
        self.problem = ""

    @property
    def kept(self) -> int:
        """The number of unknown blobs and objects that remain, apart from those of pushes in progress."""
        return self.blobs - self.recent_blobs + self.objects - self.deleted

    async def run(self, listing: StoreListing, *, with_objects: bool = True, is_urgent: bool = False) -> None:
        """Scan the whole store, and save the count. Raises LogError and StoreError."""
        protected_ms = await protected_before_ms(self._store, self._eraser.data_dir)
        batch: list[Digest] = []
        for shard in await listing.shards(self._eraser.read_local, is_urgent=is_urgent):
            self.problem = self.problem or shard.problem
            batch.extend(shard.unknown)
            if protected_ms:
                batch.extend(shard.unlinked)
            if len(batch) >= BATCH_SIZE:
                await self._scan_blobs(batch, protected_ms)
                batch = []
        await self._scan_blobs(batch, protected_ms)
        if with_objects:
            await self._scan_objects()

        # A directory that could not be listed may hold protected blobs that the operator has never seen.
        if self._delete and protected_ms and not self.problem:
            await end_protection(self._store)
        UNKNOWN_BLOBS.set(self.kept)
        with suppress(OSError):
            await asyncio.to_thread(_save_count, self._eraser.data_dir, _SavedCount(self.kept, self.problem))

    async def _scan_blobs(self, digests: list[Digest], protected_ms: int) -> None:
        started = clock.monotonic()
        unlinked, unknown = await self._eraser.read_local(partial(unlinked_and_unknown_blobs, digests=digests))
        if protected_ms:
            unknown += await self._store.stored_before(unlinked, protected_ms / 1000)
        if not unknown:
            return

        recent_seconds = await self._eraser.read_local(partial(grace_seconds, keep_seconds=self._recent_seconds))
        old = await self._store.stored_before(unknown, time_for_ages() - recent_seconds)
        self.blobs += len(unknown)
        self.recent_blobs += len(unknown) - len(old)
        self.examples = [*self.examples, *map(str, unknown)][:MAX_EXAMPLES]
        for digest in unknown:
            with suppress(BlobNotFound):
                self.size_bytes += await threads.run(self._store.readers, partial(self._store.size_of, digest))
        await throttle(started)

        if self._delete:
            released = await self._eraser.release(old)
            erased = await self._store.erase(released, partial(self._eraser.release, released), {})
            self.deleted += len(erased)

    async def _scan_objects(self) -> None:
        sizes = await self._store.unknown_objects(self._recent_seconds)
        self.objects = len(sizes)
        if self.objects == MAX_UNKNOWN_OBJECTS:
            self.problem = f"the scan stopped after {self.objects} objects"
        self.size_bytes += sum(sizes.values())
        self.examples = [*self.examples, *sizes][:MAX_EXAMPLES]
        if self._delete and sizes:
            self.deleted += await self._store.delete_unknown_objects(sizes)


@peer_call("blobs/unknown", processing_seconds=lambda request: request.timeout_seconds)
async def scan_store(services: Services, request: StoreScanRequest) -> UnknownContent:
    """Count the unknown content of the member's store, and optionally delete it."""
    if refusal := services.store_refusal():
        return UnknownContent(services.this_member.member, services.this_member.region, problem=refusal)

    member = services.this_member
    if request.saved:
        count = await asyncio.to_thread(_read_count, services.config.data)
        return UnknownContent(member.member, member.region, member.store_id, blobs=count.kept, problem=count.problem)

    settings = await member.read_local(current_settings)
    scan = UnknownContentScan(BlobEraser.of(services), settings, delete=request.delete)
    try:
        async with asyncio.timeout(request.timeout_seconds):
            await member.store.renew_listing()  # An operator gets a new listing.
            # A count lists only the directories that have changed since the last one. A deletion lists all of them.
            listing = StoreListing(member.store) if request.delete else member.listing
            await scan.run(listing, is_urgent=True)
        problem = scan.problem
    except TimeoutError:
        problem = f"the scan did not finish within {request.timeout_seconds:g} s"
    except (LogError, StoreError) as error:
        problem = str(error)

    if scan.deleted:
        log.warning("unknown_blobs_deleted", extra={"blobs": scan.deleted})
    return UnknownContent(
        member=member.member,
        region=member.region,
        store_id=member.store_id,
        blobs=scan.blobs,
        recent_blobs=scan.recent_blobs,
        objects=scan.objects,
        size_bytes=scan.size_bytes,
        deleted=scan.deleted,
        examples=tuple(scan.examples),
        problem=problem,
    )


@operation("GET", "/gc/unknown", Action.INSPECT, NotFound)
async def get_unknown_blobs(services: Services, query: UnknownCountQuery) -> UnknownContentReport:
    """Count the stored blobs that the log does not know, and that garbage collection therefore keeps."""
    request = StoreScanRequest(query.timeout_seconds, saved=query.saved)
    scans = [_scan_member(services, member, request) for member in _selected_members(services, query)]
    return UnknownContentReport(tuple(await asyncio.gather(*scans)))


@operation("DELETE", "/gc/unknown", Action.MANAGE, NotFound)
async def delete_unknown_blobs(services: Services, query: UnknownContentQuery) -> UnknownContentReport:
    """Permanently delete the stored blobs that the log does not know. This cannot be undone."""
    request = StoreScanRequest(query.timeout_seconds, delete=True)
    # The members take turns, because several may share a bucket.
    results = [await _scan_member(services, member, request) for member in _selected_members(services, query)]
    return UnknownContentReport(tuple(results))


def _save_count(data_dir: Path, count: _SavedCount) -> None:
    (data_dir / COUNT_FILE).write_bytes(msgspec.json.encode(count))


def _read_count(data_dir: Path) -> _SavedCount:
    with suppress(OSError, *DECODE_ERRORS):
        return msgspec.json.decode((data_dir / COUNT_FILE).read_bytes(), type=_SavedCount)
    return _SavedCount()


def _selected_members(services: Services, query: UnknownContentQuery) -> list[str]:
    members = [services.this_member.member, *services.cluster.others]
    if query.member and query.member not in members:
        raise NotFound(f"the cluster has no member {query.member}; its members are {', '.join(members)}")
    return [query.member] if query.member else members


async def _scan_member(services: Services, member: str, request: StoreScanRequest) -> UnknownContent:
    reply = await call_member(services, member, scan_store, request)
    if isinstance(reply, UnreachableMember):
        return UnknownContent(reply.member, reply.region, problem=reply.reason)
    return reply
