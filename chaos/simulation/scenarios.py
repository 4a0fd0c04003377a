"""Scripted fault sequences that random faults would not produce in a thousand runs. Each targets a safety guard.

A scenario only controls the network and the processes. The proposals and reads, the winner of an open election, and the
timing remain random. If the conditions that a scenario waits for do not occur, it returns early and is started again.
"""

from __future__ import annotations

from collections.abc import Callable, Generator

from chaos.simulation.machine import CrashTrigger, Machine
from chaos.simulation.scenario_steps import ScenarioDriver, current_leader, last_index, request_read_index, term
from consensus.transport.port import Message

Scenario = Callable[[ScenarioDriver], Generator[float]]


def figure_eight(driver: ScenarioDriver) -> Generator[float]:
    """Reproduce Figure 8 of the Raft paper.

    An entry from an old term is stored on a majority, but the next leader may still lack it.
    """
    timing = driver.timing
    old = yield from driver.wait_for_leader()
    if old is None:
        return

    others = driver.others(old)
    initial_index = last_index(old)
    old_term = term(old)
    driver.cut([old], others)  # The leader now writes entries that are not replicated.
    has_written = yield from driver.wait_until(
        lambda: last_index(old) > initial_index and term(old) == old_term, timing.check_quorum_timeout
    )
    if not has_written:
        return

    entry_index = last_index(old)
    driver.world.crash(old.name, power_lost=bool(driver.rng.random() < 0.5))
    driver.partition([old], others)
    driver.set_drop_filter(_drop_entries_after_term(0))
    new = yield from _wait_for_election(driver, others, old_term)
    if new is None:
        return

    allies = [machine for machine in others if machine is not new][: len(others) // 2]
    driver.partition([old, *allies], [machine for machine in others if machine not in allies])
    driver.set_drop_filter(_drop_entries_after_term(old_term))
    yield from driver.wait_until(
        lambda: all(last_index(machine) >= entry_index for machine in allies), 6 * timing.election_max
    )
    yield 4 * timing.heartbeat * driver.rng.random() + 0.2
    driver.partition(
        [new, *allies], [machine for machine in driver.others() if machine is not new and machine not in allies]
    )
    driver.set_drop_filter(None)
    yield from _wait_for_election(driver, [new], term(new))
    yield timing.election_max * driver.rng.random()


def two_leaders(driver: ScenarioDriver) -> Generator[float]:
    """Make a member receive messages from two leaders in the same step."""
    timing = driver.timing
    first = yield from driver.wait_for_leader()
    if first is None:
        return

    slow, *others = driver.others(first)
    initial_index = last_index(first)
    first_term = term(first)
    driver.pause(slow)
    driver.cut([first], others)
    yield from driver.wait_until(lambda: last_index(first) > initial_index, timing.check_quorum_timeout * 0.8)
    yield timing.heartbeat * driver.rng.random()
    driver.pause(first)
    second = yield from _wait_for_election(driver, others, first_term)
    if second is None:
        return

    yield timing.election_min * driver.rng.random()
    driver.resume(slow)
    yield timing.election_min * driver.rng.random()
    driver.resume(first)
    yield timing.election_min * driver.rng.random()


def stale_round(driver: ScenarioDriver) -> Generator[float]:
    """Pause a leader until it is replaced, then resume it with old replies and new reads waiting.

    The replies belong to the last round that it started before the pause.
    """
    timing = driver.timing
    first = yield from driver.wait_for_leader()
    if first is None or first.member is None:
        return

    core = first.member.core
    others = driver.others(first)
    first_term = term(first)
    initial_round = core.round
    yield from driver.wait_until(lambda: core.round > initial_round, 2 * timing.heartbeat)
    driver.pause(first)
    yield timing.election_min * driver.rng.uniform(0.2, 0.7)
    driver.cut(others, [first])
    acknowledged_index = driver.world.checker.highest_acknowledged
    if (yield from _wait_for_election(driver, others, first_term)) is None:
        return

    yield from driver.wait_until(
        lambda: driver.world.checker.highest_acknowledged > acknowledged_index, 2 * timing.election_max
    )
    for _ in range(driver.rng.randint(1, 3)):
        request_read_index(driver.world, first)
    driver.resume(first)
    yield timing.election_min * driver.rng.random()


def elections(driver: ScenarioDriver) -> Generator[float]:
    """Force one election after another while the network drops, duplicates and delays votes."""
    yield from driver.wait_until(lambda: current_leader(driver.world) is not None, 2 * driver.timing.election_max)
    leader = current_leader(driver.world)
    if leader is None:
        return
    driver.partition([leader], driver.others(leader))
    yield from _wait_for_election(driver, driver.others(leader), term(leader))
    yield driver.timing.election_min * driver.rng.random()


def crash_loop(driver: ScenarioDriver) -> Generator[float]:
    """Crash one member repeatedly, each time soon after it starts, while the others keep running."""
    victim, *_ = driver.others()
    victim.volume.max_sync_seconds = driver.rng.choice((0.0, 0.0, driver.timing.election_min / 4))
    driver.arm_crashes(victim, *(driver.random_crash_trigger() for _ in range(driver.rng.randint(2, 5))))
    yield from driver.wait_until(lambda: not victim.pending_crashes, 2 * driver.timing.election_max)
    victim.volume.max_sync_seconds = 0.0


def double_torn_write(driver: ScenarioDriver) -> Generator[float]:
    """Cut the power during a write of several entries, and again when the next process overwrites the torn tail."""
    victim = yield from _pause_follower(driver)
    if victim is None:
        return
    driver.arm_crashes(
        victim, CrashTrigger(syncs=1, power_lost=True), *[CrashTrigger(on_overwrite=True)] * driver.rng.randint(1, 3)
    )
    driver.resume(victim)
    yield from driver.wait_until(lambda: not victim.pending_crashes, driver.timing.election_max)
    yield driver.timing.election_max * driver.rng.random()


def interrupted_truncation(driver: ScenarioDriver) -> Generator[float]:
    """Cut the power while a member truncates unreplicated entries, and possibly again when it resumes that."""
    timing = driver.timing
    old = yield from driver.wait_for_leader()
    if old is None:
        return

    others = driver.others(old)
    initial_index = last_index(old)
    old_term = term(old)
    driver.cut([old], others)
    target_index = initial_index + driver.rng.randint(1, 12)
    yield from driver.wait_until(lambda: last_index(old) >= target_index, timing.check_quorum_timeout)
    driver.partition([old], others)
    if (yield from _wait_for_election(driver, others, old_term)) is None:
        return

    triggers = (
        CrashTrigger(on_overwrite=True),
        CrashTrigger(on_overwrite=True),
        CrashTrigger(on_removal=True),
        driver.random_crash_trigger(),
    )
    driver.arm_crashes(old, driver.rng.choice(triggers[:3]), *driver.rng.choices(triggers, k=2))
    driver.heal()
    yield from driver.wait_until(lambda: not old.pending_crashes, 2 * timing.election_max)
    yield timing.election_max * driver.rng.random()


def full_disk(driver: ScenarioDriver) -> Generator[float]:
    """Fill a disk so that it rejects entries, possibly after accepting earlier ones, and then cut the power."""
    victim = yield from _pause_follower(driver)
    if victim is None:
        return
    volume = victim.volume
    target_truncations = volume.truncations + driver.rng.randint(1, 2)
    volume.full = True
    driver.resume(victim)
    if (yield from driver.wait_until(lambda: volume.truncations >= target_truncations, driver.timing.election_max)):
        driver.world.crash(victim.name, power_lost=True)
    volume.full = False
    yield driver.timing.election_max * driver.rng.random()


def _pause_follower(driver: ScenarioDriver) -> Generator[float, None, Machine | None]:
    """Pause a follower until several entries are waiting for its next step, and return it."""
    leader = yield from driver.wait_for_leader()
    if leader is None:
        return None
    victim, *_ = driver.others(leader)
    driver.pause(victim)
    target_index = last_index(leader) + driver.rng.randint(2, 6)
    yield from driver.wait_until(lambda: last_index(leader) >= target_index, driver.timing.election_max)
    return victim


def _wait_for_election(
    driver: ScenarioDriver, candidates: list[Machine], old_term: int
) -> Generator[float, None, Machine | None]:
    """Wait until one of `candidates` is leader in a term after `old_term`, with an entry of that term on disk."""

    def is_elected() -> bool:
        new = current_leader(driver.world)
        if new is None or new.member is None or new not in candidates or term(new) <= old_term:
            return False
        storage = new.member.core.storage
        return storage.wal.last_index == storage.last_index and storage.term(storage.last_index) == term(new)

    yield from driver.wait_until(is_elected, 6 * driver.timing.election_max)
    return current_leader(driver.world) if is_elected() else None


def _drop_entries_after_term(max_term: int) -> Callable[[str, str, Message], bool]:
    def drop_filter(_: str, __: str, message: Message) -> bool:
        return any(entry_term > max_term for _, _, entry_term in message.get("entries", ()))

    return drop_filter


_ALL: tuple[Scenario, ...] = (
    figure_eight,
    two_leaders,
    stale_round,
    elections,
    crash_loop,
    double_torn_write,
    interrupted_truncation,
    full_disk,
)
SCENARIOS = {scenario.__name__: scenario for scenario in _ALL}
