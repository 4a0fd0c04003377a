"""Last-pull times, from the gateways to the log.

The gateways of a member write each manifest's last pull to the member's file, which also works without a quorum.
The member moves those times to the log once an hour. Before a retention run, every member is asked for the times that
are still in its file, so a run sees every pull or knows which regions have not responded.
"""

from __future__ import annotations

import asyncio
import statistics
from collections import defaultdict
from functools import partial
from itertools import batched
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.images import LastPull, RecordPulls
from consensus.state.read.repository_names import renamed_since
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.features.identity.pulls.file import wait_for_gateways, with_file
from node.features.identity.pulls.queries import forget_old_pulls
from node.features.lifecycle.retention import queries
from node.features.lifecycle.retention.queries import PendingPull
from node.management.controllers import Controller, ControllerContext
from node.schemas.base import Schema

CHECK_SECONDS = 60.0
LOG_INTERVAL_MS = 3_600_000
BATCH_SIZE = 300  # Pulls per command.
PAGE_SIZE = 600  # Pulls per reply. With the longest names, a reply still fits in the peer client's limit.


class PullQuery(Schema, frozen=True):
    """A request for the pulls that follow a repository and digest."""

    after: tuple[str, str] = ("", "")


class PendingPulls(Schema, frozen=True):
    """A page of the pulls that a member has not moved to the log, which is None if its file cannot be read."""

    member: str
    region: str
    now_ms: int
    pulls: list[PendingPull] | None


class ClusterPulls(NamedTuple):
    """The pulls that are not in the log by repository and digest, and the regions that have not reported theirs.

    `now_ms` is this member's time, unless most members report an earlier one.
    """

    pulls: dict[str, dict[str, int]]
    unknown_regions: list[str]
    now_ms: int


@peer_call("pulls")
async def pending_pulls(context: MemberContext, query: PullQuery) -> PendingPulls:
    """Return a page of the pulls that the member has served until now and has not moved to the log."""
    now_ms = clock.cluster_ms()
    after_repository, _ = query.after
    if not after_repository:  # This is the first page.
        await wait_for_gateways()

    read_page = partial(queries.read_pulls, after=query.after, limit=PAGE_SIZE)
    try:
        pulls = await with_file(context.this_member.state_dir.parent, read_page)
    except sqlite.Error, OSError:
        pulls = None
    return PendingPulls(context.this_member.member, context.this_member.region, now_ms, pulls)


async def collect_pulls(cluster: ClusterClient) -> ClusterPulls:
    """Ask all members for their pulls. Read the state afterwards, because members keep moving pulls to the log."""
    own_ms = clock.cluster_ms()
    first_pages = await cluster.call_all(pending_pulls, PullQuery())

    pulls = defaultdict[str, dict[str, int]](dict)
    unknown = set[str]()
    for first_page in first_pages:
        reply = first_page
        while isinstance(reply, PendingPulls) and reply.pulls:
            for repository, digest, time_ms in reply.pulls:
                pulls[repository][digest] = max(time_ms, pulls[repository].get(digest, 0))
            if len(reply.pulls) < PAGE_SIZE:
                break
            (reply,) = await cluster.call_each([reply.member], pending_pulls, PullQuery(reply.pulls[-1].key))
        if isinstance(reply, UnreachableMember) or reply.pulls is None:
            unknown.add(reply.region or reply.member)

    median_ms = statistics.median_low(page.now_ms for page in first_pages if isinstance(page, PendingPulls))
    return ClusterPulls(pulls, sorted(unknown), min(own_ms, median_ms))


async def log_pulls(context: ControllerContext) -> None:
    """Move each pull to the log once it has waited for LOG_INTERVAL_MS, and forget old consumers, until cancelled."""
    data_dir = context.config.data
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        cutoff_ms = clock.cluster_ms() - LOG_INTERVAL_MS
        future_ms = clock.cluster_ms() + clock.MAX_CLOCK_SKEW_MS  # A pull that a fast clock has dated does not wait.
        read_due = partial(queries.read_pulls, limit=BATCH_SIZE, cutoff_ms=cutoff_ms, future_ms=future_ms)

        after = ("", "")
        while pulls := await with_file(data_dir, partial(read_due, after=after)):
            first_ms = await with_file(data_dir, partial(queries.first_pull_times, pulls=pulls))
            last_pulls = await context.read_local(partial(_with_renames, first_ms))
            for start in range(0, len(last_pulls), BATCH_SIZE):
                await context.propose_or_raise(RecordPulls(tuple(last_pulls[start : start + BATCH_SIZE])))
            await with_file(data_dir, partial(queries.forget_pulls, pulls=pulls))
            after = pulls[-1].key
        await with_file(data_dir, forget_old_pulls)


async def log_pulls_of(context: ControllerContext, member: str) -> bool:
    """Record all pulls that a leaving member has not moved to the log, and return whether it has reported them."""
    query = PullQuery()
    while True:
        (reply,) = await context.cluster.call_each([member], pending_pulls, query)
        if isinstance(reply, UnreachableMember) or reply.pulls is None:
            return False

        pulls = [LastPull(RepositoryName(name), Digest.parse(digest), time_ms) for name, digest, time_ms in reply.pulls]
        for batch in batched(pulls, BATCH_SIZE, strict=False):
            await context.propose_or_raise(RecordPulls(batch))
        if len(pulls) < PAGE_SIZE:
            return True
        query = PullQuery(reply.pulls[-1].key)


def _with_renames(first_ms: dict[PendingPull, int], txn: ReadTxn) -> list[LastPull]:
    """Record each pull also for the repositories that had its name during the earlier pulls that it has replaced."""
    last_pulls = []
    for pull, since_ms in first_ms.items():
        until_ms = renamed_since(txn, pull.repository, since_ms) | {pull.repository: pull.time_ms}
        for name, latest_ms in until_ms.items():
            last_pulls.append(LastPull(RepositoryName(name), Digest.parse(pull.digest), min(pull.time_ms, latest_ms)))
    return last_pulls


CONTROLLER = Controller("pulls", log_pulls, on_every_member=True)
