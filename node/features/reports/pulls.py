"""The number of pulls and the last pull of each image in a list.

Members move both to the log only from time to time, so each member is asked for the rest. That writes nothing.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import closing, suppress
from functools import partial
from itertools import islice
from typing import Annotated

from msgspec import Meta

from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import project_of
from consensus.state.commands.usage import DAY_MS
from consensus.state.read.repository_names import NameTimes, name_times
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from node.access import Action
from node.cluster.calls import MemberContext, peer_call
from node.features.lifecycle.usage.usage_file import UnsentPulls, UsageFile
from node.features.reports import queries
from node.features.reports.verdicts import MAX_IMAGES
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import DigestsQuery, Repository, Time
from node.schemas.base import Schema
from node.schemas.replication import DigestText
from node.telemetry.logs import timestamp

PULL_DAYS = 30
MAX_FORMER_NAMES = 4
MEMBER_SECONDS = 1.5  # A list does not wait longer than this for another member.


class ManifestPulls(Schema, frozen=True):
    """The pulls of a manifest in all regions, by any tag or by its digest.

    Attributes:
        pulls: Its pulls in the last 30 days. A HEAD request and the GET that follows it are one.
        last_pull: The time that retention policies use. It honors `ignore_pulls_by`. It also advances with requests
            that are not counted, such as a scanner's or the check of a client that pushes.
    """

    pulls: int
    last_pull: Time | None

    @property
    def last_counted_pull(self) -> str | None:
        """`last_pull`, unless it is within the 30 days although no pull was counted in them."""
        first_day = clock.cluster_ms() // DAY_MS + 1 - PULL_DAYS
        is_recent = self.last_pull is not None and self.last_pull >= timestamp(first_day * DAY_MS)
        return None if is_recent and not self.pulls else self.last_pull


class PullCounts(Schema, frozen=True):
    """The pulls by digest. The recent pulls at `missing_members` are not included, because those did not respond."""

    images: dict[str, ManifestPulls]
    missing_members: tuple[str, ...]


class RecentPullsQuery(Schema, frozen=True):
    """A request for the pulls of some manifests that a member has not moved to the log."""

    repository: Repository
    digests: Annotated[tuple[DigestText, ...], Meta(max_length=MAX_IMAGES)]


class RecentPulls(Schema, frozen=True):
    """A member's reply to `recent_pulls`. `last_pulls_ms` has Unix times by digest."""

    member: str
    region: str
    unsent: list[UnsentPulls]
    last_pulls_ms: dict[str, int]


@peer_call("pulls/recent")
async def recent_pulls(context: MemberContext, query: RecentPullsQuery) -> RecentPulls:
    """Return the pulls of some manifests that are still in the member's file."""
    member = context.this_member
    data_dir = member.state_dir.parent
    names = await member.read_local(partial(_recent_names, query.repository))

    def read_file() -> RecentPulls:
        unsent = []
        with closing(UsageFile(data_dir)) as file:
            for name, days in _counted_days(names).items():
                unsent += file.unsent_pulls(name, query.digests, days)
            times_ms = queries.unlogged_last_pulls_ms(names, query.digests, file.connection)
        return RecentPulls(member.member, member.region, unsent, times_ms)

    return await asyncio.to_thread(read_file)


def _recent_names(repository: str, txn: ReadTxn) -> list[NameTimes]:
    return list(islice(name_times(txn, repository), MAX_FORMER_NAMES + 1))


@operation("GET", "/pull-counts/{repository}", Action.PULL)
async def count_pulls(services: Services, query: DigestsQuery) -> PullCounts:
    """Get the number of pulls in the last 30 days, and the last pull, of several images."""
    return await collect_pull_counts(services, *query.parse())


async def collect_pull_counts(services: Services, repository: RepositoryName, digests: list[Digest]) -> PullCounts:
    """Return the pulls of up to MAX_IMAGES manifests."""
    query = RecentPullsQuery(repository.value, tuple(map(str, digests)))
    members = {services.this_member.member, *services.cluster.others}
    replies: list[RecentPulls] = []

    async def ask(member: str) -> None:
        with suppress(TimeoutError, sqlite.Error):
            async with asyncio.timeout(None if member == services.this_member.member else MEMBER_SECONDS):
                (reply,) = await services.cluster.call_each([member], recent_pulls, query)
            if isinstance(reply, RecentPulls):
                replies.append(reply)

    await asyncio.gather(*map(ask, members))
    images = await services.read_local(partial(_add_logged_pulls, repository, digests, replies))
    return PullCounts(images, tuple(sorted(members - {reply.member for reply in replies})))


def _add_logged_pulls(
    repository: RepositoryName, digests: list[Digest], replies: list[RecentPulls], txn: ReadTxn
) -> dict[str, ManifestPulls]:
    logged_batches = queries.logged_batches(txn)
    recent = Counter[str]()
    for reply in replies:
        for unsent in reply.unsent:
            if unsent.sequence > logged_batches.get(unsent.source, 0):  # Otherwise it has reached the log meanwhile.
                recent[unsent.digest] += unsent.pulls

    days_by_name = _counted_days(_recent_names(repository.value, txn))
    images = {}
    for digest in digests:
        logged = sum(queries.logged_pulls(txn, name, digest, days) for name, days in days_by_name.items())
        pulls = logged + recent[str(digest)]
        times_ms = [reply.last_pulls_ms.get(str(digest), 0) for reply in replies]
        last_ms = max([queries.logged_last_pull_ms(txn, repository, digest), *times_ms])
        images[str(digest)] = ManifestPulls(pulls, timestamp(last_ms) if last_ms else None)
    return images


def _counted_days(names: list[NameTimes]) -> dict[str, set[int]]:
    """Return the days that count under each name of a repository. `names` starts with the current one.

    Counts are daily, so the day of a rename can include another repository's pulls. It is left out in other projects.
    """
    today = clock.cluster_ms() // DAY_MS
    days_by_name: dict[str, set[int]] = {}
    for name, since_ms, until_ms in names:
        first_day = since_ms // DAY_MS
        last_day = until_ms // DAY_MS
        days = {day for day in range(today + 1 - PULL_DAYS, today + 1) if first_day <= day <= last_day}
        if project_of(name) != project_of(names[0].name):
            days -= {first_day, last_day}
        days_by_name.setdefault(name, set()).update(days)
    return days_by_name
