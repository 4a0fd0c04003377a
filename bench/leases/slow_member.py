"""The `slow-member` benchmark: check that one slow region does not delay writes in the others.

The region is slowed in three ways: it stalls periodically, it applies the log too slowly, or it is repeatedly
partitioned.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from random import Random
from typing import Literal

import msgspec

from bench.leases.analysis import outside_windows, worst_windows
from bench.leases.bounds import BenchmarkScale, format_ms, percentile
from bench.leases.clients import (
    Action,
    RecordedResponse,
    RecordingClient,
    background_load,
    open_clients,
    seed_tags,
    wait_until_settled,
)
from chaos.disk.control import LossyMount
from chaos.disk.faults import Fault
from chaos.lab.cluster import Lab
from consensus.leases import LEASE_SECONDS
from consensus.system.clock import monotonic
from node.features.operations.members.api import ClusterLeases

WRITE_RATE = 10.0  # Writes per second, across both healthy regions.
BASELINE_MINUTES = 1.0
MAX_WINDOWS = 4
MAX_P99_RATIO = 2.0

_CHANGING_TAGS = 10
_STALL_SECONDS = 2.0
_STALL_PERIOD = 6.0
_PARTITION_SECONDS = 3.0
_PARTITION_PERIOD = 6.0
_PADDING_BYTES = 16_000  # Padding in bytes for each manifest, so that applying it writes at least four database pages.
# The delay of each write to the state files. With it, the member applies less than a tenth of the new entries.
_WRITE_DELAY = 0.04
# The fallback without FUSE: the metadata server runs for only a tenth of the time.
_PAUSE_PERIOD = 0.5
_PAUSE_SECONDS = 0.45
_POLL_SECONDS = 5.0
_STATUS_TIMEOUT_SECONDS = 15.0
_INDEX_TIMEOUT_SECONDS = 30.0

Log = Callable[[object], None]
FaultKind = Literal["stalls", "slow apply", "partitions"]
SLOW_REGION = "ap"
FAULT_KINDS: tuple[FaultKind, ...] = ("stalls", "slow apply", "partitions")


@dataclass(frozen=True, slots=True)
class FaultRun:
    """One run of one fault.

    `applied_fraction` is the fraction of the entries committed during the fault that the slow region applied. `reasons`
    holds the explanations that `meridian lease status` gave for that region.
    """

    kind: FaultKind
    description: str
    minutes: float
    applied_fraction: float
    reasons: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class FaultResult:
    """The effect of one fault on writes in the healthy regions.

    The p99 latencies are in seconds. `baseline_p99` is from before the fault and `overall_p99` covers the whole fault.
    `trimmed_p99` excludes the worst windows, each of which is one lease duration long.
    """

    run: FaultRun
    writes: int
    failed: int
    baseline_p99: float
    overall_p99: float
    trimmed_p99: float
    windows: int

    def missed_goals(self) -> list[str]:
        """Describe each goal that was not met during this fault."""
        messages = []
        if self.trimmed_p99 > MAX_P99_RATIO * self.baseline_p99:
            messages.append(
                f"p99 of writes in other regions, excluding {MAX_WINDOWS} windows, is {self.trimmed_p99 * 1e3:.0f} ms, "
                f"the goal is at most {MAX_P99_RATIO * self.baseline_p99 * 1e3:.0f} ms"
            )
        if self.failed:
            messages.append(f"{self.failed} of {self.writes} writes in other regions failed")
        if not self.run.reasons:
            messages.append("`meridian lease status` gave no reason")
        return [f"slow-member, {self.run.kind} in {SLOW_REGION}: {message}" for message in messages]


@dataclass(frozen=True, slots=True)
class SlowMemberResults:
    """The results of the `slow-member` benchmark."""

    faults: tuple[FaultResult, ...]

    def missed_goals(self) -> list[str]:
        """Describe each goal that was not met."""
        return [message for result in self.faults for message in result.missed_goals()]

    def to_markdown(self) -> str:
        """Format the results as Markdown."""
        lines = [
            f"The follower {SLOW_REGION} is slowed down while the two other regions handle {WRITE_RATE:g} writes per "
            f"second. The p99 latency of those writes must stay within {MAX_P99_RATIO:g}x the baseline, "
            f"excluding at most {MAX_WINDOWS} windows of one lease duration each.",
            "",
            f"| fault in {SLOW_REGION} | minutes | writes in other regions | failed writes | entries applied "
            "| baseline p99 (ms) | overall p99 (ms) | p99 outside windows (ms) | ratio | goal | windows excluded |",
            "| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |",
        ]
        lines += [
            f"| {result.run.description} | {result.run.minutes:g} | {result.writes:,} | **{result.failed}** "
            f"| {result.run.applied_fraction:.0%} | {format_ms(result.baseline_p99)} | {format_ms(result.overall_p99)} "
            f"| {format_ms(result.trimmed_p99)} | **{result.trimmed_p99 / result.baseline_p99:.2f}** "
            f"| {MAX_P99_RATIO:g} | {result.windows} |"
            for result in self.faults
        ]
        lines += ["", "Reasons shown by `meridian lease status` during each fault:", ""]
        lines += [f"- {result.run.kind}: {'; '.join(result.run.reasons) or 'none'}" for result in self.faults]
        return "\n".join(lines) + "\n"


async def measure_slow_member(
    cluster: Lab, scale: BenchmarkScale, log: Log, disk: LossyMount | None
) -> SlowMemberResults:
    """Run the `slow-member` benchmark with each kind of fault.

    `disk` is the FUSE mount that holds the slow region's data, or None if FUSE is not available.
    """
    results = []
    async with open_clients(cluster) as region_clients:
        for kind in FAULT_KINDS:
            if await cluster.leader() == SLOW_REGION:
                await cluster.move_leader(next(name for name in cluster.nodes if name != SLOW_REGION))
            results.append(await _measure(cluster, region_clients, kind, scale.minutes, disk))
            result = results[-1]
            log(
                f"slow-member, {kind}: p99 is {result.trimmed_p99 / result.baseline_p99:.2f}x the baseline "
                f"outside {result.windows} windows; {result.run}"
            )
    return SlowMemberResults(tuple(results))


async def _measure(
    cluster: Lab,
    region_clients: Mapping[str, RecordingClient],
    kind: FaultKind,
    minutes: float,
    disk: LossyMount | None,
) -> FaultResult:
    others = [client for name, client in region_clients.items() if name != SLOW_REGION]
    tags = [f"{number}" for number in range(_CHANGING_TAGS)]
    rng = Random(6)
    await seed_tags(region_clients, tags)
    await wait_until_settled(cluster, region_clients)
    history = others[0].history
    leader = await cluster.leader()
    history.responses.clear()

    def push_action(client: RecordingClient) -> Action:
        return lambda: client.push(rng.choice(tags), padding=_PADDING_BYTES)

    description, fault = _make_fault(cluster, kind, disk)
    async with background_load(*((WRITE_RATE / len(others), push_action(client)) for client in others)):
        await asyncio.sleep(60 * min(BASELINE_MINUTES, minutes))
        before = await _log_indexes(cluster, leader)
        started = monotonic()
        async with fault, _collect_reasons(cluster, leader) as reasons:
            await asyncio.sleep(60 * minutes)
            ended = monotonic()
            after = await _log_indexes(cluster, leader)
    written = max(1, after[0] - before[0])
    baseline = [response for response in history.responses if response.ended < started]
    during_fault = history.between(started, ended, regions=[client.region for client in others])
    return summarize(
        baseline, during_fault, FaultRun(kind, description, minutes, (after[1] - before[1]) / written, tuple(reasons))
    )


def summarize(
    baseline: Sequence[RecordedResponse], during_fault: Sequence[RecordedResponse], run: FaultRun
) -> FaultResult:
    """Compare the writes in the healthy regions during the fault with those before it."""
    baseline_p99 = percentile([response.seconds for response in baseline], 0.99)
    late = [response.started for response in during_fault if response.seconds > MAX_P99_RATIO * baseline_p99]
    windows = worst_windows(late, MAX_WINDOWS, LEASE_SECONDS)
    remaining = [response.seconds for response in outside_windows(during_fault, windows, LEASE_SECONDS)]
    return FaultResult(
        run,
        writes=len(during_fault),
        failed=sum(not response.is_ok for response in during_fault),
        baseline_p99=baseline_p99,
        overall_p99=percentile([response.seconds for response in during_fault], 0.99),
        trimmed_p99=percentile(remaining, 0.99),
        windows=len(windows),
    )


def _make_fault(
    cluster: Lab, kind: FaultKind, disk: LossyMount | None
) -> tuple[str, AbstractAsyncContextManager[None]]:
    """Return a description of the fault, and a context manager that injects it."""
    if kind == "stalls":
        description = f"metadata server paused for {_STALL_SECONDS:g} s every {_STALL_PERIOD:g} s"
        return description, _repeat_fault(_PauseFault(cluster), _STALL_SECONDS, _STALL_PERIOD)
    if kind == "partitions":
        description = f"partitioned for {_PARTITION_SECONDS:g} s every {_PARTITION_PERIOD:g} s"
        return description, _repeat_fault(_PartitionFault(cluster), _PARTITION_SECONDS, _PARTITION_PERIOD)
    if disk is None:
        description = f"metadata server paused for {_PAUSE_SECONDS:g} s every {_PAUSE_PERIOD:g} s"
        return description, _repeat_fault(_PauseFault(cluster), _PAUSE_SECONDS, _PAUSE_PERIOD)
    return f"each write to the state files takes {_WRITE_DELAY * 1e3:g} ms", _slow_disk(disk)


@asynccontextmanager
async def _slow_disk(disk: LossyMount) -> AsyncIterator[None]:
    disk.set_faults([Fault("write", match="/state/", delay_seconds=_WRITE_DELAY)])
    try:
        yield
    finally:
        disk.set_faults([])


class _PauseFault:
    """A fault that pauses the slow region's metadata server with SIGSTOP."""

    def __init__(self, cluster: Lab) -> None:
        self._lab = cluster
        self._pid = 0

    async def begin(self) -> None:
        self._pid = await self._lab.metadata_pid(SLOW_REGION)
        if self._pid:
            os.kill(self._pid, signal.SIGSTOP)

    def end(self) -> None:
        with suppress(ProcessLookupError):
            if self._pid:
                os.kill(self._pid, signal.SIGCONT)
        self._pid = 0


class _PartitionFault:
    """A fault that drops all traffic to and from the slow region."""

    def __init__(self, cluster: Lab) -> None:
        self._lab = cluster

    async def begin(self) -> None:
        self._lab.set(SLOW_REGION, both=True, cut=True)

    def end(self) -> None:
        self._lab.set(SLOW_REGION, both=True, cut=False)


@asynccontextmanager
async def _repeat_fault(fault: _PauseFault | _PartitionFault, seconds: float, period: float) -> AsyncIterator[None]:
    async def repeat() -> None:
        while True:
            started = monotonic()
            await fault.begin()
            await asyncio.sleep(seconds)
            fault.end()
            await asyncio.sleep(max(0.0, started + period - monotonic()))

    async with _background(repeat()):
        try:
            yield
        finally:
            fault.end()


@asynccontextmanager
async def _collect_reasons(cluster: Lab, leader: str) -> AsyncIterator[dict[str, None]]:
    """Poll `meridian lease status` during the block, and collect the distinct reasons for the slow region."""
    reasons: dict[str, None] = {}

    async def poll() -> None:
        while True:
            if reason := no_lease_reason(await asyncio.to_thread(lease_status, cluster, leader), SLOW_REGION):
                reasons[reason] = None
            await asyncio.sleep(_POLL_SECONDS)

    async with _background(poll()):
        yield reasons


@asynccontextmanager
async def _background(work: Coroutine[None, None, None]) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as group:
        task = group.create_task(work)
        try:
            yield
        finally:
            task.cancel()


def lease_status(cluster: Lab, region: str) -> ClusterLeases:
    """Run `meridian lease status` on the region's node and parse the output.

    Return a status without members if the command times out or prints no valid output.
    """
    config = str(cluster.nodes[region].config_file)
    command = [sys.executable, "-P", "-m", "node.cli", "lease", "status", "--json", "--config", config]
    with suppress(subprocess.TimeoutExpired, msgspec.DecodeError):
        process = subprocess.run(command, capture_output=True, check=False, timeout=_STATUS_TIMEOUT_SECONDS)
        return msgspec.json.decode(process.stdout, type=ClusterLeases)
    return ClusterLeases(members=())


def no_lease_reason(statuses: ClusterLeases, region: str) -> str:
    """Return the leader's reason why the region's node has no lease, or "" if it has one.

    Numbers in the reason are replaced with N, so that the same reason compares equal over time.
    """
    leaderships = (
        member.leases.leadership for member in statuses.members if member.leases and member.leases.leadership
    )
    reason = next(
        (holder.reason for leadership in leaderships for holder in leadership.holders if holder.member == region), ""
    )
    return re.sub("[0-9.]+", "N", reason)


async def _log_indexes(cluster: Lab, leader: str) -> tuple[int, int]:
    """Return the leader's commit index and the slow region's applied index."""
    async with asyncio.timeout(_INDEX_TIMEOUT_SECONDS):
        while True:
            leader_status, slow_status = await asyncio.gather(
                cluster.raft_status(leader), cluster.raft_status(SLOW_REGION)
            )
            if leader_status and slow_status:
                return leader_status.commit, slow_status.applied
