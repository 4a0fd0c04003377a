"""Time a push in one region plus a pull in another. Needs root, and takes about three minutes.

Meridian is compared with zot's on-demand sync and with distribution's pull-through proxy. Those have one writable
origin in the region of Meridian's leader, and a mirror in each other region.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from bench.harness.pages import table
from bench.harness.run import BenchmarkRun
from bench.harness.servers import DISTRIBUTION_3, ZOT, ServerSpec
from bench.pushes.chart import render_svg
from bench.pushes.clients import TimedClient
from bench.pushes.images import new_image
from bench.pushes.registries import ORIGIN, Endpoint, RegistryLab, describe_setup, registry_lab

LAYERS = 12
ROUTES = (("eu", "ap"), ("ap", "eu"), ("ap", "us"))  # The region of the push, and that of the pull.
COLUMNS = ("route", "registry", "push (s)", "pull (s)", "total (s)", "fastest and slowest total (s)")


@dataclass(frozen=True)
class Deployment:
    """The endpoints that the clients in each region push to and pull from."""

    push: Mapping[str, Endpoint]
    pull: Mapping[str, Endpoint]


def start_deployments(registries: RegistryLab) -> dict[str, Deployment]:
    """Start the other registries, and return all deployments by name."""
    distribution = _start_with_mirrors(registries, DISTRIBUTION_3)
    return {
        "Meridian": Deployment(registries.meridian, registries.meridian),
        "zot with sync": _start_with_mirrors(registries, ZOT),
        "distribution with proxy": distribution,
        "distribution, origin only": Deployment(distribution.push, distribution.push),
    }


def _start_with_mirrors(registries: RegistryLab, product: ServerSpec) -> Deployment:
    origin = registries.start_other(product, ORIGIN)
    regions = registries.lab.nodes
    mirrors = {
        region: registries.start_other(product, region, mirror_of=origin) for region in regions if region != ORIGIN
    }
    return Deployment(dict.fromkeys(regions, origin), {ORIGIN: origin, **mirrors})


def measure(
    registries: RegistryLab, deployment: Deployment, route: tuple[str, str], layer_count: int = LAYERS
) -> tuple[float, float]:
    """Push a new image and pull it at once. Return the seconds that the push took, and those of the pull."""
    source, destination = route
    pusher = TimedClient(registries, source, deployment.push[source])
    puller = TimedClient(registries, destination, deployment.pull[destination])
    image = new_image(registries.directory, layer_count)
    return pusher.crane_push(image), puller.crane_pull(image)


def format_results(rounds: Mapping[str, Mapping[str, list[tuple[float, float]]]], chart: Path) -> str:
    """Write the chart, and return it with a table. Both show the round with the median total of each list."""
    rows = []
    medians: dict[str, dict[str, tuple[float, float]]] = {route: {} for route in rounds}
    for route, deployments in rounds.items():
        for name, durations in deployments.items():
            ordered = sorted(durations, key=sum)
            push, pull = medians[route][name] = ordered[len(ordered) // 2]
            extremes = f"{sum(ordered[0]):.2f} and {sum(ordered[-1]):.2f}"
            rows.append([route, name, f"{push:.2f}", f"{pull:.2f}", f"**{push + pull:.2f}**", extremes])
    chart.write_text(render_svg(medians))
    return f"![seconds from push to pull]({chart.name})\n\n{table(COLUMNS, rows, text_columns=2)}"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=3, help="number of images for each route and registry")


def main(run: BenchmarkRun) -> None:
    rounds: dict[str, dict[str, list[tuple[float, float]]]] = {}
    with registry_lab(run.directory) as registries:
        deployments = start_deployments(registries)
        # A first image lets each server finish its start, and lets each mirror connect to its origin.
        for deployment in deployments.values():
            for region in sorted(set(registries.lab.nodes) - {ORIGIN}):
                measure(registries, deployment, (ORIGIN, region), layer_count=1)

        for _ in range(run.options.rounds):
            for route in ROUTES:
                label = "push in {}, pull in {}".format(*route)
                for name, deployment in deployments.items():
                    push, pull = measure(registries, deployment, route)
                    rounds.setdefault(label, {}).setdefault(name, []).append((push, pull))
                    print(f"{label}: {name}: {push:.2f} s and {pull:.2f} s", flush=True)

    method = (
        f"crane pushes a new image of {LAYERS} layers of 100 KB to a new repository, and pulls it in another region as "
        "soon as the push has ended. With Meridian, each client uses the node of its own region. zot and distribution "
        f"accept pushes only at their origin in {ORIGIN}, and a mirror in each other region fetches images on demand. "
        f'With "origin only", pulls go to {ORIGIN} as well. Each row is the median of {run.options.rounds} rounds.'
    )
    results = format_results(rounds, run.page.with_suffix(".svg"))
    run.report("From the start of a push to the end of a pull", f"{describe_setup()}\n\n{method}\n\n{results}")
