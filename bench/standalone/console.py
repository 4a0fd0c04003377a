"""Measure every page of the console with 1,000 projects and 100,000 tags, and the console's effect on pulls.

The images are written directly to the state of a stopped standalone node with one gateway. Half of the tags are in one
repository, which is the worst case for sorting. Each image has a layer of its own. Each project has ten repositories, a
maintainer, a robot and four rules, and every tenth has a webhook. The measured maintainer has the project with the
large repository. The reader may pull only the repository that sorts last, which is the worst case for filtering.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import statistics
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import httpx
import msgspec

from bench.harness import load
from bench.harness.console_pages import LIVE, every_page, log_in, project_documents, record_drill
from bench.harness.pages import table
from bench.harness.run import BenchmarkRun
from bench.harness.state import sha256
from bench.standalone.events import EventWorkload, fill
from chaos.harness import oci
from chaos.harness.access import RBAC, apply, create_user
from chaos.harness.node import NodeProcess
from consensus.model.manifest import OCI_MANIFEST, parse_manifest
from consensus.model.names import RepositoryName, StoreId, Tag
from consensus.state.commands.base import Command
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.manifests import PutManifest
from consensus.system import clock

HEADING = "Page latency"
LARGE = "ci/builds"
LAST = "zone/app"
ROUNDS = 5
ROUND_SECONDS = 5
PAGES_PER_SECOND = 5  # Ten people who watch live pages cause about this many.

GOAL_MS = 200
PROJECTS_PER_REQUEST = 100

VARIANTS = (
    *("/?q=team-99", "/repositories?sort=size&after=9000", "/repositories?q=app-77"),
    *("/repositories?q=absent", "/repositories?q=1", "/activity?repositories=absent", "/activity?system=on"),
    *(f"/repositories/{LARGE}?{query}" for query in ("sort=name", "sort=size", "view=untagged", "view=all")),
)
READER_PAGES = ("/", "/repositories", "/repositories?q=1", "/activity")


@dataclass(frozen=True, slots=True)
class CatalogWorkload(EventWorkload):
    """Ten pushes for each repository, of which half go to the large one."""

    def commands(self, store: StoreId) -> Iterator[tuple[int, Command]]:
        for push in range(self.pushes):
            number = push // 10
            small_repository = f"team-{number // 10}/app-{number}" if number else LAST
            repository = RepositoryName(LARGE if push % 2 else small_repository)
            layer = BlobDescriptor(sha256(b"%d" % push), 10**6 + push % 977)
            descriptor = {
                "mediaType": "application/octet-stream",
                "digest": str(layer.digest),
                "size": layer.size_bytes,
            }
            content = msgspec.json.encode({"schemaVersion": 2, "config": descriptor, "layers": [descriptor]})
            facts = parse_manifest(content, OCI_MANIFEST).facts
            yield self.time_ms(push), RecordBlobs(repository, store, (layer,))
            manifest = PutManifest(repository, sha256(content), len(content), content, facts, (Tag(f"v{push}"),))
            yield self.time_ms(push), manifest


def _time_page(client: httpx.Client, path: str, repetitions: int, *, may_be_refused: bool = False) -> str:
    """Return the median and the maximum in milliseconds as a table cell, which is bold if it misses the goal."""
    times = []
    for _ in range(repetitions):
        response = client.get(f"/ui{path}")
        if may_be_refused and response.status_code in (403, 404):
            return "no access"
        times.append(1000 * response.raise_for_status().elapsed.total_seconds())

    median = statistics.median(times)
    cell = f"{median:.0f} ({max(times):.0f})"
    if "data-waiting" in response.text:
        update = client.get(f"/ui{path}", headers=LIVE).raise_for_status()
        cell += f" + {1000 * update.elapsed.total_seconds():.0f}"
    return f"**{cell}**" if median >= GOAL_MS else cell


def _create_projects(node: NodeProcess, count: int) -> None:
    names = ["ci", *(f"team-{number}" for number in range(1, count))]
    for start in range(0, count, PROJECTS_PER_REQUEST):
        documents = []
        for number, name in enumerate(names[start : start + PROJECTS_PER_REQUEST]):
            documents += project_documents(name, ["eu"], has_webhook=number % 10 == 0)
        apply(node, *documents)


def _browse(client: httpx.Client, paths: Iterator[str], done: threading.Event) -> None:
    while not done.wait(1 / PAGES_PER_SECOND):
        client.get(f"/ui{next(paths)}", headers=LIVE).raise_for_status()


def _pull_rows(client: httpx.Client, paths: list[str]) -> list[list[str]]:
    """Pull a manifest as fast as possible, in rounds that alternate between an idle and a busy console."""
    url = str(client.base_url.join(oci.manifest_path(LAST, "v0")))
    headers = [f"Authorization: Bearer {client.cookies['meridian_access']}"]
    browse = partial(_browse, client, itertools.cycle(paths))

    idle = []
    busy = []
    for _ in range(ROUNDS):
        idle.append(load.get_during(lambda _: None, url, seconds=ROUND_SECONDS, headers=headers))
        busy.append(load.get_during(browse, url, seconds=ROUND_SECONDS, headers=headers))
    return [["idle", *load.format_rate_and_p99(idle)], ["all pages in turn", *load.format_rate_and_p99(busy)]]


def measure(directory: Path, repositories: int, repetitions: int, *, with_pulls: bool) -> str:
    """Fill a node in `directory`, measure it, and return the results as Markdown."""
    node = NodeProcess(directory, {**RBAC, "node.region": "eu", "node.gateways": 1, "telemetry.access_log": False})
    try:
        node.start_and_wait()
        asyncio.run(node.wait_ready())  # Projects need the current cluster version.
        _create_projects(node, repositories // 10)
        node.stop()
        fill(node.data_dir, CatalogWorkload(10 * repositories, clock.wall_ms()))
        node.start_and_wait()
        paths = [*every_page(LARGE, ("v1", "v3"), record_drill(node)), *VARIANTS]
        with node.client() as admin, node.client() as maintainer, node.client() as reader:
            log_in(admin, *create_user(node, "admin", "admin"))
            log_in(maintainer, *create_user(node, "maintainer", "maintainer", ["ci/**"]))
            log_in(reader, *create_user(node, "reader", "reader", [LAST]))
            pages = []
            for path in paths:
                as_admin = _time_page(admin, path, repetitions)
                as_maintainer = _time_page(maintainer, path, repetitions, may_be_refused=True)
                as_reader = _time_page(reader, path, repetitions) if path in READER_PAGES else ""
                pages.append([f"`{path}`", as_admin, as_maintainer, as_reader])
            pulls = _pull_rows(admin, paths) if with_pulls else []
    finally:
        node.kill()

    paragraphs = [
        f"The node has {repositories // 10:,} projects, {repositories:,} repositories and {10 * repositories:,} tags, "
        f"of which half are in `{LARGE}`. Each cell has the median of {repetitions} requests in milliseconds, and the "
        f"maximum, which includes the compilation of templates. Bold cells miss the goal of {GOAL_MS} ms. "
        "A number after a plus sign is the time of the live update that completes the page.",
        table(["page", "administrator", "maintainer", "reader"], pages),
    ]
    if pulls:
        paragraphs += [
            f"Eight connections pull a manifest as fast as they can, while the console serves up to {PAGES_PER_SECOND} "
            f"pages per second in the same process. The figures are the medians of {ROUNDS} rounds.",
            table(["console", "pulls per second", "p99 (ms)"], pulls),
        ]
    return "\n\n".join(paragraphs) + "\n"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--repositories", type=int, default=10_000, help="number of repositories, with ten tags each")
    parser.add_argument("--repetitions", type=int, default=11, help="number of requests for each page and user")
    parser.add_argument("--skip-pulls", action="store_true", help="measure only the pages")


def main(run: BenchmarkRun) -> None:
    options = run.options
    results = measure(run.directory, options.repositories, options.repetitions, with_pulls=not options.skip_pulls)
    run.report(HEADING, results)
