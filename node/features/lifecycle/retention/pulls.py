"""Last-pull times, from the gateways to the log.

The gateways of a member write each manifest's last pull to a small SQLite file, which also works without a quorum.
The member moves those times to the log once an hour. Before a retention run, every member is asked for the times that
are still in its file, so a run sees every pull or knows which regions have not responded.
"""

from __future__ import annotations

import asyncio
import logging
import statistics
from collections import defaultdict
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

from consensus.errors import StateRejected
from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.images import LastPull, RecordPulls
from consensus.state.read.repository_names import renamed_since
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import clock, sqlite
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.features.lifecycle.retention import queries
from node.features.lifecycle.retention.kinds import RetentionPolicy, ignored_principals, retention_policies
from node.features.lifecycle.retention.queries import PendingPull
from node.management.controllers import Controller, ControllerContext
from node.management.hooks import GatewayHooks, HookContext
from node.schemas.base import Schema
from node.telemetry.logs import Debounce

PULLS_FILE = "pulls.sqlite"
FLUSH_SECONDS = 0.2  # How long a gateway buffers pulls.
CHECK_SECONDS = 60.0
LOG_INTERVAL_MS = 3_600_000
BATCH_SIZE = 300  # Pulls per command.
PAGE_SIZE = 600  # Pulls per reply. With the longest names, a reply still fits in the peer client's limit.


T = TypeVar("T")
_Buffer = dict[tuple[str, str, str], int]  # The Unix time in milliseconds by repository, digest and principal.

log = logging.getLogger(__name__)


class PullRecorder:
    """Records manifest pulls in a member's file.

    Call it from one event loop's thread only. Pulls that cannot be written stay in memory and are written later.
    """

    def __init__(self, data_dir: Path, state: StateReader) -> None:
        self._path = data_dir / PULLS_FILE
        self._state = state
        self._buffer: _Buffer = {}
        self._debounce = Debounce(self._submit, FLUSH_SECONDS)
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="pulls")
        self._connection: sqlite.Connection | None = None  # Only the writer uses this and the attributes below.
        self._has_failed = False
        self._unwritten: dict[tuple[str, str], int] = {}

    def record(self, repository: str, digest: str, principal: str) -> None:
        """Record that a manifest has just been pulled."""
        self._buffer[repository, digest, principal] = clock.cluster_ms()
        self._debounce.trigger()

    def close(self) -> None:
        """Write the buffered pulls, and wait for the writer."""
        self._debounce.flush()
        self._writer.submit(lambda: self._connection.close() if self._connection else None)
        self._writer.shutdown()

    def _submit(self) -> None:
        buffer = self._buffer
        self._buffer = {}
        with suppress(sqlite.Error, StateRejected):  # Without the policies, every pull counts.
            buffer = self._without_ignored(buffer)
        with suppress(RuntimeError):  # The recorder has been closed.
            self._writer.submit(self._write, buffer)

    def _without_ignored(self, buffer: _Buffer) -> _Buffer:
        """Leave out the pulls by principals that a cluster-wide policy of the repository has in `ignore_pulls_by`."""
        policies = self._state.read_blocking(retention_policies)
        if not policies.all.compiled(_ignores_any_pulls):
            return buffer

        return {
            (repository, digest, principal): time_ms
            for (repository, digest, principal), time_ms in buffer.items()
            if principal not in ignored_principals(policies.of(repository))
        }

    def _write(self, buffer: _Buffer) -> None:
        for (repository, digest, _), time_ms in buffer.items():
            self._unwritten[repository, digest] = max(time_ms, self._unwritten.get((repository, digest), 0))
        if not self._unwritten:
            return

        pulls = [PendingPull(repository, digest, time_ms) for (repository, digest), time_ms in self._unwritten.items()]
        try:
            self._connection = self._connection or _open(self._path)
            with sqlite.transaction(self._connection):
                queries.write_pulls(self._connection, pulls)
        except sqlite.Error as error:
            if not self._has_failed:
                log.warning("pulls_not_recorded", extra={"reason": str(error)})
            self._connection = None
            self._has_failed = True
        else:
            self._unwritten.clear()
            self._has_failed = False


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
    if not after_repository:  # Before the first page, the gateways need time to write their buffers.
        await asyncio.sleep(2 * FLUSH_SECONDS)

    read_page = partial(queries.read_pulls, after=query.after, limit=PAGE_SIZE)
    try:
        pulls = await with_pulls_file(context.this_member.state_dir.parent, read_page)
    except sqlite.Error:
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
    """Move each pull to the log once it has waited for LOG_INTERVAL_MS, until cancelled."""
    data_dir = context.config.data
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        cutoff_ms = clock.cluster_ms() - LOG_INTERVAL_MS
        future_ms = clock.cluster_ms() + clock.MAX_CLOCK_SKEW_MS  # A pull that a fast clock has dated does not wait.
        read_due = partial(queries.read_pulls, limit=BATCH_SIZE, cutoff_ms=cutoff_ms, future_ms=future_ms)

        after = ("", "")
        while pulls := await with_pulls_file(data_dir, partial(read_due, after=after)):
            first_ms = await with_pulls_file(data_dir, partial(queries.first_pull_times, pulls=pulls))
            last_pulls = await context.read_local(partial(_with_renames, first_ms))
            for start in range(0, len(last_pulls), BATCH_SIZE):
                await context.propose_or_raise(RecordPulls(tuple(last_pulls[start : start + BATCH_SIZE])))
            await with_pulls_file(data_dir, partial(queries.forget_pulls, pulls=pulls))
            after = pulls[-1].key


def _with_renames(first_ms: dict[PendingPull, int], txn: ReadTxn) -> list[LastPull]:
    """Record each pull also for the repositories that had its name during the earlier pulls that it has replaced."""
    last_pulls = []
    for pull, since_ms in first_ms.items():
        until_ms = renamed_since(txn, pull.repository, since_ms) | {pull.repository: pull.time_ms}
        for name, latest_ms in until_ms.items():
            last_pulls.append(LastPull(RepositoryName(name), Digest.parse(pull.digest), min(pull.time_ms, latest_ms)))
    return last_pulls


async def with_pulls_file(data_dir: Path, function: Callable[[sqlite.Connection], T]) -> T:
    """Run a function in a thread, on a member's file. Raises sqlite.Error."""

    def run() -> T:
        with closing(_open(data_dir / PULLS_FILE)) as connection:
            return function(connection)

    return await asyncio.to_thread(run)


def _open(path: Path) -> sqlite.Connection:
    connection = sqlite.connect(path)
    try:
        queries.prepare_pulls_file(connection)
    except sqlite.Error:
        connection.close()
        raise
    return connection


CONTROLLER = Controller("pulls", log_pulls, on_every_member=True)


def gateway_hooks(context: HookContext) -> GatewayHooks:
    """Record the pulls that a gateway serves."""
    recorder = PullRecorder(context.launch.config.data, context.state)
    context.stack.callback(recorder.close)
    return GatewayHooks(on_pull=recorder.record)


def _ignores_any_pulls(policies: Mapping[str, RetentionPolicy]) -> bool:
    return any(policy.ignore_pulls_by for policy in policies.values())
