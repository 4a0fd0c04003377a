"""Runs each power cut scenario with the power failing at every one of its file system changes.

Killing a whole node hits the short window between two fsyncs only by luck. This runner hits each such window
deliberately. Every case ends with the scenario's check, and uses one of five failure modes:

- `power loss`: the power fails at change n.
- `partial power loss`: the same, but some unsynced data survives.
- `kill then power loss`: the process is killed at change n, restarts and continues, and then the power fails.
- `double power loss`: the power fails at change n, and again at change m after the restart. Some unsynced data
  survives.
- `full disk then power loss`: the disk is intermittently full and writes back immediately, and the power fails at
  change n.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random

from chaos.disk.control import LossyMount
from chaos.disk.faults import Fault
from chaos.powercut.node_files import SCENARIOS, WalScenario
from chaos.powercut.scenario import Ack, PowerCutScenario, RecordAck
from consensus.system.disk import sync_directory

FAILURE_MODES = (
    "power loss",
    "partial power loss",
    "kill then power loss",
    "double power loss",
    "full disk then power loss",
)
_RANDOMIZED_MODES = {"partial power loss", "double power loss"}
_STRIDE = 127  # The sampling interval for repetitive changes, such as creating hundreds of directories or a database.


@dataclass(frozen=True, slots=True)
class PowerCutCase:
    """One test case, with everything that is needed to reproduce it."""

    scenario: str
    mode: str
    change: int
    seed: int

    def __str__(self) -> str:
        return f"{self.scenario}: {self.mode} at change {self.change}, seed {self.seed}"


class PowerCutFailure(Exception):
    """A test case failed. The message names the case and the failure."""


def run_power_cuts(
    mount: LossyMount,
    *,
    scenarios: Sequence[PowerCutScenario] = SCENARIOS,
    stride: int = 1,
    echo: Callable[[str], None] = lambda _: None,
) -> int:
    """Run the scenarios in every failure mode, cutting the power at every `stride`-th change.

    Returns the number of cases that were run.

    Raises:
        PowerCutFailure: a case failed. The remaining cases are not run.
    """
    cases = 0
    for scenario in scenarios:
        sparse, dense = _cut_points(mount, scenario, stride)
        for mode in FAILURE_MODES:
            if mode == "full disk then power loss" and type(scenario) is not WalScenario:
                continue
            before = cases
            changes = sparse + dense * (scenario.repeats if mode in _RANDOMIZED_MODES else 1)
            for change in changes:
                cases += 1
                run_case(mount, scenario, PowerCutCase(scenario.name, mode, change, seed=cases))
            echo(f"{scenario.name}: {mode}: {cases - before} cases")
    return cases


def _cut_points(mount: LossyMount, scenario: PowerCutScenario, stride: int) -> tuple[list[int], list[int]]:
    """Return the changes at which to cut the power: a sample of the early ones, and the last `dense_changes`."""
    directory = _new_directory(mount, f"count-{scenario.name}")
    case = PowerCutCase(scenario.name, "counting", 0, 0)
    _run_forked(case, [], lambda _: scenario.prepare(directory))
    before = mount.cut_power(None)
    _run_forked(case, [], lambda ack: scenario.run(directory, ack))
    total = mount.cut_power(None) - before
    dense = max(0, total - scenario.dense_changes)
    return [*range(0, dense, _STRIDE * stride)], [*range(dense, total + 1, stride)]


def _new_directory(mount: LossyMount, name: str) -> Path:
    mount.erase()  # A simulated crash visits every file, so the files of earlier cases would slow it down.
    directory = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=mount.directory))
    sync_directory(mount.directory)
    return directory


def run_case(mount: LossyMount, scenario: PowerCutScenario, case: PowerCutCase) -> None:
    """Run one test case.

    Raises:
        PowerCutFailure: the case failed.
    """
    rng = Random(case.seed)
    directory = _new_directory(mount, f"case-{case.seed}")
    acks: list[Ack] = []
    _run_forked(case, acks, lambda _: scenario.prepare(directory))
    if case.mode == "full disk then power loss":
        mount.set_faults([Fault("write", "ENOSPC", match="/wal/", probability=0.3)])
        mount.set_writeback(1.0)

    mount.cut_power(case.change)
    _run_forked(case, acks, lambda ack: scenario.run(directory, ack), may_fail=True)
    mount.set_faults([])
    mount.set_writeback(0.0)

    survival_probability = 0.5 if case.mode in _RANDOMIZED_MODES else 0.0
    if case.mode == "kill then power loss":
        mount.cut_power(None)
        _run_forked(case, acks, lambda ack: scenario.resume(directory, ack))
    elif case.mode == "double power loss":
        mount.crash(survival_probability=survival_probability, seed=case.seed)
        mount.cut_power(rng.randint(0, 12))
        _run_forked(case, acks, lambda ack: scenario.resume(directory, ack), may_fail=True)
    mount.crash(survival_probability=survival_probability, seed=case.seed)
    _run_forked(case, acks, lambda _: scenario.check(directory, acks))


def _run_forked(
    case: PowerCutCase, acks: list[Ack], step: Callable[[RecordAck], None], *, may_fail: bool = False
) -> None:
    """Run `step` in a forked process that exits without any cleanup, and collect its acknowledgements."""
    read_fd, write_fd = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(read_fd)
        _child(write_fd, step)

    os.close(write_fd)
    with os.fdopen(read_fd) as pipe:
        lines: list[list[object]] = [json.loads(line) for line in pipe]

    _, status = os.waitpid(child, 0)
    acks += [tuple(values) for kind, *values in lines if kind == "ack"]
    failures = [str(values[0]) for kind, *values in lines if kind == "failure"]
    if failures and not may_fail:
        raise PowerCutFailure(f"{case}: {failures[0].strip().splitlines()[-1]}")
    if status and not failures:
        raise PowerCutFailure(f"{case}: the child process ended with wait status {status}")


def _child(write_fd: int, step: Callable[[RecordAck], None]) -> None:
    def send(kind: str, values: Sequence[object]) -> None:
        line = memoryview(json.dumps([kind, *values]).encode() + b"\n")
        while line:
            line = line[os.write(write_fd, line) :]

    try:
        step(lambda ack: send("ack", ack))
    except BaseException:
        send("failure", [traceback.format_exc()])
    os._exit(0)


def scenarios_covering(path: str) -> list[PowerCutScenario]:
    """Return the scenarios that depend on the fsyncs in a source file, or all scenarios if `path` is ""."""
    return [scenario for scenario in SCENARIOS if not path or path.startswith(scenario.covers)]


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("path", nargs="?", default="", help="Run only the scenarios that cover this source file.")
    parser.add_argument("--stride", type=int, default=1, help="Cut the power at every STRIDE-th change.")
    arguments = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="meridian-powercuts-") as temporary, LossyMount(Path(temporary)) as mounted:
        try:
            count = run_power_cuts(mounted, scenarios=scenarios_covering(arguments.path), stride=arguments.stride)
        except PowerCutFailure as failure:
            print(failure)
            sys.exit(1)
    print(f"{count} power cuts, no violations")
