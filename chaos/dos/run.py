"""Runs one attack against a fresh node and checks whether the node withstood it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from time import monotonic, sleep

from chaos.dos.attackers import Attackers
from chaos.dos.attacks import Attack
from chaos.dos.bystander import Bystander
from chaos.harness.node import PRODUCTION_SETTINGS, NodeProcess
from chaos.harness.procfs import DESCRIPTOR_TOLERANCE, MemorySampler, count_descriptors, memory_bytes

READY_TIMEOUT_SECONDS = 120.0
SETTLE_SECONDS = 2.0
RELEASE_TIMEOUT_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class AttackResult:
    """The result of one attack.

    Memory (PSS) and file descriptors are summed over all of the node's processes. `served` and `slowest_seconds`
    describe the legitimate client's requests.
    """

    attack: Attack
    memory_growth_bytes: int
    leaked_descriptors: int
    served: int
    slowest_seconds: float
    errors: tuple[str, ...]

    @property
    def passed(self) -> bool:
        """Whether the node stayed within its memory and descriptor limits and had no errors."""
        return (
            self.memory_growth_bytes < self.attack.max_megabytes * 10**6
            and self.leaked_descriptors <= DESCRIPTOR_TOLERANCE
            and not self.errors
        )

    def __str__(self) -> str:
        return (
            f"{'PASS' if self.passed else 'FAIL'}: {self.attack.count} {self.attack.name}: "
            f"{self.memory_growth_bytes / 1e6:.0f} MB above idle, {self.leaked_descriptors} descriptors leaked, "
            f"{self.served} legitimate requests served, the slowest in {self.slowest_seconds:.2f} s"
        )


def run_attack(attack: Attack, work_dir: Path, hold_seconds: float) -> AttackResult:
    """Start a node in `work_dir`, attack it for `hold_seconds`, and return the result.

    Raises:
        NodeNotReady: the node did not start.
        UnexpectedStatus: an attacker received an unexpected response.
    """
    node = NodeProcess(work_dir / "node", PRODUCTION_SETTINGS, data_dir=work_dir / "data")
    node.start()
    try:
        asyncio.run(node.wait_ready(READY_TIMEOUT_SECONDS))
        return _attack_node(attack, node, hold_seconds)
    finally:
        if node.is_running:
            node.kill()


def _attack_node(attack: Attack, node: NodeProcess, hold_seconds: float) -> AttackResult:
    if attack.prepare:
        attack.prepare(Attackers(node.address))

    # The files that a node opens when its last process starts, and for its first pull, are not leaks.
    node.wait_for("maintenance_started")
    with Bystander(node.address):
        sleep(SETTLE_SECONDS)
    processes = node.pids()
    idle_bytes = memory_bytes(processes[0])
    idle_descriptors = count_descriptors(processes[0])
    with Bystander(node.address) as bystander, MemorySampler(processes[0]) as sampler, ExitStack() as stack:
        sustain = attack.start(Attackers(node.address), attack.count, stack)
        _call_every_second(sustain, hold_seconds)

    leaked = _leaked_descriptors(lambda: count_descriptors(processes[0]) - idle_descriptors)
    problems = list(bystander.errors)
    if node.pids() != processes:
        problems.append(f"one of the node's processes exited: {node.log_tail()}")
    if error_count := node.errors_logged():
        problems.append(f"{error_count} errors in the node's log")

    return AttackResult(
        attack,
        memory_growth_bytes=sampler.peak_bytes - idle_bytes,
        leaked_descriptors=leaked,
        served=bystander.served,
        slowest_seconds=bystander.slowest_seconds,
        errors=tuple(problems),
    )


def _call_every_second(sustain: Callable[[], None], seconds: float) -> None:
    deadline = monotonic() + seconds
    while monotonic() < deadline:
        sustain()
        sleep(min(1.0, seconds))


def _leaked_descriptors(count: Callable[[], int]) -> int:
    """Return the number of leaked descriptors, after giving the node time to close the attackers' connections."""
    deadline = monotonic() + RELEASE_TIMEOUT_SECONDS
    while (leaked := count()) > DESCRIPTOR_TOLERANCE and monotonic() < deadline:
        sleep(0.1)
    return leaked
