"""Fetches the blobs that the replication policy requires in this node's region, without waiting for a pull.

The controller processes new pushes as they are applied, starting from the last policy change or from its own start. In
parallel, it scans all older pushes, by priority and newest first. It repeats that scan every day, because a store can
lose blobs. Neither waits for a listing of the store.

No state has to survive a crash: stored blobs stay stored, and partial downloads are resumed. Without a policy, the
controller only waits for one.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from consensus.errors import ConsensusError, LogUnavailable
from consensus.model.names import Digest
from consensus.model.policy import POLICY_KINDS, REPLICATION_KIND, ReplicationPolicy
from consensus.model.projects import NO_PROJECT
from consensus.state.read.cluster import MEMBERSHIP_KIND
from consensus.state.read.resources import changed_projects
from consensus.state.read.view import ReadTxn
from consensus.system import clock, sqlite
from consensus.system.timeouts import wait_for_event
from node import pace
from node.cluster.roles import placement_policy
from node.config.schema import Config
from node.metadata.background_reads import LocalReader, ReaderPool, background_reader
from node.metadata.consistency import CatchUpStatus
from node.metadata.jobs import run_with_restarts
from node.metadata.watch import FALLBACK_SECONDS, MEMBERSHIP, StateWatch
from node.replicator.backlog_estimate import BacklogEstimator
from node.replicator.prefetch import PREFETCH_PRIORITY, Prefetcher
from node.storage.base import NodeStore
from node.telemetry import metrics
from replication.fetch.ratelimit import BandwidthLimiter
from replication.fetch.sources import BlobRequest, Priority
from replication.peers.messages import TransferCause, TransferReason
from replication.placement.backlog import MAX_BACKLOG_ENTRIES, Backlog, PlannedFetch
from replication.placement.rules import RegionRequirement
from replication.placement.scan import PolicyScan, ScanCursor, build_blob_request
from replication.placement.slo import SloTracker
from replication.reports import BacklogReport
from replication.timing import FULL_SCAN_SECONDS, TICK_SECONDS

POLICY_CHANGE_RESCAN_SECONDS = 120.0  # Deletions that were in progress at a change of the policy have finished by then.
MIN_READY_BYTES = 16 * 1024 * 1024  # Small blobs are planned in larger numbers, to last until the next step.


class _ScanResult(NamedTuple):
    """The result of one scan step.

    `pushes` lists the new pushes that the region must store, each with its missing blobs. `has_more` is true if further
    new pushes are waiting to be scanned. `is_restarted` is true if a change to the policy has started a full scan.
    """

    policy: ReplicationPolicy
    applied: int
    cursor: ScanCursor
    fetches: list[PlannedFetch]
    pushes: list[tuple[RegionRequirement, list[PlannedFetch]]]
    has_more: bool = False
    is_restarted: bool = False


class PolicyController:
    """The WorkSource for the replication policy. It also applies the policy's bandwidth limits to `limiter`.

    The blobs that `prefetcher` plans are fetched too. `get_status` may raise LogUnavailable.
    """

    def __init__(
        self,
        config: Config,
        blobs: NodeStore,
        limiter: BandwidthLimiter,
        prefetcher: Prefetcher,
        get_status: Callable[[], Awaitable[CatchUpStatus]],
    ) -> None:
        self._member = config.node.name
        self._region = region = config.node.region
        self._state_dir = state_dir = config.data / "state"
        self._blobs = blobs
        self._limiter = limiter
        self._prefetcher = prefetcher
        self._estimator = BacklogEstimator(region, state_dir, blobs)
        self._slo_tracker = SloTracker(ReplicationPolicy(), region)
        self._get_status = get_status
        self._scanned_until_ms = 0  # Every push in the cluster up to this time has been scanned.
        self._rescan_requested = False  # A required blob was removed or was not planned.
        self._cursor = ScanCursor()
        self._is_scanned = False  # Whether a full scan has finished under this policy version.
        self._rescan_at = 0.0
        self._has_rules = False
        self._backlog = Backlog()
        self._ready: deque[BlobRequest] = deque()
        self._step_needed = asyncio.Event()

    def next(self) -> BlobRequest | None:
        """Return the next blob to fetch, or None. An empty queue wakes the planner if the backlog has more."""
        if self._ready:
            return self._ready.popleft()
        if self._backlog:
            self._step_needed.set()
        return None

    def on_finished(self, digest: Digest, *, stored: bool, tried: bool = True) -> None:
        """Record the result of a fetch in the backlog and the SLO tracker."""
        self._backlog.on_finished(digest, stored=stored, now=clock.monotonic(), tried=tried)
        if stored:
            self._slo_tracker.record_stored(digest, clock.cluster_ms())

    def request_rescan(self) -> None:
        """Request a new full scan, because a blob that the policy requires here was removed or was not planned."""
        self._rescan_requested = True

    def advance_rescan(self) -> None:
        """Start the periodic scan as soon as the current one has finished, because the store has been listed."""
        self._rescan_at = 0.0

    @property
    def report(self) -> BacklogReport:
        """The size of the backlog, its ETA and the SLO compliance."""
        remaining_bytes, eta_seconds = self._estimator.remaining(self._backlog)
        return BacklogReport(
            policy=self._cursor.version,
            blobs=len(self._backlog),
            size_bytes=self._backlog.size_bytes,
            complete=self._is_complete,
            age_seconds=round(self._backlog.age_seconds(clock.monotonic()), 1),
            remaining_bytes=remaining_bytes,
            eta_seconds=None if eta_seconds is None else round(eta_seconds, 1),
            slos=self._slo_tracker.report(clock.cluster_ms()),
        )

    async def load_limits(self) -> None:
        """Apply the bandwidth limits, if the metadata exists yet. Call this before any fetch starts."""
        with suppress(ConsensusError, sqlite.Error, OSError):
            active = await asyncio.to_thread(ReaderPool(self._state_dir).read_blocking, ReadTxn.policy)
            self._limiter.configure(active.policy.limits, clock.cluster_ms())

    async def run(self, on_work: Callable[[], None], watch: StateWatch) -> None:
        """Plan fetches until cancelled. `on_work` is called when there are blobs to fetch."""
        await watch.until_state_exists()
        with background_reader(self._state_dir) as read_limits, background_reader(self._state_dir) as read_local:
            follow_policy = partial(self._follow_policy, watch, read_limits)
            async with asyncio.TaskGroup() as group:
                group.create_task(self._estimator.run())
                group.create_task(run_with_restarts("bandwidth-limits", follow_policy))
                group.create_task(
                    run_with_restarts("replication-policy", partial(self._plan_loop, on_work, read_local))
                )

    @property
    def _is_complete(self) -> bool:
        return self._is_scanned and not self._cursor.projects and self._backlog.complete

    async def _follow_policy(self, watch: StateWatch, read_local: LocalReader) -> None:
        """Update the bandwidth limits and wake the planner after a change of policy, even while the planner is busy."""
        changes = watch.subscribe(*POLICY_KINDS, MEMBERSHIP)
        while True:
            active = await read_local(ReadTxn.policy)
            self._limiter.configure(active.policy.limits, clock.cluster_ms())
            placement = await read_local(partial(placement_policy, member=self._member))
            if placement.version != self._cursor.version:
                self._step_needed.set()
            await changes.wait(TICK_SECONDS if active.policy.limits else math.inf)  # Limits depend on the time of day.

    async def _plan_loop(self, on_work: Callable[[], None], read_local: LocalReader) -> None:
        while True:
            min_seconds, max_seconds = await self._plan(on_work, read_local)
            await asyncio.sleep(min_seconds)
            await wait_for_event(self._step_needed, max_seconds - min_seconds)

    async def _plan(self, on_work: Callable[[], None], read_local: LocalReader) -> tuple[float, float]:
        """Run one planning step, and return the minimum and maximum seconds to sleep before the next."""
        self._step_needed.clear()
        caught_up_ms = await self._caught_up_ms()
        is_maintainer = await self._blobs.is_maintainer()  # Only one of the nodes that share a store fetches blobs.

        started_at = clock.monotonic()
        new_limit = MAX_BACKLOG_ENTRIES if is_maintainer else 0
        old_limit = self._backlog.backfill_capacity if is_maintainer else 0
        result = await read_local(partial(self._scan, self._cursor, new_limit=new_limit, old_limit=old_limit))
        if result.is_restarted:
            self._adopt_policy(result.policy)
        is_finished = result.cursor == self._cursor
        self._cursor = result.cursor
        needed_ms = self._scanned_until_ms  # Lag starts when a deadline does.
        self._update_slos(result, caught_up_ms)

        if result.fetches:  # They may be more urgent than the queued fetches.
            self._backlog.requeue(request.digest for request in self._ready)
            self._ready.clear()
            # Add them before any await, because the cursor has already moved past them.
            self._backlog.add([replace(fetch, needed_ms=needed_ms) for fetch in result.fetches], clock.monotonic())

        prefetches = await self._prefetcher.plan(read_local, result.policy, result.applied)
        self._backlog.add([replace(fetch, needed_ms=needed_ms) for fetch in prefetches], clock.monotonic())
        # Drop prefetches of replaced images, so that they do not displace other entries.
        self._backlog.retain(PREFETCH_PRIORITY, prefetches)

        if self._backlog and not self._ready:
            await self._fill_ready_queue(read_local)
        if self._ready:
            on_work()

        self._schedule_rescan()
        self._estimator.update(self._backlog, complete=self._is_complete)
        metrics.observe_policy(self.report, self._slo_tracker)

        min_seconds = pace.PLACEMENT_STEP.pause_after(clock.monotonic() - started_at)
        if not is_finished:
            return min_seconds, min_seconds
        return min_seconds, TICK_SECONDS if result.policy.rules or result.policy.prefetch else FALLBACK_SECONDS

    def _adopt_policy(self, policy: ReplicationPolicy) -> None:
        """Discard everything that was planned under the previous policy."""
        if self._scanned_until_ms and not self._has_rules:  # The last step may be long ago, but nothing was due then.
            self._scanned_until_ms = clock.cluster_ms()
        self._has_rules = bool(policy.rules)
        self._backlog = Backlog()
        self._ready.clear()
        self._is_scanned = False
        is_start = not self._scanned_until_ms
        self._rescan_at = clock.monotonic() + (FULL_SCAN_SECONDS if is_start else POLICY_CHANGE_RESCAN_SECONDS)
        self._slo_tracker.set_policy(policy)
        self._estimator.reset()

    async def _caught_up_ms(self) -> int:
        """Return the current time if the metadata is caught up, and 0 otherwise."""
        now_ms = clock.cluster_ms()
        with suppress(LogUnavailable):
            return now_ms if (await self._get_status()).caught_up else 0
        return 0

    def _update_slos(self, result: _ScanResult, caught_up_ms: int) -> None:
        """Pass the new pushes to the SLO tracker.

        An image may have been pushed long before it got the tag that makes it required. Its deadline therefore starts
        no earlier than the last time at which all pushes had been scanned. That time does not advance while the node is
        partitioned, so images delayed by a partition count as late.
        """
        now_ms = clock.cluster_ms()
        # Pushes from while the node was down are not tracked.
        tracked_pushes = result.pushes if self._scanned_until_ms else []
        for requirement, missing in tracked_pushes:
            pushed_ms = max((fetch.pushed_ms for fetch in missing), default=0)
            digests = [fetch.digest for fetch in missing]
            self._slo_tracker.record_push(requirement.rules, digests, max(pushed_ms, self._scanned_until_ms), now_ms)
        self._slo_tracker.check_deadlines(now_ms)
        if not result.has_more:
            self._scanned_until_ms = max(self._scanned_until_ms, caught_up_ms)

    async def _fill_ready_queue(self, read_local: LocalReader) -> None:
        planned = self._backlog.next(clock.monotonic(), clock.cluster_ms(), MIN_READY_BYTES)
        try:
            requests = await read_local(partial(self._build_requests, planned))
        except BaseException:
            self._backlog.requeue(fetch.digest for fetch in planned)
            raise
        self._ready.extend(requests.values())
        for fetch in planned:
            if fetch.digest not in requests:  # The blob no longer belongs to any repository.
                self.on_finished(fetch.digest, stored=True)

    def _schedule_rescan(self) -> None:
        """Start another full scan if one is due.

        A scan is due every day, and whenever a blob is known to have been missed. One is also due soon after a policy
        change, because blobs that were being deleted at that moment may have appeared to be present.
        """
        now = clock.monotonic()
        is_finished = not self._cursor.oldest
        needs_rescan = self._backlog.take_rescan_request() or self._rescan_requested
        is_due = is_finished and now >= self._rescan_at
        self._is_scanned = (self._is_scanned or is_finished) and not needs_rescan
        if is_due:
            self._rescan_at = now + FULL_SCAN_SECONDS
        if is_due or needs_rescan:
            self._rescan_requested = False
            self._cursor = ScanCursor(self._cursor.version, self._cursor.newest, self._cursor.newest)

    def _scan(self, cursor: ScanCursor, txn: ReadTxn, *, new_limit: int, old_limit: int) -> _ScanResult:
        active = placement_policy(txn, self._member)
        has_changed = active.version != cursor.version
        if not active.policy.rules:
            return _ScanResult(active.policy, txn.applied, ScanCursor(active.version), [], [], is_restarted=has_changed)

        is_restarted = has_changed and self._needs_full_scan(cursor, active.version, txn)
        if is_restarted:  # Pushes since the last step still count as new.
            newest = cursor.newest or txn.applied
            cursor = ScanCursor(active.version, newest, newest)
        elif has_changed:
            projects = changed_projects(txn, [REPLICATION_KIND], cursor.version)
            cursor = cursor.with_changed_projects(active.version, projects)

        pushes: list[tuple[RegionRequirement, list[PlannedFetch]]] = []
        scan = PolicyScan(
            active.policy,
            self._region,
            is_present=self._blobs.contains,
            on_push=lambda requirement, missing: pushes.append((requirement, missing)),
            was_present=self._blobs.was_listed,
            on_truncated=self.request_rescan,
        )
        cursor, fetches = scan.advance(txn, cursor, new_limit=new_limit, old_limit=old_limit)
        fetches = self._without_present(fetches, pushes)
        has_more = bool(txn.pushed_manifests(cursor.newest, txn.applied, 1))
        return _ScanResult(active.policy, txn.applied, cursor, fetches, pushes, has_more, is_restarted)

    def _without_present(
        self, fetches: list[PlannedFetch], pushes: list[tuple[RegionRequirement, list[PlannedFetch]]]
    ) -> list[PlannedFetch]:
        """Leave out the blobs of old images that a bucket has, although its listing lacks them."""
        if self._blobs.stores_locally:
            return fetches
        checked = {fetch.digest for _, missing in pushes for fetch in missing}
        present = self._blobs.sizes_of({fetch.digest for fetch in fetches} - checked)
        return [fetch for fetch in fetches if fetch.digest not in present]

    def _needs_full_scan(self, cursor: ScanCursor, version: int, txn: ReadTxn) -> bool:
        """Return whether a new policy version has the first rules, or more changes than those of projects."""
        if not cursor.newest or version < cursor.version:
            return True
        if cursor.version < txn.kind_mod_index(MEMBERSHIP_KIND) <= version:  # The regions of a "*" may have changed.
            return True
        return NO_PROJECT in changed_projects(txn, POLICY_KINDS, cursor.version)

    def _build_requests(self, planned: list[PlannedFetch], txn: ReadTxn) -> dict[Digest, BlobRequest]:
        local_store = self._blobs.store_id
        requests = {}
        for fetch in planned:
            if txn.repositories_with(fetch.digest, 1):
                reason = TransferReason(TransferCause.RULE, fetch.repository, fetch.rule)
                request = build_blob_request(
                    txn, fetch.digest, fetch.size_bytes, local_store, Priority.POLICY, reason=reason
                )
                requests[fetch.digest] = replace(request, needed_ms=fetch.needed_ms or txn.policy().set_ms)
        return requests
