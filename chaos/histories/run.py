"""One test run against a real cluster.

The run starts a cluster, and runs clients in every region while it injects faults. It then heals all faults, does final
reads in every region, and checks the history.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random

from chaos.checkers import operations
from chaos.checkers.finding import Finding
from chaos.checkers.operations import History, Operation, abbreviate
from chaos.checkers.suite import check_history
from chaos.disk.control import LossyMount, fuse_unavailable_reason
from chaos.harness.etcd import Engine
from chaos.harness.node import SHORT_LOG, NodeNotReady
from chaos.histories.faults import DISK_FAULTS, FAULT_KINDS, FaultEnvironment, NemesisFault, draw_faults, run_fault
from chaos.histories.mutations import mutation_environment
from chaos.histories.recorder import HistoryClient, HistoryRecorder, RequestNotSent
from chaos.histories.workload import HistoryWorker, HistoryWorkload, PushedBlobs
from chaos.lab.cluster import Lab, LabSettings, create_lab
from chaos.lab.topology import Topology, parse_topology
from chaos.lab.wan import WanKind
from consensus.system.clock import monotonic

LOW_LATENCY_TOPOLOGY = """
regions = ["eu", "us", "ap"]
[default]
jitter_ms = 2
[[links]]
between = ["eu", "us"]
round_trip_ms = 16
[[links]]
between = ["eu", "ap"]
round_trip_ms = 30
[[links]]
between = ["us", "ap"]
round_trip_ms = 44
"""
# The share of runs that use fault-injecting disks. They are slow, which hides short races.
_FAULTY_DISK_PROBABILITY = 0.25
_RESPONSE_TIMEOUT_SECONDS = 60.0  # How long a request is retried while no fault is active.
_RETRY_SECONDS = 0.25


@dataclass(frozen=True, slots=True)
class HistoryPlan:
    """The parameters of a run.

    `wan_kind` is the lab's kind of network, or None for the best available. `mutation` is a name from
    `chaos.histories.mutations`, or empty. The `ETCD_FAULTS` need the `engine` etcd.
    """

    seed: int
    seconds: float = 30.0
    clients: int = 10
    fault_kinds: tuple[str, ...] = FAULT_KINDS
    wan_kind: WanKind | None = "loopback"
    mutation: str = ""
    engine: Engine = "raft"
    workload: HistoryWorkload = field(default_factory=HistoryWorkload)


@dataclass(slots=True)
class HistoryReport:
    """The result of a run."""

    plan: HistoryPlan
    history: History = ()
    faults: tuple[NemesisFault, ...] = ()
    findings: tuple[Finding, ...] = ()
    refused_connections: int = 0
    seconds: float = 0.0


async def run(plan: HistoryPlan, work_dir: Path) -> HistoryReport:
    """Run a plan in the empty directory `work_dir`, and leave the nodes' data and logs there.

    Errors from setting up the lab propagate.
    """
    started_at = monotonic()
    rng = Random(f"histories {plan.seed}")
    faulty_disks = _uses_faulty_disks(plan, rng)
    topology = parse_topology(LOW_LATENCY_TOPOLOGY)
    with contextlib.ExitStack() as stack:
        disks = _mount_disks(topology, work_dir, stack) if faulty_disks else {}
        settings = LabSettings(
            SHORT_LOG,
            {name: disk.directory for name, disk in disks.items()},
            mutation_environment(plan.mutation),
            engine=plan.engine,
        )
        cluster = stack.enter_context(
            create_lab(topology, work_dir / "lab", kind=plan.wan_kind, seed=plan.seed, settings=settings)
        )
        report = await _Run(plan, FaultEnvironment(cluster, disks), rng).run()
    report.seconds = monotonic() - started_at
    return report


def _uses_faulty_disks(plan: HistoryPlan, rng: Random) -> bool:
    disk_faults = set(plan.fault_kinds) & set(DISK_FAULTS)
    other_faults = set(plan.fault_kinds) - set(DISK_FAULTS)
    if not disk_faults or fuse_unavailable_reason():
        return False
    return not other_faults or rng.random() < _FAULTY_DISK_PROBABILITY


def _mount_disks(topology: Topology, work_dir: Path, stack: contextlib.ExitStack) -> dict[str, LossyMount]:
    return {name: stack.enter_context(LossyMount(work_dir / f"disk-{name}")) for name in topology.regions}


class _Run:
    def __init__(self, plan: HistoryPlan, fault_environment: FaultEnvironment, rng: Random) -> None:
        self._plan = plan
        self._fault_environment = fault_environment
        self._lab: Lab = fault_environment.lab
        self._regions = list(fault_environment.lab.nodes)
        self._rng = rng
        self._recorder = HistoryRecorder()
        self._findings: list[Finding] = []
        possible = [kind for kind in plan.fault_kinds if fault_environment.disks or kind not in DISK_FAULTS]
        self._faults = draw_faults(rng, plan.seconds, self._regions, possible)

    async def run(self) -> HistoryReport:
        try:
            await self._lab.start()
            await self._warm_up()
            self._recorder = HistoryRecorder()
            await self._run_workload()
            await self._check_recovery()
        except* NodeNotReady as group:
            self._findings += [Finding("node-start-failed", "a node", str(error)) for error in group.exceptions]
        finally:
            await self._lab.close()

        history = tuple(self._recorder.operations)
        findings = await asyncio.to_thread(check_history, history)
        return HistoryReport(
            self._plan, history, self._faults, (*findings, *self._findings), self._recorder.refused_connections
        )

    # Clients and faults

    async def _warm_up(self) -> None:
        """Wait until a write completes. The first leader must wait out any leases from earlier terms."""
        async with self._client("first") as client:
            region = self._regions[0]
            repository = self._plan.workload.repositories[0]
            await self._retry_until_complete(
                region, "the first write", partial(client.push, region, repository, b"first")
            )

    async def _run_workload(self) -> None:
        stop = asyncio.Event()
        pushed_blobs = PushedBlobs()
        async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as group:
            for number in range(self._plan.clients):
                client = await stack.enter_async_context(self._client(f"c{number}"))
                actor = HistoryWorker(
                    client,
                    self._regions,
                    self._regions[number % len(self._regions)],
                    workload=self._plan.workload,
                    pushed_blobs=pushed_blobs,
                    rng=Random(f"client {self._plan.seed} {number}"),
                    read_only=number >= self._plan.clients - self._plan.workload.readers,
                )
                group.create_task(actor.run(stop))
            try:
                async with asyncio.TaskGroup() as nemesis:
                    for fault in self._faults:
                        nemesis.create_task(self._run_fault(fault))
                    await asyncio.sleep(self._plan.seconds)
            finally:
                stop.set()

    async def _run_fault(self, fault: NemesisFault) -> None:
        await asyncio.sleep(fault.start_seconds)
        try:
            await run_fault(fault, self._fault_environment)
        except Exception as error:  # noqa: BLE001  Any error fails the run, but does not stop it.
            self._findings.append(Finding("nemesis-failed", str(fault), repr(error)))

    # Final reads

    async def _check_recovery(self) -> None:
        """Check that the healed cluster recovers: all nodes serve, all reads complete, and all states are equal."""
        await self._lab.start()
        await self._lab.wait_ready()
        async with asyncio.TaskGroup() as group:
            for name in self._regions:
                group.create_task(self._final_reads(name))
        state_hashes = await self._lab.wait_converged()
        if len(set(state_hashes.values())) > 1:
            self._findings.append(Finding("diverged", "node states", str(state_hashes)))

    async def _final_reads(self, region: str) -> None:
        async with self._client(f"end-{region}") as client:
            for repository in self._plan.workload.repositories:
                for tag in self._plan.workload.tags:
                    await self._retry_until_complete(
                        region, f"{repository}:{tag}", partial(client.get, region, repository, tag)
                    )
                request = partial(client.list, region, repository, after="", limit=100)
                await self._retry_until_complete(region, f"list of {repository}", request)
            for repository, digest in self._sampled_blobs():
                request = partial(client.pull, region, repository, digest)
                await self._retry_until_complete(region, f"blob {repository}:{abbreviate(digest)}", request)

    async def _retry_until_complete(
        self, region: str, subject: str, request: Callable[[], Awaitable[Operation]]
    ) -> None:
        deadline = monotonic() + _RESPONSE_TIMEOUT_SECONDS
        while monotonic() < deadline:
            with contextlib.suppress(RequestNotSent):
                if not (await request()).is_indeterminate:
                    return
            await asyncio.sleep(_RETRY_SECONDS)
        self._findings.append(Finding("unavailable", f"{subject} in {region}", "no response with all faults healed"))

    def _sampled_blobs(self) -> list[tuple[str, str]]:
        pushed = [
            (operation.repository, operation.name)
            for operation in self._recorder.operations
            if operation.kind == "blob"
        ]
        return Random(self._plan.seed).sample(pushed, min(10, len(pushed)))

    def _client(self, name: str) -> HistoryClient:
        return HistoryClient(
            name, {region: self._lab.nodes[region].address for region in self._regions}, self._recorder
        )


def save_report(report: HistoryReport, directory: Path) -> Path:
    """Save a run's history, faults and findings in `directory`, and return the path of the history.

    Raises:
        OSError: a file cannot be written.
    """
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"seed-{report.plan.seed}.jsonl"
    operations.write(path, report.history)
    lines = [*map(str, report.faults), "", *map(str, report.findings), ""]
    path.with_suffix(".txt").write_text("\n".join(lines))
    return path
