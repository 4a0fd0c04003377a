"""Compare `meridian import` with `skopeo sync` and `crane copy`, from distribution into an empty Meridian node.

Each tool is timed end to end, including its start. skopeo copies all repositories in one process. crane needs one
process for each repository, and gets as many jobs as `meridian import` has by default.
"""

from __future__ import annotations

import argparse
import datetime
import json
import os
import statistics
import subprocess
import sys
from contextlib import closing
from pathlib import Path

from bench.harness import load, rounds, servers
from bench.harness.load import KB, MB, SyntheticBlob
from bench.harness.report import add_page_option, replace_section
from chaos.harness.images import CONFIG, IMAGE_MANIFEST, LAYER, build_manifest, descriptor
from consensus.system import clock

REPOSITORIES = [f"team/app{number}" for number in range(4)]
CASES = {"small": (50, 100 * KB), "large": (3, 50 * MB)}  # The tags per repository, and the size of an image's layer.
TOOLS = ("meridian import", "skopeo sync", "crane copy")


def populate(source: servers.RunningServer, tags: int, layer_bytes: int) -> None:
    """Push images that have a config, a shared base layer of 5 MB and a layer of their own."""
    with closing(load.connect_to(source)) as connection:
        for repository in REPOSITORIES:
            load.upload(connection, repository, base := SyntheticBlob.create("base", 5 * MB))
            for tag in range(tags):
                layer = SyntheticBlob.create(f"{repository}:{tag}", layer_bytes)
                config = SyntheticBlob.create(f"config of {repository}:{tag}", KB)
                for blob in (layer, config):
                    load.upload(connection, repository, blob)
                layers = [descriptor(each.digest, each.size_bytes, LAYER) for each in (base, layer)]
                manifest = build_manifest(descriptor(config.digest, config.size_bytes, CONFIG), layers)
                load.put_manifest(connection, repository, f"v{tag}", manifest, IMAGE_MANIFEST)


def measure(tool: str, source: str, directory: Path) -> float:
    """Return the seconds that a tool needs to copy everything into a new node."""
    directory.mkdir()
    (directory / "sync.yaml").write_text(
        json.dumps({source: {"tls-verify": False, "images": {each: [] for each in REPOSITORIES}}})
    )
    with servers.meridian(directory) as target:
        commands = {
            "meridian import": [f"meridian import {source} --server {target.address}"],
            "skopeo sync": [
                "skopeo --insecure-policy sync --all --preserve-digests --dest-tls-verify=false --src yaml "
                f"--dest docker sync.yaml {target.address}/team"
            ],
            "crane copy": [f"crane copy -a -j 16 {source}/{each} {target.address}/{each}" for each in REPOSITORIES],
        }
        # The last variable makes skopeo keep its cache in HOME even as root.
        environment = {"PATH": servers.PATH, "HOME": str(directory), "_CONTAINERS_ROOTLESS_UID": "1000"}
        started = clock.monotonic()
        for command in commands[tool]:
            subprocess.run(
                command.split(), cwd=directory, env=environment, check=True, capture_output=True, timeout=300
            )
        return clock.monotonic() - started


def main() -> None:
    """Measure one case, print the results and write them to the results page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("case", choices=CASES, help="many small images, or a few large ones")
    parser.add_argument("--rounds", type=int, default=3, help="number of rounds")
    add_page_option(parser, "import.md")
    options = parser.parse_args()
    (tags, layer_bytes) = CASES[options.case]
    work_dir = Path("build/bench").absolute()
    work_dir.mkdir(parents=True, exist_ok=True)
    seconds: dict[str, list[float]] = {tool: [] for tool in TOOLS}
    with rounds.scratch_directory(work_dir) as directory, servers.start(servers.DOCKER_REGISTRY, directory) as source:
        populate(source, tags, layer_bytes)
        for number in range(options.rounds):
            for tool in (*TOOLS[number % 3 :], *TOOLS[: number % 3]):
                os.sync()
                seconds[tool].append(measure(tool, source.address, directory / f"{tool.split()[0]}-{number}"))
    own = statistics.median(seconds[TOOLS[0]])
    lines = [
        f"`python -m bench.imports {' '.join(sys.argv[1:])}`, {datetime.datetime.now(datetime.UTC).date()}. "
        f"There are {tags * len(REPOSITORIES)} images, each with {layer_bytes / MB:g} MB of its own.\n",
        "| tool | seconds in each round | median | speed of `meridian import` |",
        "| --- | --- | ---: | ---: |",
    ]
    for tool, values in seconds.items():
        median = statistics.median(values)
        lines.append(
            f"| `{tool}` | {', '.join(f'{each:.1f}' for each in values)} | {median:.1f} | {median / own:.2f}x |"
        )
    print(section := "\n".join(lines) + "\n")
    replace_section(options.page, f"{options.case.capitalize()} images", section)


if __name__ == "__main__":
    main()
