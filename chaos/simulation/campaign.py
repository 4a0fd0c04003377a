"""Resumable runs of many seeds in parallel, and mutation testing of the simulation.

Mutation testing disables each safety guard, fsync and lease rule in turn, and counts the seeds that it takes until an
invariant is violated. For a lease rule, the seed that is recorded with its mutation runs first.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from chaos.simulation.mutations.guards import GUARDS, disable_guard
from chaos.simulation.mutations.leases import RULES, disable_rule
from chaos.simulation.mutations.membership import MEMBERSHIP_GUARDS, disable_membership_guard
from chaos.simulation.mutations.skip_fsync import PROJECT_ROOT, log_fsyncs, skip_fsync
from chaos.simulation.plan import draw
from chaos.simulation.seeds import map_and_report, map_seeds
from chaos.simulation.world import SimulationOutcome, simulate

TABLE_HEADER = "| removed | seeds run | last seed | invariant violated |\n| --- | ---: | ---: | --- |"


@dataclass(frozen=True, slots=True)
class MutationResult:
    """The result of testing one mutation. `outcome` is the outcome of the last seed that ran."""

    removed: str
    seeds: int
    outcome: SimulationOutcome

    @property
    def markdown_row(self) -> str:
        """The result as a row of the Markdown table."""
        without_paths = re.sub(r"(?<!\w)/\S+/(?=\S)", "", self.outcome.detail)
        detail = without_paths[:110].replace("|", "/")
        return f"| {self.removed} | {self.seeds} | {self.outcome.seed} | {self.outcome.invariant or 'none'}: {detail} |"


def run(
    seed: int,
    *,
    members: int | None = None,
    leases: bool | None = None,
    membership: bool | None = None,
    engine: str | None = None,
    scenario: str | None = None,
    removed: str | None = None,
) -> SimulationOutcome:
    """Run one seed, optionally with the guard, fsync or lease rule `removed` disabled.

    Unless `leases` is given, a lease rule is tested in a run with leases, and any other mutation in a run without them.
    The same holds for `membership` and the guards of membership changes. A lease rule also selects the engine and
    the scenario, unless they are given.
    """
    if removed in RULES:
        engine = engine or RULES[removed].engine
        scenario = scenario or RULES[removed].scenario
    if leases is None and removed is not None:
        leases = removed in RULES
    if membership is None and removed is not None:
        membership = removed in MEMBERSHIP_GUARDS
    with _apply_mutation(removed):
        return simulate(draw(seed, members, leases=leases, membership=membership, engine=engine, scenario=scenario))


def run_seeds(first_seed: int, count: int, jobs: int, **options: object) -> Iterator[SimulationOutcome]:
    """Run `count` seeds starting at `first_seed`, and yield their outcomes in seed order."""
    return map_seeds(partial(run, **options), first_seed, count, jobs)  # type: ignore[arg-type]


def run_mutations(
    first_seed: int, max_seeds: int, only: str, report: Callable[[str], None], *, jobs: int
) -> list[MutationResult]:
    """Test the mutation of every guard, fsync and lease rule whose name contains `only`."""
    names = [name for name in (*GUARDS, *MEMBERSHIP_GUARDS, *map(str, log_fsyncs()), *RULES) if only in name]
    return map_and_report(
        partial(run_mutation, first_seed, max_seeds), names, lambda result: report(result.markdown_row), jobs
    )


def run_mutation(first_seed: int, max_seeds: int, removed: str) -> MutationResult:
    """Run seeds with one mutation until an invariant is violated, or until `max_seeds` have passed."""
    recorded = [RULES[removed].seed] if removed in RULES else []
    for count, seed in enumerate((*recorded, *range(first_seed, first_seed + max_seeds)), start=1):
        result = MutationResult(removed, count, run(seed, removed=removed))
        if result.outcome.invariant is not None:
            break
    return result


def _apply_mutation(removed: str | None) -> AbstractContextManager[None]:
    if removed is None:
        return nullcontext()
    if removed in GUARDS:
        return disable_guard(removed)
    if removed in MEMBERSHIP_GUARDS:
        return disable_membership_guard(removed)
    if removed in RULES:
        return disable_rule(removed)
    return skip_fsync(next(sync for sync in log_fsyncs() if str(sync) == removed))


def _source_hash() -> str:
    """Return the SHA-256 (hex) of the source files that determine the run of a seed."""
    files: list[Path] = []
    for directory in ("consensus", "node/metadata", "chaos/simulation"):
        files += (PROJECT_ROOT / directory).rglob("*.py")
    return hashlib.sha256(b"".join(file.read_bytes() for file in sorted(files))).hexdigest()


class CampaignProgress:
    """The progress of a campaign, saved in a small file.

    The file also records the first seed and a hash of the source code. Saved progress is ignored if either differs.
    """

    def __init__(self, file: Path | None, first_seed: int) -> None:
        self._file = file
        self._first_seed = first_seed
        self._source_hash = _source_hash()

    @property
    def done(self) -> int:
        """The number of consecutive seeds, from the first one, that ran without a violation."""
        if self._file is None or not self._file.exists():
            return 0
        saved = json.loads(self._file.read_text())
        is_same_campaign = (saved.get("base"), saved.get("sources")) == (self._first_seed, self._source_hash)
        return int(saved["done"]) if is_same_campaign else 0

    def save(self, done: int) -> None:
        """Save the number of seeds that passed. After a violation, the campaign resumes with the failing seed."""
        if self._file is not None:
            temp_path = self._file.with_suffix(".new")
            temp_path.write_text(json.dumps({"base": self._first_seed, "sources": self._source_hash, "done": done}))
            temp_path.replace(self._file)
