"""The crash test for a single node (`python -m chaos crash`).

Each round pushes concurrently, kills all of the node's processes at a random moment, restarts the node and checks its
contents. Data is kept from one round to the next. On the lossy file system, a kill also simulates a power failure,
which discards unsynced data.

The seed determines what is pushed and when the kill happens. The responses that clients receive still depend on
scheduling, so the same seed produces a similar run but not an identical one.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random

from chaos.crash.check import Violation, find_violations, reset_history
from chaos.crash.observe import Observations, observe
from chaos.crash.workload import run_workload
from chaos.disk.control import LossyMount
from chaos.disk.faults import Fault
from chaos.harness.client import RecordingClient, RequestIndeterminate, RequestRejected, UnexpectedResponse
from chaos.harness.history import RegisterKey, WriteHistory
from chaos.harness.node import NodeNotReady, NodeProcess
from consensus.system.clock import monotonic

_WRITES_TIMEOUT_SECONDS = 20.0
_SAMPLE_SIZE = 150  # The number of older registers that each check reads again. The final check reads all.
_KILL_DURING_RECOVERY_PROBABILITY = 0.2
# The probability that a kill on the lossy file system is not a power failure, so that unsynced data stays visible.
_KILL_ONLY_PROBABILITY = 0.2


@dataclass(frozen=True, slots=True)
class CrashPlan:
    """The parameters of a run. The fields that follow `lossy` take effect only if it is true."""

    rounds: int
    seed: int = 1
    clients: int = 8
    min_writes: int = 1  # The number of acknowledged writes that each round waits for before the kill.
    max_delay_seconds: float = 1.5  # The maximum time from the last of those writes to the kill.
    source_root: Path | None = None
    lossy: bool = False
    # The probability that an unsynced sector or directory entry survives a power failure.
    survival_probability: float = 0.0
    fsync_delay_seconds: float = 0.0  # The delay added to each fsync, so that kills land between two fsyncs.
    enospc_probability: float = 0.0  # The probability that a write fails because the disk is full.


@dataclass(slots=True)
class CrashReport:
    """The results of a run. A run stops at the first round that has a violation."""

    rounds: int = 0
    acknowledged: int = 0
    in_doubt: int = 0
    reads: int = 0
    resumed: int = 0
    gone: int = 0
    seconds: float = 0.0
    violations: tuple[Violation, ...] = ()


async def run_crash_test(plan: CrashPlan, work_dir: Path, echo: Callable[[str], None]) -> CrashReport:
    """Run all rounds of `plan` and call `echo` with a summary line after each.

    `work_dir` is created for the run, and is deleted afterwards unless there was a violation.
    """
    started = monotonic()
    with contextlib.ExitStack() as stack:
        mount = stack.enter_context(LossyMount(work_dir / "disk")) if plan.lossy else None
        test = _CrashTest(plan, work_dir, mount)
        stack.callback(test.close)
        await test.run(echo)
    test.report.seconds = monotonic() - started
    if not test.report.violations:
        shutil.rmtree(work_dir)
    return test.report


class _CrashTest:
    def __init__(self, plan: CrashPlan, work_dir: Path, mount: LossyMount | None) -> None:
        self.report = CrashReport()
        self._plan = plan
        self._mount = mount
        self._rng = Random(plan.seed)
        self._history = WriteHistory()
        data_dir = (mount.directory if mount else work_dir) / "data"
        self._node = NodeProcess(work_dir / "node", data_dir=data_dir, source_root=plan.source_root)

    async def run(self, echo: Callable[[str], None]) -> None:
        if self._mount:
            self._mount.set_writeback(self._plan.survival_probability / 5)
        try:
            await self._start()
            for number in range(1, self._plan.rounds + 1):
                await self._round(number)
                self.report.rounds = number
                echo(f"round {number}: {self._summary()}")
            await self._clean_restart()
            echo(f"clean restart: {self._summary()}")
        except _ViolationsFound as error:
            self.report.violations = error.violations

    def close(self) -> None:
        if self._node.is_running:
            self._node.kill()

    async def _start(self) -> None:
        self._node.start()
        try:
            await self._node.wait_ready()
        except NodeNotReady as error:
            raise _ViolationsFound((Violation("node-failed", str(error)),)) from error

    async def _round(self, number: int) -> None:
        self._inject_disk_faults()
        async with self._client() as client, asyncio.TaskGroup() as group:
            group.create_task(run_workload(client, seed=f"{self._plan.seed}-{number}", count=self._plan.clients))
            await self._wait_until_kill()
            client.stopped = True
            self._crash()

        self._clear_disk_faults()
        self.report.acknowledged = self._history.acknowledged
        self.report.in_doubt += self._history.count_in_doubt()

        if self._rng.random() < _KILL_DURING_RECOVERY_PROBABILITY:
            self._node.start()
            await asyncio.sleep(self._rng.random() * 1.5)
            self._crash()
        await self._start()
        await self._check(self._sample())

    async def _wait_until_kill(self) -> None:
        """Wait for the round's first `min_writes` acknowledged writes, and then for a random delay."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._history.wait_for_writes(self._plan.min_writes), _WRITES_TIMEOUT_SECONDS)
        await asyncio.sleep(self._rng.random() * self._plan.max_delay_seconds)

    def _crash(self) -> None:
        self._node.kill()
        if self._mount and self._rng.random() >= _KILL_ONLY_PROBABILITY:
            self._mount.crash(survival_probability=self._plan.survival_probability, seed=self._rng.getrandbits(32))

    def _inject_disk_faults(self) -> None:
        delay = self._plan.fsync_delay_seconds
        enospc_probability = self._plan.enospc_probability
        faults = []
        if delay:
            faults += [Fault(operation, delay_seconds=delay) for operation in ("fsync", "fsyncdir")]
        if enospc_probability:
            faults += [Fault(operation, "ENOSPC", probability=enospc_probability) for operation in ("write", "create")]

        if self._mount and faults:
            self._mount.set_faults(faults)
            self._history.disk_faults_active = bool(enospc_probability)

    def _clear_disk_faults(self) -> None:
        if self._mount:
            self._mount.set_faults([])
        self._history.disk_faults_active = False

    def _client(self) -> RecordingClient:
        return RecordingClient(self._node.address, self._history)

    def _sample(self) -> set[RegisterKey]:
        older = [key for key in self._history.writes if key not in self._history.touched]
        return self._history.touched | set(self._rng.sample(older, min(_SAMPLE_SIZE, len(older))))

    async def _check(self, keys: set[RegisterKey]) -> None:
        async with self._client() as client:
            try:
                observations = await observe(client, keys)
            except* RequestIndeterminate, RequestRejected, UnexpectedResponse:
                observations = Observations()  # The error is already recorded in the history's unexpected responses.
        if violations := find_violations(self._history, observations):
            raise _ViolationsFound(tuple(violations))
        reset_history(self._history, observations)
        self.report.reads += len(observations.reads)
        self.report.resumed += sum(outcome == "resumed" for _, outcome in observations.uploads)
        self.report.gone += sum(outcome == "gone" for _, outcome in observations.uploads)

    async def _clean_restart(self) -> None:
        if status := self._node.stop():
            detail = f"the node exited with status {status} after SIGTERM: {self._node.log_tail()}"
            raise _ViolationsFound((Violation("node-failed", detail),))
        await self._start()
        await self._check(set(self._history.writes))

    def _summary(self) -> str:
        report = self.report
        return (
            f"{report.acknowledged} writes acknowledged, {report.in_doubt} in doubt, {report.reads} reads checked, "
            f"{report.resumed} uploads resumed, {report.gone} uploads gone"
        )


class _ViolationsFound(Exception):
    def __init__(self, violations: tuple[Violation, ...]) -> None:
        super().__init__(len(violations))
        self.violations = violations
