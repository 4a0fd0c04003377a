"""The health checks of a node, as one gateway sees them. Every probe, metric, command and page gets them from here.

Other processes publish some results in the health table (`node.health.table`). The gateway makes the remaining checks
when it is asked, by reading the state and calling the metadata server and the replicator.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from consensus.errors import LogUnavailable, StateRejected
from consensus.state.read.view import StateReader
from consensus.system import clock, disk, sqlite
from consensus.version import RELEASE
from node.cluster.store_owner import StoreGuard
from node.health.checks import PASSED, Check, Outcome
from node.health.clock_check import ClockCheck
from node.health.effects import NEEDED_FOR_READINESS, failures
from node.load.check import LoadCheck
from node.metadata.rpc import MetadataClient, MetadataStatus
from node.runtime.alarm import Alarm, read_alarm
from node.runtime.launch import LOAD_FILE, ProcessSpec
from node.runtime.majority_time import MajorityTimeFile
from node.schemas.status import CheckResult, NodeStatus
from replication.stores import StoreError, UploadStore

STATUS_CACHE_SECONDS = 0.5  # How long the metadata server's status is cached.
UNHEALTHY_CACHE_SECONDS = 0.02  # The cache time when the node is not caught up or the metadata server does not respond.
COUNT_TIMEOUT_SECONDS = 1.0  # The status leaves out the number of uploads if the store is slower than this.

OK = "ok"
NOT_RESPONDING = "not responding"

_CHILD_CHECKS = (Check.GATEWAYS, Check.METADATA, Check.REPLICATOR, Check.MAINTENANCE)


@dataclass(slots=True)
class GatewayStorage:
    """The state reader and the upload store of a gateway, available once it has opened them."""

    reader: StateReader
    uploads: UploadStore


class ReplicatorSummary(Protocol):
    """The part of the replicator's status that the node status reports."""

    @property
    def pid(self) -> int:
        """The process id of the replicator."""

    @property
    def transfers(self) -> int:
        """The number of blobs that the replicator is fetching."""


class Health:
    """The health of the node, as seen by one gateway.

    The gateway sets `storage` once it has opened its storage, and sets `replicator` if the node runs a replicator.
    `registry` is OK while the gateway serves clients, and otherwise the reason why it does not.
    """

    def __init__(self, launch: ProcessSpec, metadata_status: MetadataClient) -> None:
        self.launch = launch
        self.table = launch.open_health_table()
        self.clock = ClockCheck(MajorityTimeFile(Path(launch.runtime)).now_ms)
        self.load = LoadCheck(Path(launch.runtime, LOAD_FILE), launch.config.node.gateway_count)
        self.storage: GatewayStorage | None = None
        self.registry = "not serving yet"
        self.store_guard: StoreGuard | None = None
        self.replicator: Callable[[], Awaitable[ReplicatorSummary | None]] | None = None
        self.metadata = metadata_status
        self._status_lock = asyncio.Lock()
        self._status_fetched_at = float("-inf")
        self._cached_status: MetadataStatus | None = None

    async def metadata_status(self, *, fresh: bool = False) -> MetadataStatus | None:
        """Return the metadata server's status, or None if it did not respond.

        The status is cached for up to STATUS_CACHE_SECONDS. An unhealthy status expires sooner, so that once one
        gateway has reported the node as ready, the other gateways do not contradict it. With `fresh`, any status does.
        """
        async with self._status_lock:
            may_cache_longer = self._cached_status and self._cached_status.caught_up and not fresh
            cache_seconds = STATUS_CACHE_SECONDS if may_cache_longer else UNHEALTHY_CACHE_SECONDS
            if clock.monotonic() - self._status_fetched_at > cache_seconds:
                try:
                    self._cached_status = await self.metadata.status()
                except LogUnavailable:
                    self._cached_status = None
                self._status_fetched_at = clock.monotonic()
            return self._cached_status

    def store_refusal(self) -> str:
        """Return the reason why the node may not use its blob store, without details, or ""."""
        return self.store_guard.refusal() if self.store_guard else ""

    def reported_checks(self) -> list[CheckResult]:
        """Return the results that are known without calling another process. They are the same in every gateway."""
        return _in_order(self._reported())

    async def checks(self) -> list[CheckResult]:
        """Return the results of all checks. This takes about a second at most, also if another process hangs."""
        metadata, replicator = await asyncio.gather(self.metadata_status(), self._replicator_status())
        return self._combine(metadata, replicator)

    async def readiness(self, excluded: Container[str] = ()) -> tuple[bool, dict[str, str]]:
        """Return whether the node is ready, and a summary of each check. Checks in `excluded` have no effect."""
        return self._readiness(await self.checks(), excluded)

    async def report(self) -> NodeStatus:
        """Build the status of the node."""
        node = self.launch.config.node
        metadata, replicator, uploads = await asyncio.gather(
            self.metadata_status(), self._replicator_status(), self._count_uploads()
        )
        results = self._combine(metadata, replicator)
        is_ready, summary = self._readiness(results)
        return NodeStatus(
            region=node.region,
            node=node.name,
            version=RELEASE,
            uptime_seconds=(clock.wall_ms() - self.launch.started_ms) // 1000,
            applied=self._applied(),
            commit=metadata.commit if metadata else None,
            term=metadata.term if metadata else None,
            leader=metadata.leader if metadata else None,
            metadata_pid=metadata.pid if metadata else None,
            replicator_pid=replicator.pid if replicator else None,
            fetches=replicator.transfers if replicator else None,
            gateway_pid=os.getpid(),
            gateways=node.gateway_count,
            free_bytes=self._free_bytes(),
            uploads=uploads,
            ready=is_ready,
            checks=summary,
            health=tuple(results),
        )

    def _reported(self) -> dict[Check, CheckResult]:
        results = {check: result for check in Check if (result := self.table.result(check))}
        supervisor = results.get(Check.SUPERVISOR)
        if supervisor and supervisor.is_fault:  # Its reports have expired, which says nothing about its children.
            results = {check: result for check, result in results.items() if check not in _CHILD_CHECKS}

        bucket = self.launch.config.bucket
        if not (bucket and bucket.redirects):  # A reload may have turned them off.
            results.pop(Check.REDIRECTS, None)

        _add(results, Check.CLOCK, self.clock.outcome())
        _add(results, Check.LOAD, self.load.outcome())
        if self.store_guard and (refusal := self.store_guard.explain()):
            results[Check.STORE] = _result(Check.STORE, Outcome.from_message("failed", refusal))
        return results

    def _combine(self, metadata: MetadataStatus | None, replicator: ReplicatorSummary | None) -> list[CheckResult]:
        """Add this gateway's own observations to the reported results."""
        config = self.launch.config
        results = self._reported()
        _add(results, Check.REGISTRY, PASSED if self.registry == OK else Outcome("failed", self.registry))
        _add(results, Check.STATE, self._check_state())
        _add(results, Check.METADATA, self._check_metadata(metadata))
        if config.is_member and metadata:
            _add(results, Check.CLUSTER, _check_cluster(metadata))
        if self.replicator:
            outcome = PASSED if replicator else Outcome("warning", NOT_RESPONDING)
            _add(results, Check.REPLICATOR, outcome)

        with suppress(OSError):
            reason = self.launch.unsupported_file.read_text("utf-8")
            results[Check.METADATA] = _result(Check.METADATA, Outcome.from_message("failed", f"stopped: {reason}"))
        if alarm := read_alarm(config.data):
            results |= _alarm_results(alarm)
        return _in_order(results)

    def _readiness(self, results: list[CheckResult], excluded: Container[str] = ()) -> tuple[bool, dict[str, str]]:
        """A failing store or a full disk does not affect readiness, because the node can still serve pulls."""
        needed = {*NEEDED_FOR_READINESS, Check.STORE} if self.store_refusal() else NEEDED_FOR_READINESS
        failed = [result for result in failures(results, needed) if result.name not in excluded]
        return not failed, {result.name: _summarize(result) for result in results}

    def _check_state(self) -> Outcome:
        if self._applied() is not None:
            return PASSED
        return Outcome("failed", "cannot be read")

    def _check_metadata(self, status: MetadataStatus | None) -> Outcome:
        if status is None:
            return Outcome("failed", NOT_RESPONDING)
        if not self.launch.config.is_member and not status.caught_up:
            return Outcome("failed", f"replaying the log: applied {status.applied} of {status.commit} entries")
        return PASSED

    async def _replicator_status(self) -> ReplicatorSummary | None:
        return await self.replicator() if self.replicator else None

    def _applied(self) -> int | None:
        """Return the highest log index that is visible to reads, or None if the state cannot be read."""
        try:
            return self.storage.reader.applied() if self.storage else None
        except sqlite.Error, StateRejected, OSError:
            return None

    def _free_bytes(self) -> int | None:
        try:
            return disk.free_bytes(self.launch.config.data)
        except OSError:
            return None

    async def _count_uploads(self) -> int | None:
        try:
            async with asyncio.timeout(COUNT_TIMEOUT_SECONDS):
                return (await self.storage.uploads.count()).total() if self.storage else None
        except StoreError, TimeoutError:
            return None


def _result(check: Check, outcome: Outcome) -> CheckResult:
    return CheckResult(check.value, outcome.state, outcome.cause, outcome.cure)


def _add(results: dict[Check, CheckResult], check: Check, outcome: Outcome) -> None:
    """Record an outcome unless the check has a result that is at least as bad. That one has the more precise cause."""
    observed = _result(check, outcome)
    if check not in results or observed.severity > results[check].severity:
        results[check] = observed


def _summarize(result: CheckResult) -> str:
    """Return OK, or the cause and any cure."""
    return f"{result.cause}. {result.cure}" if result.cure else result.cause or OK


def _in_order(results: dict[Check, CheckResult]) -> list[CheckResult]:
    return [results[check] for check in Check if check in results]


def _alarm_results(alarm: Alarm) -> dict[Check, CheckResult]:
    halted = Outcome.from_message("failed", alarm.message)
    results = {Check.METADATA: _result(Check.METADATA, Outcome("failed", "halted"))}
    if alarm.kind == "damaged":
        damaged = Outcome("degraded" if alarm.allows_reads else "failed", alarm.reason, halted.cure)
        return results | {Check.STATE: _result(Check.STATE, damaged)}
    return results | {Check.CLUSTER: _result(Check.CLUSTER, halted)}


def _check_cluster(metadata: MetadataStatus) -> Outcome:
    """Check that this member is caught up."""
    if metadata.caught_up:
        return PASSED
    if metadata.joining:
        cause = metadata.joining
    elif metadata.leader is None:
        cause = f"no leader: {metadata.problem or 'this member is not in contact with one'}"
    else:
        leader = metadata.leader
        cause = f"applied index {metadata.applied}, but the leader {leader} has not confirmed that it is the latest"
    return Outcome("failed", cause)
