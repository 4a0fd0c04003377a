"""Measures the CPU time of a push and of a pull on a calm registry, in turns with another revision."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from statistics import median

from bench.harness.pages import table
from bench.overload.report import Result
from bench.overload.sites import Site
from bench.overload.traffic import CYCLE, MIX, Traffic, Work, arrival_times, require_success, warm_up
from bench.overload.verdicts import Verdict
from consensus.system import clock

ROUNDS = 5
MAX_GROWTH = 1.1
IDLE_SECONDS = 4.0
SETTLE_SECONDS = 2.0  # For the work that follows the last response.
PUSH_PHASE = (CYCLE / 1.25, 1.25)  # Seconds, and arrivals per second.
PULL_PHASE = (8.0, 15.0)
CHANGE = "this tree"


async def _cpu_seconds_each(traffic: Traffic, phase: tuple[float, float], work: Work, idle_cores: float) -> float:
    times = list(arrival_times([phase]))
    started, cpu_before = clock.monotonic(), traffic.site.cpu_seconds()
    await traffic.send(times, work)
    await asyncio.sleep(SETTLE_SECONDS)
    idle_seconds = idle_cores * (clock.monotonic() - started)
    return (traffic.site.cpu_seconds() - cpu_before - idle_seconds) / len(times)


async def _measure_round(traffic: Traffic) -> dict[str, float]:
    started, cpu_before = clock.monotonic(), traffic.site.cpu_seconds()
    await asyncio.sleep(IDLE_SECONDS)
    idle_cores = (traffic.site.cpu_seconds() - cpu_before) / (clock.monotonic() - started)
    costs = {
        "push": await _cpu_seconds_each(traffic, PUSH_PHASE, traffic.push, idle_cores),
        "pull": await _cpu_seconds_each(traffic, PULL_PHASE, traffic.pull, idle_cores),
        "idle second": idle_cores,
    }
    require_success(traffic.outcomes, "a calm client failed")
    return costs


async def calm(sites: Mapping[str, Site], scale: float) -> Result:
    """Measure the site named `CHANGE`, and compare it with the other one if there is one."""
    traffic = {name: Traffic(site, await warm_up(site)) for name, site in sites.items()}
    await asyncio.sleep(IDLE_SECONDS)
    rounds: dict[str, list[dict[str, float]]] = {name: [] for name in sites}
    order = list(sites)
    for _ in range(max(1, round(scale * ROUNDS))):
        for name in order:
            rounds[name].append(await _measure_round(traffic[name]))
        order.reverse()

    kinds = list(rounds[CHANGE][0])
    rows = [
        [name, *(", ".join(f"{costs[kind] * 1e3:.1f}" for costs in measured) for kind in kinds)]
        for name, measured in rounds.items()
    ]
    results = []
    for base in sites.keys() - {CHANGE}:
        for kind in ("push", "pull"):
            ratio = median(new[kind] / old[kind] for old, new in zip(rounds[base], rounds[CHANGE], strict=True))
            statement = f"the CPU time of a calm {kind} grows by at most 10%"
            results.append(Verdict(statement, ratio <= MAX_GROWTH, f"{ratio:.2f} times that of {base}"))

    description = f"The CPU time of all nodes in each round, less that of idle nodes. Each pushed image has {MIX}."
    if not results:
        description += " Nothing was checked, because `--base` names no revision to compare with."
    return Result(description, results, table(["code", *(f"{kind} (ms)" for kind in kinds)], rows).strip())
