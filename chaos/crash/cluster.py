"""The outage test for a three-region cluster (`python -m chaos regions`).

Each round pushes to all regions, injects an outage, heals it and checks every region. Every acknowledged write must be
present in every region, in an order that is consistent with the reads during the round, and all members must have the
same state. Data is kept from one round to the next. As in `chaos.crash.single`, the same seed produces a similar run
but not an identical one.

In addition to the violations of `chaos.crash.check`, the test reports:

- `minority-ack`: a region without a quorum acknowledged a write, other than a blob while its lease was valid.
- `unavailable`: a region with a quorum acknowledged no write of a tag or manifest for too long.
- `unexpected-election`: the term increased although no election was needed.
- `diverged`: regions returned different values or have different state hashes.
- `node-failed`: a node did not start or did not shut down cleanly.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from pathlib import Path
from random import Random

from chaos.crash.check import Violation, differences, find_violations, reset_history
from chaos.crash.observe import Observations, observe
from chaos.crash.outages import Outage, acknowledged_writes, build_outage, logged_writes, longest_gap, needs_quorum
from chaos.crash.workload import run_workload
from chaos.disk.control import LossyMount
from chaos.harness.client import RecordingClient, RequestIndeterminate, RequestRejected, UnexpectedResponse
from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.history import RegisterKey, WriteHistory
from chaos.harness.node import READY_TIMEOUT_SECONDS, NodeNotReady
from consensus.leases import LEASE_SECONDS
from consensus.system.clock import monotonic

MAX_ELECTION_SECONDS = 8.0  # The longest pause allowed for an election on a busy machine. An idle machine needs 2 s.
# The longest pause allowed without an election. Writes wait until the unreachable member's lease expires.
MAX_PAUSE_SECONDS = LEASE_SECONDS + 2.5

_WRITES_TIMEOUT_SECONDS = 20.0
_SAMPLE_SIZE = 100  # The number of older registers that each check reads again. The final check draws on all of them.
_REMOTE_BLOB_COUNT = 40  # The number of blobs read from every region, regardless of where they were pushed.
_MAX_CHECKED_REGISTERS = 2000  # The maximum number of acknowledged manifest and blob registers in one check.
_POLL_SECONDS = 0.02
_CATCH_UP_PROBABILITY = 0.6  # The probability that one node is still catching up when all nodes are killed.
_MAX_CATCH_UP_SECONDS = 0.6
_KILL_ONLY_PROBABILITY = 0.2  # The probability that a `power` outage only kills the nodes, as in chaos.crash.single.
_POST_HEAL_SECONDS = 1.5  # How long the load continues after healing, so that delayed messages arrive.


@dataclass(frozen=True, slots=True)
class OutagePlan:
    """The parameters of a run: `rounds` rounds that cycle through the outages in `kinds`."""

    rounds: int
    kinds: tuple[str, ...]
    seed: int = 1
    clients: int = 2  # Per region.
    pause_seconds: float = 0.0  # The maximum pause between two operations of a client.
    min_writes: int = 1  # The number of acknowledged writes that each round waits for before the outage.
    max_delay_seconds: float = 1.5  # The maximum time from the last of those writes to the outage.
    outage_seconds: float = 6.0  # The length of a partition or freeze.
    round_trip_seconds: float = 0.0  # Between any two regions.
    lossy: bool = False
    etcd_endpoints: tuple[str, ...] = ()  # Of the etcd that has the log, which no outage affects. Empty for Raft.


@dataclass(slots=True)
class OutageReport:
    """The results of a run. A run stops at the first round that has a violation."""

    rounds: int = 0
    acknowledged: int = 0
    in_doubt: int = 0
    reads: int = 0
    resumed: int = 0
    gone: int = 0
    snapshots: int = 0
    compactions: int = 0  # How often a node's first log index advanced from one round to the next.
    failed_requests: int = 0  # Requests to the affected regions that got no response or a 503.
    terms: int = 0
    seconds: float = 0.0
    # Seconds from a kill or partition to the first write acknowledged under the new leader.
    elections: list[float] = field(default_factory=list)
    # The longest pause, in seconds, of each region that had to stay available without an election.
    gaps: list[float] = field(default_factory=list)
    violations: tuple[Violation, ...] = ()


async def run_outage_test(plan: OutagePlan, work_dir: Path, echo: Callable[[str], None]) -> OutageReport:
    """Run all rounds of `plan` and call `echo` with a summary line after each.

    `work_dir` is created for the run, and is deleted afterwards unless there was a violation.
    """
    started = monotonic()
    with loopback_cluster(work_dir, mount=LossyMount if plan.lossy else None, seed=plan.seed) as cluster:
        if plan.etcd_endpoints:
            cluster.use_etcd(plan.etcd_endpoints)
        test = _OutageTest(plan, cluster, echo)
        try:
            await test.run()
        finally:
            await cluster.close()
    test.report.seconds = monotonic() - started
    if not test.report.violations:
        shutil.rmtree(work_dir)
    return test.report


class _OutageTest:
    def __init__(self, plan: OutagePlan, cluster: ProcessCluster, echo: Callable[[str], None]) -> None:
        self.report = OutageReport()
        self._plan = plan
        self._cluster = cluster
        self._echo = echo
        self._rng = Random(plan.seed)
        self._history = WriteHistory()
        self._first_log_index: dict[str, int] = {}

    async def run(self) -> None:
        for one, other in combinations(self._cluster.nodes, 2):
            self._cluster.relay.set_round_trip(one, other, self._plan.round_trip_seconds, jitter=0.1)
        try:
            await self._cluster.start()
            for number in range(1, self._plan.rounds + 1):
                await self._round(number)
            await self._clean_restart()
        except* (_ViolationsFound, NodeNotReady) as group:
            self.report.violations = tuple(_violations(group))

    async def _round(self, number: int) -> None:
        kind = self._plan.kinds[(number - 1) % len(self._plan.kinds)]
        async with self._load(number) as clients:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._history.wait_for_writes(self._plan.min_writes), _WRITES_TIMEOUT_SECONDS)
            await asyncio.sleep(self._rng.random() * self._plan.max_delay_seconds)
            leader = await self._cluster.leader()
            before = await self._max_term()
            fault = build_outage(kind, leader, self._cluster.nodes, self._rng)
            await self._inject(fault, clients)
            self.report.failed_requests += sum(client.failed_requests for client in clients.values())

        await self._cluster.start()
        await self._cluster.wait_ready()
        self.report.acknowledged = self._history.acknowledged
        self.report.in_doubt += self._history.count_in_doubt()
        await self._check_regions(self._sample())
        await self._compare_state_hashes()
        self._update_report(before, await self._max_term())
        self.report.rounds = number
        self._echo(f"round {number}, {kind} (leader was {leader}): {self._summary()}")

    @contextlib.asynccontextmanager
    async def _load(self, number: int) -> AsyncIterator[dict[str, RecordingClient]]:
        """Run the workload against every region until the context exits."""
        async with contextlib.AsyncExitStack() as stack:
            clients = {name: await stack.enter_async_context(self._client(name)) for name in self._cluster.nodes}
            async with asyncio.TaskGroup() as group:
                for name, client in clients.items():
                    client.cluster = clients.values()
                    seed = f"{self._plan.seed}-{number}-{name}"
                    count = self._plan.clients
                    pause = self._plan.pause_seconds
                    group.create_task(run_workload(client, seed=seed, count=count, pause_seconds=pause))
                try:
                    yield clients
                finally:
                    for client in clients.values():
                        client.stopped = True

    # Outages

    async def _inject(self, fault: Outage, clients: dict[str, RecordingClient]) -> None:
        if fault.kind in {"all", "power"}:
            if self._rng.random() < _CATCH_UP_PROBABILITY:
                await self._fall_behind(self._rng.choice(sorted(clients)), clients)
            for client in clients.values():
                client.stopped = True
            self._kill(fault)
            return

        majority = [name for name in clients if name not in fault.isolated]
        for name in fault.isolated:
            clients[name].partitioned = True

        term = await self._max_term()
        if fault.kind in {"leader", "follower"}:
            for name in fault.isolated:
                clients[name].stopped = True
            self._cluster.kill(fault.isolated)
            started = monotonic()
            await self._wait_recovered(majority, started)
            await asyncio.sleep(self._rng.random() * self._plan.max_delay_seconds)
            ended = monotonic()
            await self._cluster.start(*fault.isolated)
        else:
            started, ended = await self._hold_outage(fault)

        self._check_availability(fault, majority, started, ended)
        term_at_heal = await self._max_term()
        await asyncio.sleep(_POST_HEAL_SECONDS)
        self._check_terms(fault, term, term_at_heal, await self._max_term())

    async def _fall_behind(self, name: str, clients: dict[str, RecordingClient]) -> None:
        """Kill and restart a node so that the next outage hits it while it is catching up, usually from a snapshot."""
        clients[name].stopped = True
        self._cluster.kill([name])
        await asyncio.sleep(MAX_ELECTION_SECONDS / 4 + self._rng.random())
        self._cluster.nodes[name].start()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(READY_TIMEOUT_SECONDS):
                await self._cluster.wait_metadata_serving(name)
        await asyncio.sleep(self._rng.random() * _MAX_CATCH_UP_SECONDS)

    def _kill(self, fault: Outage) -> None:
        names = list(fault.isolated)
        self._rng.shuffle(names)
        self._cluster.kill(names)
        if fault.kind == "power" and self._rng.random() >= _KILL_ONLY_PROBABILITY:
            for mount in self._cluster.mounts.values():
                mount.crash(seed=self._rng.getrandbits(32))

    async def _hold_outage(self, fault: Outage) -> tuple[float, float]:
        """Hold a partition or freeze for `outage_seconds`. Return the times at which it took effect and ended."""
        node = self._cluster.nodes[min(fault.isolated)] if fault.kind == "freeze" else None
        if node:
            node.freeze()
        else:
            self._cluster.relay.cut(fault.pairs, self._rng.choice(("hold", "hold", "drop", "reset")))
        started = monotonic()
        await asyncio.sleep(self._plan.outage_seconds)
        ended = monotonic()
        if node:
            node.thaw()
        self._cluster.relay.heal()
        return started, ended

    async def _wait_recovered(self, names: list[str], since: float) -> None:
        """Wait until one of the named regions acknowledges a write that started after `since`."""
        addresses = [self._cluster.nodes[name].address for name in names]
        while not any(logged_writes(self._history, address, since, monotonic()) for address in addresses):
            if monotonic() > since + 2 * MAX_ELECTION_SECONDS:
                detail = f"{names} acknowledged no write after the kill: {self._cluster.log_tails()}"
                raise _ViolationsFound((Violation("unavailable", detail),))
            await asyncio.sleep(_POLL_SECONDS)

    # Checks

    def _check_availability(self, fault: Outage, majority: list[str], started: float, ended: float) -> None:
        violations = []
        ack_times = []
        for name, node in self._cluster.nodes.items():
            writes = acknowledged_writes(self._history, node.address, started, ended)
            new_keys = [write.key for write in writes if needs_quorum(self._history, write, started)]
            if name in fault.isolated and new_keys:
                detail = f"{name} acknowledged {list(map(str, new_keys))} without a quorum during {fault}"
                violations.append(Violation("minority-ack", detail))
            if name in majority:
                logged_at = [write.ended for write in logged_writes(self._history, node.address, started, ended)]
                ack_times += logged_at
                gap = longest_gap(logged_at, started, ended)
                if not fault.causes_election:
                    self.report.gaps.append(gap)
                if gap > (MAX_ELECTION_SECONDS if fault.causes_election else MAX_PAUSE_SECONDS):
                    detail = f"{name} acknowledged no write for {gap:.1f} s during {fault}"
                    violations.append(Violation("unavailable", detail))

        if fault.causes_election and ack_times:
            self.report.elections.append(min(ack_times) - started)
        if violations:
            raise _ViolationsFound(tuple(violations))

    def _check_terms(self, fault: Outage, before: int, during: int, after: int) -> None:
        """Check that there was no unnecessary election during the outage, and no election after it was healed."""
        if fault.kind in {"leader", "follower"}:
            return
        if (during > before and not fault.causes_election) or after > during:
            detail = f"the term was {before} before, {during} at the end of, and {after} after {fault}"
            raise _ViolationsFound((Violation("unexpected-election", detail),))

    async def _max_term(self) -> int:
        statuses = [await self._cluster.raft_status(name) for name in self._cluster.nodes]
        return max((status.term for status in statuses if status), default=0)

    async def _check_regions(self, keys: set[RegisterKey]) -> None:
        """Check every region against the history and against the other regions."""
        names = list(self._cluster.nodes)
        unfinished = {upload.digest for upload in self._history.uploads}  # The check itself may complete these uploads.
        blobs = sorted(key.name for key in keys if key.kind == "blob" and key.name not in unfinished)
        remote_blobs = self._rng.sample(blobs, min(_REMOTE_BLOB_COUNT, len(blobs)))
        all_observations = await asyncio.gather(*(self._observe(name, keys, remote_blobs) for name in names))
        by_region = dict(zip(names, all_observations, strict=True))

        violations = []
        for name, observations in by_region.items():
            found = find_violations(self._history, observations)
            violations += [Violation(violation.kind, f"in region {name}: {violation.detail}") for violation in found]

        violations += [Violation("diverged", text) for text in differences(by_region)]
        if violations:
            raise _ViolationsFound(tuple(violations))

        for observations in all_observations:
            reset_history(self._history, observations)
            self.report.reads += len(observations.reads)
            self.report.resumed += sum(outcome == "resumed" for _, outcome in observations.uploads)
            self.report.gone += sum(outcome == "gone" for _, outcome in observations.uploads)

    async def _observe(self, name: str, keys: set[RegisterKey], remote_blobs: list[str]) -> Observations:
        async with self._client(name) as client:
            try:
                return await observe(client, keys, send_head=False, remote_blobs=remote_blobs)
            except* RequestIndeterminate, RequestRejected, UnexpectedResponse:
                pass  # The error is already recorded in the history's unexpected responses.
        return Observations()

    async def _compare_state_hashes(self) -> None:
        hashes = await self._cluster.wait_converged()
        if len(set(hashes.values())) > 1:
            raise _ViolationsFound((Violation("diverged", str(hashes)),))

    async def _clean_restart(self) -> None:
        for name, node in self._cluster.nodes.items():
            if status := await asyncio.to_thread(node.stop):
                detail = f"node {name} exited with status {status} after SIGTERM: {node.log_tail()}"
                raise _ViolationsFound((Violation("node-failed", detail),))
        await self._cluster.start()
        await self._check_regions(self._limit_keys(list(self._history.writes)))
        await self._compare_state_hashes()
        self._echo(f"clean restart: {self._summary()}")

    # Sampling and statistics

    def _client(self, name: str) -> RecordingClient:
        return RecordingClient(self._cluster.nodes[name].address, self._history)

    def _sample(self) -> set[RegisterKey]:
        older = [key for key in self._history.writes if key not in self._history.touched]
        return self._limit_keys([*self._history.touched, *self._rng.sample(older, min(_SAMPLE_SIZE, len(older)))])

    def _limit_keys(self, keys: Sequence[RegisterKey]) -> set[RegisterKey]:
        """Select every tag, every register with a write in doubt, and a bounded random sample of the other keys."""
        writes = self._history.writes
        required = {key for key in keys if key.kind == "tag" or not all(write.acknowledged for write in writes[key])}
        others = [key for key in keys if key not in required]
        return required | set(self._rng.sample(others, min(_MAX_CHECKED_REGISTERS, len(others))))

    def _update_report(self, before: int, after: int) -> None:
        self.report.terms += after - before
        self.report.snapshots = self._cluster.snapshots_installed()
        for name, node in self._cluster.nodes.items():
            self.report.compactions += node.first_log_index > self._first_log_index.get(name, 1)
            self._first_log_index[name] = node.first_log_index

    def _summary(self) -> str:
        report = self.report
        elections = sorted(report.elections) or [0.0]
        return (
            f"{report.acknowledged} writes acknowledged, {report.in_doubt} in doubt, {report.reads} reads checked, "
            f"{report.resumed} uploads resumed, {report.gone} uploads gone, {report.snapshots} snapshots installed, "
            f"{report.compactions} log compactions, {report.terms} elections, median time to a new leader "
            f"{elections[len(elections) // 2]:.1f} s (max {elections[-1]:.1f} s), "
            f"longest pause without an election {max(report.gaps, default=0.0):.2f} s"
        )


class _ViolationsFound(Exception):
    def __init__(self, violations: tuple[Violation, ...]) -> None:
        super().__init__(len(violations))
        self.violations = violations


def _violations(group: BaseExceptionGroup[Exception]) -> Iterator[Violation]:
    for error in group.exceptions:
        if isinstance(error, _ViolationsFound):
            yield from error.violations
        elif isinstance(error, ExceptionGroup):
            yield from _violations(error)
        else:
            yield Violation("node-failed", str(error))
