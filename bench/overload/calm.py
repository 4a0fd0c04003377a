"""Measures the CPU time of a push and of a pull on a calm registry, beside another revision.

Both registries get their requests in turns during the same seconds, because a machine's speed can change from one
minute to the next by more than the difference that is measured.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import partial
from statistics import fmean

from bench.harness.pages import table
from bench.overload.report import Result
from bench.overload.sites import Site
from bench.overload.traffic import CYCLE, MIX, Traffic, arrival_times, require_success, warm_up
from bench.overload.verdicts import Verdict
from consensus.system import clock

ROUNDS = 3
MAX_GROWTH = 1.1
IDLE_SECONDS = 5.0
SETTLE_SECONDS = 2.0  # For the work that follows the last response.
PUSH_PHASE = (CYCLE / 0.75, 0.75)  # Seconds, and requests per second to each registry.
PULL_PHASE = (15.0, 20.0)
CHANGE = "this tree"

_Work = Callable[[Traffic, int], Coroutine[None, None, object]]


async def _cpu_seconds(traffic: Mapping[str, Traffic], wait: Awaitable[object]) -> tuple[dict[str, float], float]:
    """Return the CPU time that each registry uses during the wait, and the length of the wait."""
    started = clock.monotonic()
    before = {name: one.site.cpu_seconds() for name, one in traffic.items()}
    await wait
    used = {name: one.site.cpu_seconds() - before[name] for name, one in traffic.items()}
    return used, clock.monotonic() - started


async def _send_in_turns(traffic: Mapping[str, Traffic], phase: tuple[float, float], work: _Work) -> None:
    _, rate = phase
    async with asyncio.TaskGroup() as group:
        for position, one in enumerate(traffic.values()):
            offset = position / len(traffic) / rate
            times = [offset + time for time in arrival_times([phase])]
            group.create_task(one.send(times, partial(work, one)))
    await asyncio.sleep(SETTLE_SECONDS)


async def _measure_round(traffic: Mapping[str, Traffic]) -> dict[str, dict[str, float]]:
    """Return the CPU seconds of each kind of work, by registry."""
    idle, idle_seconds = await _cpu_seconds(traffic, asyncio.sleep(IDLE_SECONDS))
    costs = {name: {"idle second": idle[name] / idle_seconds} for name in traffic}
    for kind, phase, work in (("push", PUSH_PHASE, Traffic.push), ("pull", PULL_PHASE, Traffic.pull)):
        used, seconds = await _cpu_seconds(traffic, _send_in_turns(traffic, phase, work))
        count = len(list(arrival_times([phase])))
        for name, cost in costs.items():
            cost[kind] = (used[name] - cost["idle second"] * seconds) / count
    return costs


async def calm(sites: Mapping[str, Site], scale: float) -> Result:
    """Measure the site named `CHANGE`, and compare it with the other one if there is one."""
    traffic = {name: Traffic(site, await warm_up(site)) for name, site in sites.items()}
    await asyncio.sleep(2 * IDLE_SECONDS)
    measured_rounds = [await _measure_round(traffic) for _ in range(max(1, round(scale * ROUNDS)))]
    rounds = {name: [costs[name] for costs in measured_rounds] for name in sites}
    for one in traffic.values():
        require_success(one.outcomes, "a calm client failed")

    kinds = list(rounds[CHANGE][0])
    rows = [
        [name, *(", ".join(f"{costs[kind] * 1e3:.1f}" for costs in measured) for kind in kinds)]
        for name, measured in rounds.items()
    ]
    results = []
    for base in sites.keys() - {CHANGE}:
        for kind in ("push", "pull"):
            ratio = fmean(costs[kind] for costs in rounds[CHANGE]) / fmean(costs[kind] for costs in rounds[base])
            statement = f"the CPU time of a calm {kind} grows by at most 10%"
            results.append(Verdict(statement, ratio <= MAX_GROWTH, f"{ratio:.2f} times that of {base}"))

    description = f"The CPU time of all nodes in each round, less that of idle nodes. Each pushed image has {MIX}."
    if not results:
        description += " Nothing was checked, because `--base` names no revision to compare with."
    return Result(description, results, table(["code", *(f"{kind} (ms)" for kind in kinds)], rows).strip())
