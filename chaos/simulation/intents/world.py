"""Runs one seed of the simulation of write intents."""

from __future__ import annotations

import logging
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

from chaos.simulation.checker import InvariantViolation
from chaos.simulation.intents.checker import INTENTS_END, BlobChecker
from chaos.simulation.intents.disk import SyncedDirectories
from chaos.simulation.intents.events import EventQueue
from chaos.simulation.intents.log import ModelLog, initial_state
from chaos.simulation.intents.member import NAMES, SimulatedMember
from chaos.simulation.intents.nemesis import IntentNemesis
from chaos.simulation.intents.scenarios import IntentScenario
from chaos.simulation.intents.store import SimulatedStore
from chaos.simulation.intents.workload import Workload, is_linked
from chaos.simulation.mutations.patches import Patch, patched
from chaos.simulation.trace import SimulationTrace
from consensus.model.members import Member
from consensus.model.names import Digest, StoreId
from consensus.state.read.intents import intents_on
from consensus.system import clock, disk, entropy
from node.features.placement.intents import controller
from node.registry.intents.pending import PendingRecords

_TMPFS = Path("/dev/shm")
_FAULT_SECONDS = (2.0, 3.0, 6.0)  # The possible lengths of the phase with random clients and faults.
_SETTLE_SECONDS = 120  # The time allowed for all requests and intents to end after the faults.
_QUIET_SECONDS = 8  # No proposal is in flight for longer than this.
_REMOVED_SECONDS = 4.0  # A removed member keeps running for this long.


@dataclass(frozen=True, slots=True)
class IntentOutcome:
    """The outcome of a run. `invariant` names the violated one, and `counts` has the statistics."""

    seed: int
    invariant: str | None
    detail: str
    counts: Counter[str]
    trace_text: str
    digest: str


class IntentWorld:
    """The cluster, the clients and the faults of one seed. It can be run only once."""

    def __init__(self, events: EventQueue, directory: Path, synced: SyncedDirectories) -> None:
        self.events = events
        self.disk = synced
        self.log = ModelLog(events)
        self.members: dict[str, SimulatedMember] = {}
        self.counts = Counter[str]()
        self._directory = directory
        self._checker = BlobChecker(self._is_stored)
        self.log.on_result = self._checker.on_result

        first, second, third = [SimulatedStore(StoreId(digit * 32)) for digit in "123"]
        self._stores = dict(zip(NAMES, (first, second, events.rng.choice((first, third)), second), strict=True))
        for name in NAMES[: events.rng.choice((3, 3, 3, 4))]:
            self.add_member(name)
        self.counts.clear()
        self._workload = Workload(self, self._checker, IntentNemesis(self))

    def add_member(self, name: str) -> None:
        """Start a member with an empty disk and a new id."""
        if name in self.members:
            self._stop_member(self.members[name])
        member_id = f"{name}{self.log.membership.version}"
        member = Member(name, member_id, region=name, voter=True, lease=self.events.rng.random() < 0.85)
        self.log.change_members([*self.log.membership.members, member])
        self.members[name] = SimulatedMember(member, self._directory / member_id, self._stores[name], self)
        self.counts["membership_changes"] += 1

    def remove_member(self, member: SimulatedMember) -> None:
        """Remove a member from the cluster. It keeps running for a while."""
        self.log.change_members([other for other in self.log.membership.members if other.id != member.id])
        self._checker.on_member_removed(member.id)
        self.events.later(_REMOVED_SECONDS, partial(self._stop_member, member))
        self.counts["membership_changes"] += 1

    def run(self) -> None:
        """Run a scenario and random faults, let the cluster settle, and check its state. Raises InvariantViolation."""
        self._workload.start(IntentScenario(self, self._workload).run())
        self._wait_for(lambda: "the scenario is still running" if self._workload.clients else "")

        self._workload.start_random_clients()
        self.events.run_for(self.events.rng.choice(_FAULT_SECONDS))
        self.events.faults_stopped = True
        self.events.record("recovery")
        self.events.run_for(_QUIET_SECONDS)
        self._wait_for(self._unfinished_work)
        self._check_final_state()

    def close(self) -> None:
        """End all tasks, and close all files."""
        self._workload.loop.kill()
        for member in self.members.values():
            member.close()

    def _wait_for(self, unfinished_work: Callable[[], str]) -> None:
        deadline = self.events.now + _SETTLE_SECONDS
        while work := unfinished_work():
            if self.events.now > deadline:
                raise InvariantViolation(INTENTS_END, work)
            self.events.run_for(0.25)

    def _stop_member(self, member: SimulatedMember) -> None:
        if self.members.get(member.name) is member:
            del self.members[member.name]
            member.close()

    def _is_stored(self, digest: Digest) -> bool:
        return any(digest in store.sizes for store in self._stores.values())

    def _unfinished_work(self) -> str:
        """Describe something that must still end, or return ""."""
        if self._workload.clients:
            return "a request is still running"
        for member in self.members.values():
            if member.replica.applied < len(self.log.entries):
                return f"{member.name} has not applied all entries"
            if intents := member.replica.reader.read_blocking(partial(intents_on, repository=None)):
                return f"{intents[0].member} holds an intent on {intents[0].repository}"
            if any(member.records.iterdir()):
                return f"{member.name} has the directory of an intent"
        return ""

    def _check_final_state(self) -> None:
        state = next(iter(self.members.values())).replica.reader
        for key in list(self._checker.additions):
            if state.read_blocking(partial(is_linked, key)):
                self._checker.check_found(key, self.events.now)
            else:
                self._checker.check_missing(key, self.events.now)

        for blobs in self._workload.manifests.values():
            for key in blobs:
                self._checker.check_reference(key, is_linked=state.read_blocking(partial(is_linked, key)))


def simulate_intents(seed: int, *, with_trace: bool = False) -> IntentOutcome:
    """Run one seed. This is not thread-safe, because it replaces the process-wide clock and disk functions."""
    initial_state()  # Only the first run of a process creates it, so that must not draw the seed's random numbers.
    events = EventQueue(seed)
    synced = SyncedDirectories()
    invariant = None
    detail = ""
    with (
        tempfile.TemporaryDirectory(dir=_TMPFS if _TMPFS.is_dir() else None) as directory,
        patched(_environment(seed, events, synced)),
        _without_logging(),
    ):
        world = IntentWorld(events, Path(directory), synced)
        try:
            world.run()
        except InvariantViolation as violation:
            invariant = violation.invariant
            detail = violation.detail
        finally:
            world.close()

    trace = events.trace if with_trace else SimulationTrace()
    return IntentOutcome(seed, invariant, detail, world.counts, trace.format_last(len(trace.events)), trace.digest)


def _environment(seed: int, events: EventQueue, synced: SyncedDirectories) -> list[Patch]:
    """Return the simulated clock, randomness and disk. Intents end sooner, so that they often do during a run."""
    rng = Random(f"entropy/{seed}")
    list_intents = PendingRecords.intents

    def intents(records: PendingRecords) -> dict[str, int]:
        """Count the uses of each intent, because the real time of its directory would make a run irreproducible."""
        return {intent: synced.syncs[intent] for intent in list_intents(records)}

    return [
        (PendingRecords, "intents", intents),
        (clock, "monotonic", lambda: events.now),
        (clock, "boottime", lambda: events.now),
        (clock, "wall_ms", lambda: int(1000 * events.now)),
        (entropy, "token_bytes", rng.randbytes),
        (entropy, "fraction", rng.random),
        (disk, "sync_directory", synced.sync),
        (controller, "IDLE_SECONDS", rng.choice((0.4, 1.0, 4.0))),
    ]


@contextmanager
def _without_logging() -> Iterator[None]:
    previous = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        yield
    finally:
        logging.disable(previous)
