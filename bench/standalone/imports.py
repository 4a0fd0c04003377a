"""Compare `meridian image import` with `skopeo sync` and `crane copy`, from distribution into an empty Meridian node.

Each tool is timed end to end, including its start. skopeo copies all repositories in one process. crane needs one
process for each repository, and gets as many jobs as `meridian image import` has by default.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
from contextlib import closing
from pathlib import Path

from bench.harness import load, servers
from bench.harness.load import KB, MB, SyntheticBlob
from bench.harness.pages import table
from bench.harness.run import BenchmarkRun
from chaos.harness import oci
from chaos.harness.images import CONFIG, LAYER, build_manifest, descriptor
from consensus.system import clock

REPOSITORIES = [f"team/app{number}" for number in range(4)]
CASES = {"small": (50, 100 * KB), "large": (3, 50 * MB)}  # The tags per repository, and the size of an image's layer.
TOOLS = ("meridian image import", "skopeo sync", "crane copy")


def populate(source: servers.RunningServer, tags: int, layer_bytes: int) -> None:
    """Push images that have a config, a shared base layer of 5 MB and a layer of their own."""
    with closing(load.connect_to(source)) as connection:
        for repository in REPOSITORIES:
            base = SyntheticBlob.create("base", 5 * MB)
            load.upload(connection, repository, base)
            for tag in range(tags):
                layer = SyntheticBlob.create(f"{repository}:{tag}", layer_bytes)
                config = SyntheticBlob.create(f"config of {repository}:{tag}", KB)
                for blob in (layer, config):
                    load.upload(connection, repository, blob)
                layers = [descriptor(blob.digest, blob.size_bytes, LAYER) for blob in (base, layer)]
                manifest = build_manifest(descriptor(config.digest, config.size_bytes, CONFIG), layers)
                oci.call(connection, oci.put_manifest(repository, f"v{tag}", manifest))


def measure(tool: str, source: str, directory: Path) -> float:
    """Return the seconds that a tool needs to copy everything into a new node."""
    directory.mkdir()
    (directory / "sync.yaml").write_text(
        json.dumps({source: {"tls-verify": False, "images": {name: [] for name in REPOSITORIES}}})
    )
    with servers.meridian(directory) as target:
        commands = {
            "meridian image import": [f"meridian image import {source} --server {target.address}"],
            "skopeo sync": [
                "skopeo --insecure-policy sync --all --preserve-digests --dest-tls-verify=false --src yaml "
                f"--dest docker sync.yaml {target.address}/team"
            ],
            "crane copy": [f"crane copy -a -j 16 {source}/{name} {target.address}/{name}" for name in REPOSITORIES],
        }
        # The last variable makes skopeo keep its cache in HOME even as root.
        environment = {"PATH": servers.PATH, "HOME": str(directory), "_CONTAINERS_ROOTLESS_UID": "1000"}
        started = clock.monotonic()
        for command in commands[tool]:
            subprocess.run(
                command.split(), cwd=directory, env=environment, check=True, capture_output=True, timeout=300
            )
        return clock.monotonic() - started


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("case", choices=CASES, help="many small images, or a few large ones")
    parser.add_argument("--rounds", type=int, default=3, help="number of rounds")


def main(run: BenchmarkRun) -> None:
    tags, layer_bytes = CASES[run.options.case]
    durations: dict[str, list[float]] = {tool: [] for tool in TOOLS}
    with servers.start(servers.DOCKER_REGISTRY, run.directory) as source:
        populate(source, tags, layer_bytes)
        for number in range(run.options.rounds):
            first = number % len(TOOLS)
            for tool in TOOLS[first:] + TOOLS[:first]:
                os.sync()
                durations[tool].append(measure(tool, source.address, run.directory / f"{tool.split()[0]}-{number}"))

    own_median = statistics.median(durations["meridian image import"])
    rows = []
    for tool, values in durations.items():
        median = statistics.median(values)
        listed = ", ".join(f"{seconds:.1f}" for seconds in values)
        rows.append([f"`{tool}`", listed, f"{median:.1f}", f"{median / own_median:.2f}x"])

    setup = f"There are {tags * len(REPOSITORIES)} images, each with {layer_bytes / MB:g} MB of its own."
    results = table(
        ["tool", "seconds in each round", "median", "speed of `meridian image import`"], rows, text_columns=2
    )
    run.report(f"{run.options.case.capitalize()} images", f"{setup}\n\n{results}")
