"""`python -m bench.beside`: manifests read in one region of a cluster, while images are pushed in all of them; 1 if a
goal is missed."""

from __future__ import annotations

import argparse
import asyncio
import datetime
import os
import shlex
import statistics
import sys
import tempfile
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

from bench import load
from bench.leases.clients import REPOSITORY, clients, going_on, seed, settled
from bench.leases.silence import PUSH_RATE, pushes
from bench.load import Load
from bench.report import replace_section
from chaos.lab.laboratory import Lab, lab
from chaos.lab.topology import load as topology
from chaos.lab.wan import best_kind

HEADING = "Reads beside pushes"
CONNECTIONS = 16
TAGS = 1000
ALLOWED_SHARE, ALLOWED_P99_MS = 0.8, 20.0


@dataclass(frozen=True, slots=True)
class Beside:
    """Stretches of reads in one region, without and with pushes, one of each in turn."""

    region: str
    idle: tuple[Load, ...]
    pushing: tuple[Load, ...]

    @property
    def share(self) -> float:
        """Of the rate without pushes, what is left with them; of medians."""
        return _rate(self.pushing) / _rate(self.idle)

    @property
    def p99_ms(self) -> float:
        """With pushes, of the stretches the median."""
        return statistics.median(each.p99_ms for each in self.pushing)

    @property
    def reached(self) -> bool:
        """Both goals."""
        return self.share >= ALLOWED_SHARE and self.p99_ms < ALLOWED_P99_MS

    def row(self) -> str:
        """Of the table."""
        idle_p99 = statistics.median(each.p99_ms for each in self.idle)
        own_p99 = statistics.median(each.own_p99_ms for each in self.pushing)
        return (
            f"| {self.region} | {_rate(self.idle):,.0f} | {_rate(self.pushing):,.0f} | **{self.share:.2f}** "
            f"| {ALLOWED_SHARE:g} | {idle_p99:.1f} | **{self.p99_ms:.1f}** | {ALLOWED_P99_MS:g} | {own_p99:.1f} |"
        )


def _rate(some: tuple[Load, ...]) -> float:
    return statistics.median(each.requests / each.seconds for each in some)


async def measure(it: Lab, seconds: float, rounds: int, *, apart: bool) -> list[Beside]:
    """In each region in turn. `apart`: what is pushed gets other tags than those that are read."""
    tags = [f"{number}" for number in range(TAGS)]
    pushed = [f"other-{tag}" for tag in tags] if apart else tags
    found = []
    async with AsyncExitStack() as stack:
        await it.start()
        stack.push_async_callback(it.close)
        each = await stack.enter_async_context(clients(it))
        await seed(each, tags)
        await settled(it, each)
        for region, node in it.nodes.items():
            paths = load.in_turn([f"/v2/{REPOSITORY}/manifests/{tag}" for tag in tags])
            paths += load.with_own_p99(CONNECTIONS)
            idle, pushing = list[Load](), list[Load]()
            for number in range(2 * rounds):
                is_pushing = number % 4 in {1, 2}  # neither is always the later one
                loads = pushes(list(each.values()), pushed, PUSH_RATE) if is_pushing else []
                async with going_on(*loads):
                    one = await asyncio.to_thread(
                        load.get, f"http://{node.address}/", connections=CONNECTIONS, seconds=seconds, requests=paths
                    )
                (pushing if is_pushing else idle).append(one)
            found.append(Beside(region, tuple(idle), tuple(pushing)))
            print(found[-1].row(), file=sys.stderr, flush=True)
    return found


def as_section(found: list[Beside], *, apart: bool) -> str:
    """The page's part."""
    command = shlex.join(["python", "-m", "bench.beside", *sys.argv[1:]])
    rows = "\n".join(each.row() for each in found)
    which = "other" if apart else "the same"
    today = datetime.datetime.now(datetime.UTC).date().isoformat()
    return f"""\
`{command}`, {today}, load average {os.getloadavg()[0]:.1f}. Three regions at 80, 150 and 220 ms on
one machine of {os.cpu_count()} cores, which clients share with them. {CONNECTIONS} connections read {TAGS:,} tags in
one region; meanwhile, or not, {PUSH_RATE:g} images a second are pushed under {which} tags in all regions together.
The p99 that is judged is wrk's, which counts requests that a connection did not make while it waited for a tag that was
being moved; the last column is without these.

| read in | req/s, idle | with pushes | share | goal | p99 ms, idle | with pushes | below | of requests made |
| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |
{rows}

{"Both goals are reached." if all(each.reached for each in found) else "Not every goal is reached."}
"""


def main() -> int:
    """Measures, and puts the section on the page."""
    parser = argparse.ArgumentParser(prog="python -m bench.beside", description=__doc__)
    parser.add_argument("--seconds", type=float, default=8.0, help="of each stretch")
    parser.add_argument("--rounds", type=int, default=6, help="stretches of each kind in each region")
    parser.add_argument("--apart", action="store_true", help="push under tags that nobody reads, so that no read waits")
    parser.add_argument("--page", type=Path, default=Path("bench/RESULTS.md"), help="where the section goes")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, lab(topology(), Path(folder), kind=best_kind()[0]) as it:
        found = asyncio.run(measure(it, options.seconds, options.rounds, apart=options.apart))
    section = as_section(found, apart=options.apart)
    print(section)
    replace_section(options.page, f"{HEADING} of other tags" if options.apart else HEADING, section)
    return int(not all(each.reached for each in found))


if __name__ == "__main__":
    sys.exit(main())
