"""A preview of garbage collection: the blobs that no manifest in their repository references."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial

from consensus.state.read.gc_queries import START, LinkCursor
from consensus.system import clock
from node.access import Action
from node.cluster.settings import current_settings
from node.cluster.this_member import PLAN_SECONDS
from node.features.placement.gc.queries import unreferenced_links
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from node.schemas.replication import MAX_LISTED, RepositoryBlobs

SCAN_BATCH_SIZE = 1000


class GcStatus(Schema, frozen=True):
    """The blobs that no manifest in their repository references, which garbage collection will delete.

    Attributes:
        grace_seconds: The time between marking an unreferenced blob and deleting it. 0 disables deletion.
        marked: The number of blobs whose grace period has already started.
        repositories: The 20 repositories with the most unreferenced bytes. A blob that several repositories share is
            counted in each of them.
        complete: Whether the scan finished in time. If false, the totals are lower bounds.
    """

    grace_seconds: float
    blobs: int
    marked: int
    size_bytes: int
    repositories: tuple[RepositoryBlobs, ...]
    complete: bool


@operation("GET", "/gc", Action.INSPECT)
async def get_gc_status(services: Services, _: ApiRequest) -> GcStatus:
    """Count the unreferenced blobs that garbage collection will delete. This changes nothing.

    The scan is throttled, and returns a partial result after 15 seconds. The blobs of deleted manifests count as
    referenced until the rollback window has passed.
    """
    blobs: Counter[str] = Counter()
    sizes: Counter[str] = Counter()
    marked = 0
    after: LinkCursor | None = START
    deadline = clock.monotonic() + PLAN_SECONDS
    while after is not None and clock.monotonic() < deadline:
        started = clock.monotonic()
        read_page = partial(unreferenced_links, after=after, limit=SCAN_BATCH_SIZE)
        links, after = await services.read_local(read_page)
        for link in links:
            blobs[str(link.repository)] += 1
            sizes[str(link.repository)] += link.size_bytes
            marked += link.marked_ms is not None
        await asyncio.sleep(clock.monotonic() - started)

    settings = await services.read_local(current_settings)
    largest_first = sorted(sizes, key=lambda name: (-sizes[name], name))
    return GcStatus(
        grace_seconds=settings.gc_grace_seconds,
        blobs=blobs.total(),
        marked=marked,
        size_bytes=sizes.total(),
        repositories=tuple(
            RepositoryBlobs(repository=name, blobs=blobs[name], size_bytes=sizes[name])
            for name in largest_first[:MAX_LISTED]
        ),
        complete=after is None,
    )
