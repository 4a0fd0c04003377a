"""The images that the clients of some regions have pulled lately, according to the members' files."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated

from msgspec import Meta

from consensus.model.manifest import MAX_INTEGER
from consensus.state.commands.base import TimeMs
from consensus.system import sqlite
from consensus.system.tasks import run_all
from node.cluster.calls import peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.config.schema import Config
from node.features.identity.pulls import queries
from node.features.identity.pulls.file import wait_for_gateways, with_file
from node.management.services import Services
from node.schemas.base import Schema
from node.telemetry.logs import timestamp
from replication.placement.planner import ClusterMember

PulledImage = tuple[str, str]  # The repository at the time of the pull, and the manifest's digest.

IMAGES_PER_PAGE = 500  # With the longest names, a reply still fits in the peer client's limit.


class PullsQuery(Schema, frozen=True):
    """A request for the pulls since a Unix time. `after` is the `next` value of the previous page."""

    since_ms: TimeMs
    after: Annotated[int, Meta(ge=0, le=MAX_INTEGER)] = 0


class PullsPage(Schema, frozen=True):
    """A page of the manifests that a member has served, with their numbers of pulls.

    Attributes:
        next: The position from which to continue, or None at the end.
        problem: The reason why the member has no statistics, or "".
        kept_since_ms: The Unix time at which the member's records begin, if that is later than `since_ms`.
    """

    member: str
    region: str
    pulls: tuple[tuple[PulledImage, int], ...] = ()
    next: int | None = None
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
    return await read_page(services.config, query)


async def read_page(config: Config, query: PullsQuery) -> PullsPage:
    """Return a page of this member's pulls."""
    node = config.node

    def read(connection: sqlite.Connection) -> PullsPage:
        images = queries.read_image_pulls(connection, query.since_ms, query.after, IMAGES_PER_PAGE)
        pulls = tuple(((image.repository, image.digest), image.pulls) for image in images)
        position = images[-1].id if len(images) == IMAGES_PER_PAGE else None
        known_since_ms = queries.known_since_ms(connection)
        kept_since_ms = known_since_ms if known_since_ms > query.since_ms else None
        return PullsPage(node.name, node.region, pulls, position, kept_since_ms=kept_since_ms)

    try:
        return await with_file(config.data, read)
    except (sqlite.Error, OSError) as error:
        return PullsPage(node.name, node.region, problem=f"its file of pulls is unreadable: {error}")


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
            return await read_page(config, query)
        reply = await cluster.call(member.name, pulled_images, query)
        if isinstance(reply, UnreachableMember):
            return PullsPage(member.name, member.region, problem=f"it did not respond ({reply.reason})")
        return reply

    async def add_pulls_of(member: ClusterMember) -> None:
        subject = f"the pull statistics of {member.name} in region {member.region}"
        after: int | None = 0
        while after is not None:
            page = await ask(member, PullsQuery(since_ms, after))
            if page.problem:
                is_optional = has_full_member and not member.is_full_region
                remarks = statistics.warnings if is_optional else statistics.unavailable
                remarks.append(f"{subject} are unavailable: {page.problem}")
                return
            statistics.counts.update(dict(page.pulls))
            after = page.next
        if page.kept_since_ms:
            statistics.warnings.append(f"{subject} are complete only since {timestamp(page.kept_since_ms)}")

    await wait_for_gateways()
    await run_all(map(add_pulls_of, members))
    return statistics
