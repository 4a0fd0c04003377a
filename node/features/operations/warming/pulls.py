"""The images that the clients of some regions have pulled lately, counted from the members' audit files."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Literal, get_args

from consensus.state.commands.base import MAX_TIME_MS
from consensus.system import clock
from consensus.system.tasks import run_all
from node.cluster.calls import peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.config.schema import Config
from node.features.identity.audit.files import START, Position, scan_files
from node.management.services import Services
from node.registry.checks import is_download
from node.schemas.base import Schema
from node.telemetry.audit import AUDIT_DIRECTORY, CATEGORIES, AuditRecord, audit_files
from node.telemetry.logs import timestamp
from replication.placement.planner import ClusterMember

PullCategory = Literal["pulls", "busy-pulls", "anonymous-pulls"]
PulledImage = tuple[str, str]  # The repository at the time of the pull, and the manifest's digest.

FLUSH_SECONDS = 0.25  # The gateways need this long to write their buffers.
SCANS_PER_PAGE = 8
IMAGES_PER_PAGE = 500  # No further scan starts with this many, so that a reply fits in the peer client's limit.
SCAN_RESULT_BYTES = 300_000
FULL_SHARE = 0.9  # Files that use this much of their category's share have displaced older ones.


class PullsQuery(Schema, frozen=True):
    """A request for the pulls since a Unix time, from a position in one category of a member's audit files."""

    since_ms: int
    category: PullCategory
    position: Position = START


class PullsPage(Schema, frozen=True):
    """The downloads of manifests in a part of a member's files.

    Attributes:
        next: The position from which to continue, or None at the end.
        problem: The reason why the member has no statistics, or "".
        kept_since_ms: The Unix time at which the files begin, if they may have lost later pulls than `since_ms`.
    """

    member: str
    region: str
    pulls: tuple[tuple[PulledImage, int], ...] = ()
    next: Position | None = None
    problem: str = ""
    kept_since_ms: int | None = None


@dataclass
class PullStatistics:
    """The pulls of each image. `unavailable` has a sentence for each member whose pulls are missing."""

    counts: Counter[PulledImage] = field(default_factory=Counter)
    unavailable: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


@peer_call("warming/pulls", processing_seconds=lambda _: 10.0, needs_store=False)
async def pulled_images(services: Services, query: PullsQuery) -> PullsPage:
    """Return a page of the member's pulls."""
    return await asyncio.to_thread(read_page, services.config, query)


def read_page(config: Config, query: PullsQuery) -> PullsPage:
    """Count a page of this member's pulls. This blocks."""
    node = config.node
    if not config.audit.enabled:
        return PullsPage(node.name, node.region, problem="it records no pulls, because audit.enabled is false")
    try:
        counts, position = _count_pulls(config, query)
        kept_since_ms = _kept_since_ms(config, query)
    except OSError as error:
        return PullsPage(node.name, node.region, problem=f"its audit files are unreadable: {error.strerror}")
    return PullsPage(node.name, node.region, tuple(counts.items()), position, kept_since_ms=kept_since_ms)


def _count_pulls(config: Config, query: PullsQuery) -> tuple[Counter[PulledImage], Position | None]:
    counts = Counter[PulledImage]()
    since = timestamp(query.since_ms)

    def count(record: AuditRecord) -> bool:
        """Count a download, and return whether its image is new."""
        if not is_download(record) or record.time < since:
            return False
        counts[record.repository, record.digest] += 1
        return counts[record.repository, record.digest] == 1

    directory = config.data / AUDIT_DIRECTORY / query.category
    times_ms = (query.since_ms, MAX_TIME_MS)
    position = query.position
    for _ in range(SCANS_PER_PAGE):
        scan = scan_files(directory, config.node.name, position, SCAN_RESULT_BYTES, select=count, times_ms=times_ms)
        if scan.reached is None:
            return counts, None
        position = scan.end
        if len(counts) >= IMAGES_PER_PAGE:
            break
    return counts, position


def _kept_since_ms(config: Config, query: PullsQuery) -> int | None:
    files = audit_files(config.data / AUDIT_DIRECTORY / query.category)
    size_bytes = 0
    for file in files:
        with suppress(FileNotFoundError):
            size_bytes += file.stat().st_size

    kept_since_ms = clock.cluster_ms() - int(1000 * config.audit.max_age_seconds)
    if size_bytes >= FULL_SHARE * config.audit.max_bytes * CATEGORIES[query.category]:
        kept_since_ms = max(kept_since_ms, int(files[0].stem))
    return kept_since_ms if kept_since_ms > query.since_ms else None


async def collect_pulls(
    config: Config, cluster: ClusterClient, members: Sequence[ClusterMember], since_ms: int
) -> PullStatistics:
    """Add up the pulls that the members have served since a Unix time.

    An edge may be switched off at any time, so beside other members its silence is only a warning.
    """
    statistics = PullStatistics()
    has_full_member = any(member.is_full_region for member in members)

    async def ask(member: ClusterMember, query: PullsQuery) -> PullsPage:
        if member.name == config.node.name:
            return await asyncio.to_thread(read_page, config, query)
        reply = await cluster.call(member.name, pulled_images, query)
        if isinstance(reply, UnreachableMember):
            return PullsPage(member.name, member.region, problem=f"it did not respond ({reply.reason})")
        return reply

    async def add_pulls_of(member: ClusterMember) -> None:
        subject = f"the pull statistics of {member.name} in region {member.region}"
        kept_since_ms = 0
        for category in get_args(PullCategory):
            position: Position | None = START
            while position is not None:
                page = await ask(member, PullsQuery(since_ms, category, position))
                if page.problem:
                    is_optional = has_full_member and not member.is_full_region
                    remarks = statistics.warnings if is_optional else statistics.unavailable
                    remarks.append(f"{subject} are unavailable: {page.problem}")
                    return
                statistics.counts.update(dict(page.pulls))
                kept_since_ms = max(kept_since_ms, page.kept_since_ms or 0)
                position = page.next
        if kept_since_ms:
            statistics.warnings.append(f"{subject} are complete only since {timestamp(kept_since_ms)}")

    await asyncio.sleep(FLUSH_SECONDS)
    await run_all(map(add_pulls_of, members))
    return statistics
