"""Runs many seeds of the simulation of write intents, and tests that it detects the removal of each guard."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from chaos.simulation.intents.world import IntentOutcome, simulate_intents
from chaos.simulation.mutations.intents import INTENT_GUARDS
from chaos.simulation.mutations.patches import patched
from chaos.simulation.seeds import map_and_report, map_seeds

Report = Callable[[str], None]


class IntentMutationResult(NamedTuple):
    """The result of testing one mutation. `outcome` is that of the last of the `seeds` seeds that ran."""

    removed: str
    seeds: int
    outcome: IntentOutcome

    @property
    def markdown_row(self) -> str:
        """The result as a row of the table of mutations."""
        return f"| {self.removed} | {self.seeds} | {self.outcome.seed} | {self.outcome.invariant or 'none'} |"


def run(seed: int, *, removed: str | None = None, with_trace: bool = False) -> IntentOutcome:
    """Run one seed, optionally without the guard `removed`."""
    with patched(INTENT_GUARDS[removed].patches() if removed else ()):
        return simulate_intents(seed, with_trace=with_trace)


def run_seeds(first_seed: int, count: int, jobs: int, report: Report, *, removed: str | None = None) -> bool:
    """Run seeds until one violates an invariant, report that or the totals, and return whether all have passed."""
    totals = Counter[str]()
    for outcome in map_seeds(partial(run, removed=removed), first_seed, count, jobs):
        if outcome.invariant is not None:
            report(f"seed {outcome.seed}: {outcome.invariant}: {outcome.detail}")
            report(f"To see its events, repeat the command with --trace --from {outcome.seed}")
            return False
        totals += outcome.counts

    statistics = ", ".join(f"{totals[name]} {name}" for name in sorted(totals))
    report(f"{count} seeds from {first_seed} on without an invariant violation; in total: {statistics}")
    return True


def run_mutation(first_seed: int, max_seeds: int, removed: str) -> IntentMutationResult:
    """Run the guard's recorded seed, and then up to `max_seeds` others, until an invariant is violated."""
    seeds = (INTENT_GUARDS[removed].seed, *range(first_seed, first_seed + max_seeds))
    for count, seed in enumerate(seeds, start=1):
        result = IntentMutationResult(removed, count, run(seed, removed=removed))
        if result.outcome.invariant is not None:
            break
    return result


def run_mutations(first_seed: int, max_seeds: int, guards: Sequence[str], report: Report, *, jobs: int) -> bool:
    """Test the removal of each guard, report a row for it, and return whether all removals were detected."""
    test = partial(run_mutation, first_seed, max_seeds)
    results = map_and_report(test, guards, lambda result: report(result.markdown_row), jobs)
    return all(result.outcome.invariant is not None for result in results)
