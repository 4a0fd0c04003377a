"""Time pushes by real clients in ap, the region furthest from the leader. Needs root, and takes about three minutes.

Every push has new layers and goes to a new repository. The time of `crane tag` is the unit "one write". For comparison,
the same clients push to distribution and zot in the leader's region, and to a distribution in their own region.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.harness.pages import table
from bench.harness.run import BenchmarkRun
from bench.harness.servers import DISTRIBUTION_3, ServerSpec
from bench.pushes.clients import TimedClient
from bench.pushes.images import new_image
from bench.pushes.registries import ORIGIN, OTHER_PRODUCTS, RegistryLab, describe_setup, registry_lab

REGION = "ap"
LAYERS = 12
MANY_LAYERS = 40  # Only Meridian is measured with this many.
GOAL_WRITES = 3  # For `LAYERS` layers.
ONE_WRITE = "`crane tag`"

Seconds = Mapping[str, float]  # The duration of each case.


def measure_round(client: TimedClient, directory: Path, layer_count: int) -> Seconds:
    """Run each case once."""
    image = new_image(directory, layer_count)
    return {
        "`crane push`": client.crane_push(image),
        ONE_WRITE: client.crane_tag(image),
        "`crane copy` by mounts": client.crane_copy(image),
        "`skopeo copy`": client.skopeo_copy(new_image(directory, layer_count)),
        "Docker's requests": client.push_like_docker(new_image(directory, layer_count)),
    }


def measure(name: str, client: TimedClient, directory: Path, layer_count: int, round_count: int) -> Seconds:
    """Return the median duration of each case."""
    rounds = []
    for _ in range(round_count):
        rounds.append(measure_round(client, directory, layer_count))
        durations = ", ".join(f"{case} {seconds:.2f} s" for case, seconds in rounds[-1].items())
        print(f"{name}, {layer_count} layers: {durations}", flush=True)
    return {case: statistics.median(durations[case] for durations in rounds) for case in rounds[0]}


def measure_others(registries: RegistryLab, round_count: int) -> dict[str, Seconds]:
    """Start the other registries, and return the durations of each.

    A round against a remote registry waits for the WAN for over a minute. Each gets one round, and both run at once.
    """

    def start(product: ServerSpec, region: str) -> tuple[str, TimedClient]:
        return f"{product.name} in {region}", TimedClient(registries, REGION, registries.start_other(product, region))

    remote = dict(start(product, ORIGIN) for product in OTHER_PRODUCTS)
    with ThreadPoolExecutor() as pool:
        futures = {name: pool.submit(measure, name, remote[name], registries.directory, LAYERS, 1) for name in remote}
    durations = {name: future.result() for name, future in futures.items()}

    local_name, local_client = start(DISTRIBUTION_3, REGION)
    durations[local_name] = measure(local_name, local_client, registries.directory, LAYERS, round_count)
    return durations


def format_table(meridian: Mapping[int, Seconds], others: Mapping[str, Seconds]) -> str:
    """Format Meridian's durations by the number of layers, next to those of the other registries for `LAYERS`."""
    write_seconds = meridian[LAYERS][ONE_WRITE]
    rows = []
    for layer_count, durations in meridian.items():
        for case in sorted(durations, key=lambda case: case != ONE_WRITE):
            is_compared = layer_count == LAYERS
            goal = f"≤ {GOAL_WRITES}" if is_compared and case != ONE_WRITE else ""
            own = [f"**{durations[case]:.2f}**", f"**{durations[case] / write_seconds:.1f}**", goal]
            compared = [f"{other[case]:.2f}" if is_compared else "" for other in others.values()]
            rows.append([case, str(layer_count), *own, *compared])
    return table(["client", "layers", "Meridian (s)", "writes", "goal", *(f"{name} (s)" for name in others)], rows)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=3, help="number of pushes for each median")
    parser.add_argument("--only-meridian", action="store_true", help="skip the other registries")


def main(run: BenchmarkRun) -> None:
    round_count = run.options.rounds
    with registry_lab(run.directory) as registries:
        client = TimedClient(registries, REGION, registries.meridian[REGION])
        client.crane_push(new_image(run.directory, 1))  # The first write after a change of leader takes longer.
        meridian = {
            layer_count: measure("Meridian", client, run.directory, layer_count, round_count)
            for layer_count in (LAYERS, MANY_LAYERS)
        }
        others = {} if run.options.only_meridian else measure_others(registries, round_count)

    method = (
        f"The clients run in {REGION}. Each push has new layers of 100 KB and goes to a new repository. The times are "
        f"medians of {round_count} rounds, except that the other registries in {ORIGIN} get one round. They include "
        f"the start of the client and its login. One write is the time of {ONE_WRITE}. Docker's requests are sent by "
        "the benchmark itself, for five layers at a time and with a HEAD after each PUT. A distribution in "
        f"{REGION} replicates nothing, so it shows the time without a WAN."
    )
    run.report(f"Pushes from {REGION}", f"{describe_setup()}\n\n{method}\n\n{format_table(meridian, others)}")
