"""The `python -m chaos simulate` command."""

from __future__ import annotations

import sys
from pathlib import Path
from time import monotonic
from typing import Any

import click

from chaos.simulation import copies
from chaos.simulation.campaign import TABLE_HEADER, CampaignProgress, run_mutations, run_seeds
from chaos.simulation.checker import InvariantViolation
from chaos.simulation.intents import campaign as intents
from chaos.simulation.intents.world import IntentOutcome
from chaos.simulation.leased import capacity
from chaos.simulation.mutations.copies import COPY_GUARDS
from chaos.simulation.mutations.guards import GUARDS
from chaos.simulation.mutations.intents import INTENT_GUARDS
from chaos.simulation.mutations.leases import RULES
from chaos.simulation.mutations.membership import MEMBERSHIP_GUARDS
from chaos.simulation.mutations.patches import patched
from chaos.simulation.plan import ENGINES, ETCD, FAILOVER_SCENARIOS, LEASE_SCENARIOS, RAFT, WAN_SCENARIOS, draw
from chaos.simulation.world import SimulationOutcome, simulate
from consensus.model.members import MAX_MEMBERS

_COUNTERS = (
    "commits",
    "acknowledged",
    "reads",
    "terms",
    "crashes",
    "faults",
    "messages",
    "lease_reads",
    "stale_reads",
    "snapshot_installs",
    "seconds",
)
_TOTALS = ("membership_changes", "wipes", "shortened_waits", "lost_quorums")
_ALL_EVENTS = 1_000_000


@click.command(name="simulate", short_help="Simulate the log and read leases under faults.")
@click.option("--seeds", type=click.IntRange(min=1), default=200, show_default=True, help="Number of seeds to run.")
@click.option("--from", "base", type=int, default=1, show_default=True, help="First seed.")
@click.option("--members", type=click.Choice(["3", "5"]), help="Cluster size. By default, the seed selects it.")
@click.option("--jobs", type=click.IntRange(min=1), default=2, show_default=True, help="Number of parallel processes.")
@click.option(
    "--leases/--no-leases",
    default=None,
    help="Simulate read leases in every seed, or in none. By default, every fourth seed uses them.",
)
@click.option(
    "--membership/--no-membership",
    default=None,
    help="Change the membership and wipe disks in every seed, or in none. By default, five seeds in eight do, "
    "unless --leases or --no-leases is given.",
)
@click.option(
    "--intents",
    is_flag=True,
    help="Simulate write intents instead: pushes through several gateways, with leases and membership changes.",
)
@click.option("--copies", is_flag=True, help="Simulate the placement of copies instead, on random layouts of members.")
@click.option(
    "--engine",
    type=click.Choice(ENGINES),
    help="Log engine. A run on etcd always has leases and fixed members. By default, half of such seeds use etcd.",
)
@click.option(
    "--scenario",
    type=click.Choice([*LEASE_SCENARIOS, *FAILOVER_SCENARIOS, *WAN_SCENARIOS]),
    metavar="NAME",
    help="Run this lease scenario in every seed. An unknown name prints the valid names.",
)
@click.option(
    "--regions",
    type=click.IntRange(5, MAX_MEMBERS),
    help="Instead of injecting faults, measure write latency and lease traffic in a cluster with this many regions. "
    "--members is then the number of voters.",
)
@click.option(
    "--write-rate",
    "write_rates",
    type=click.FloatRange(min=0),
    multiple=True,
    default=(0, 1, 10, 100),
    show_default=True,
    help="With --regions, a number of writes per second to measure. Can be repeated.",
)
@click.option(
    "--without",
    "removed",
    type=click.Choice([*GUARDS, *MEMBERSHIP_GUARDS, *RULES, *INTENT_GUARDS]),
    metavar="NAME",
    help="Disable this safety guard or lease rule. An unknown name prints the valid names.",
)
@click.option("--trace", is_flag=True, help="Run only the first seed, and print every event.")
@click.option(
    "--prove",
    "proving",
    is_flag=True,
    help="Run mutation tests: disable each safety guard, fsync and lease rule in turn, and print a Markdown table.",
)
@click.option("--only", default="", help="With --prove, test only the mutations whose name contains this text.")
@click.option("--state", type=click.Path(path_type=Path), help="Progress file, used to resume an interrupted run.")
def simulate_command(base: int, seeds: int, jobs: int, **options: Any) -> None:
    """Run the log and read leases on a simulated network, clock and disk, and check their invariants.

    The same seed on the same commit reproduces a run exactly. The exit status is 1 if an invariant is violated. With
    --prove, it is 1 if a mutation is not detected within the given number of seeds.
    """
    choices = {name: options[name] for name in ("leases", "membership", "engine", "scenario")}
    choices["members"] = int(options["members"]) if options["members"] else None
    if options["engine"] == ETCD and (options["membership"] or options["leases"] is False):
        raise click.UsageError("--engine etcd always runs with leases and fixed members")
    if options["engine"] == ETCD and options["scenario"] in FAILOVER_SCENARIOS:
        raise click.UsageError(f"the scenario {options['scenario']} needs --engine raft")
    if options["copies"]:
        sys.exit(not _simulate_copies(range(base, base + seeds), options))
    if options["intents"] or options["removed"] in INTENT_GUARDS:
        sys.exit(not _simulate_intents(base, seeds, jobs, options))
    if options["regions"]:
        _measure(base, options["engine"] or RAFT, options["regions"], choices["members"] or 3, options["write_rates"])
    elif options["trace"]:
        _print_outcome(simulate(draw(base, **choices), trace_events=_ALL_EVENTS))
    elif options["proving"]:
        click.echo(TABLE_HEADER)
        results = run_mutations(base, seeds, options["only"], click.echo, jobs=jobs)
        if not results:
            raise click.UsageError(f"no mutation has {options['only']!r} in its name")
        sys.exit(any(result.outcome.invariant is None for result in results))
    else:
        progress = CampaignProgress(options["state"], base)
        sys.exit(not _run_campaign(base, seeds, jobs, progress, removed=options["removed"], **choices))


def _simulate_copies(seeds: range, options: dict[str, Any]) -> bool:
    """Run the simulation of copies, or its mutations, and return whether it passed."""
    for name in ("members", "leases", "membership", "intents", "engine", "scenario", "regions", "state", "trace"):
        if options[name]:
            raise click.UsageError(f"--copies cannot be combined with --{name}")
    if options["removed"]:
        raise click.UsageError("--copies cannot be combined with --without")

    if not options["proving"]:
        failure = copies.first_failure(seeds)
        if failure:
            click.echo("\n".join([*failure.events, f"seed {failure.seed}: {failure.violation}"]))
        else:
            click.echo(f"{len(seeds)} seeds from {seeds.start} on without an invariant violation")
        return failure is None

    failures = []
    for name in (name for name in COPY_GUARDS if options["only"] in name):
        with patched([COPY_GUARDS[name]]):
            failure = copies.first_failure(seeds)
        click.echo(f"{name}: seed {failure.seed}: {failure.violation}" if failure else f"{name}: not detected")
        failures.append(failure)
    return bool(failures) and all(failures)


def _simulate_intents(first_seed: int, seeds: int, jobs: int, options: dict[str, Any]) -> bool:
    """Run the simulation of write intents, and return whether it passed."""
    for name in ("members", "leases", "membership", "engine", "scenario", "regions", "state"):
        if options[name] is not None:
            raise click.UsageError(f"--intents cannot be combined with --{name}")
    removed = options["removed"]
    if removed and removed not in INTENT_GUARDS:
        raise click.UsageError(f"{removed!r} is not a guard of write intents")

    if options["trace"]:
        outcome = intents.run(first_seed, removed=removed, with_trace=True)
        _print_outcome(outcome)
        return outcome.invariant is None
    if not options["proving"]:
        return intents.run_seeds(first_seed, seeds, jobs, click.echo, removed=removed)

    guards = [name for name in INTENT_GUARDS if options["only"] in name]
    if not guards:
        raise click.UsageError(f"no mutation has {options['only']!r} in its name")
    click.echo(TABLE_HEADER)
    return intents.run_mutations(first_seed, seeds, guards, click.echo, jobs=jobs)


def _measure(seed: int, engine: str, regions: int, voters: int, write_rates: list[float]) -> None:
    try:
        description, results = capacity.measure(seed, engine, regions, voters, write_rates)
    except InvariantViolation as error:
        raise click.ClickException(f"an invariant was violated: {error}") from error
    click.echo("\n".join([description, "", capacity.TABLE_HEADER, *(result.markdown_row for result in results)]))


def _run_campaign(first_seed: int, seeds: int, jobs: int, progress: CampaignProgress, **options: object) -> bool:
    started_at = monotonic()
    done = progress.done
    skipped = done
    sums = dict.fromkeys((*_COUNTERS, *_TOTALS), 0.0)
    for outcome in run_seeds(first_seed + done, seeds - done, jobs, **options):
        if outcome.invariant is not None:
            _print_outcome(outcome)
            progress.save(done)
            return False
        done += 1
        for name in sums:
            sums[name] += getattr(outcome, name)
        if sys.stderr.isatty():
            click.echo(f"\r{done} of {seeds} seeds, {_speed(done - skipped, started_at)}", err=True, nl=False)
        if done % 50 == 0 or done == seeds:
            progress.save(done)

    seeds_run = max(1, done - skipped)
    means = ", ".join(f"{sums[name] / seeds_run:.0f} {name}" for name in _COUNTERS)
    totals = ", ".join(f"{sums[name]:.0f} {name}" for name in _TOTALS)
    click.echo(
        f"\r{done} seeds from {first_seed} on without an invariant violation, {_speed(done - skipped, started_at)}; "
        f"mean per seed: {means}; in total: {totals}"
    )
    return True


def _speed(done: int, started_at: float) -> str:
    return f"{done / max(0.001, monotonic() - started_at):.1f} per second"


def _print_outcome(outcome: SimulationOutcome | IntentOutcome) -> None:
    click.echo(outcome.trace_text)
    click.echo(f"seed {outcome.seed}: {outcome.invariant or 'no invariant violated'} {outcome.detail}")
    click.echo(f"trace {outcome.digest}")
