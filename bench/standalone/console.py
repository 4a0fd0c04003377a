"""Measure the console's pages with 10,000 repositories and 100,000 tags, and their effect on pulls.

The images are written directly to the state of a stopped standalone node with one gateway. Half of the tags are in one
repository, which is the worst case for sorting. Each image has a layer of its own. The reader may pull only the
repository that sorts last, which is the worst case for filtering.
"""

from __future__ import annotations

import argparse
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
from bench.harness.pages import table
from bench.harness.run import BenchmarkRun
from bench.harness.state import sha256
from bench.standalone.events import EventWorkload, fill
from chaos.harness import oci
from chaos.harness.access import RBAC, create_user
from chaos.harness.node import NodeProcess
from consensus.model.manifest import OCI_MANIFEST, parse_manifest
from consensus.model.names import RepositoryName, StoreId, Tag
from consensus.state.commands import BlobDescriptor, Command, PutManifest, RecordBlobs
from consensus.system import clock

HEADING = "Page latency"
LARGE = "ci/builds"
LAST = "zone/app"
REPETITIONS = 11
ROUNDS = 5
ROUND_SECONDS = 5
PAGES_PER_SECOND = 5  # Ten people who watch live pages cause about this many.

ADMIN_PAGES = (
    *("/", "/single-copies", "/repositories", "/repositories?sort=size&after=9000", "/repositories?q=app-77"),
    *("/repositories?q=absent", "/repositories?q=1", f"/repositories/{LAST}", f"/repositories/{LARGE}"),
    *(f"/repositories/{LARGE}?{query}" for query in ("sort=name", "sort=size", "view=untagged", "view=all")),
    *(f"/images/{LARGE}:v1", "/activity", "/activity?repositories=absent", "/activity/audit", "/access"),
    *("/access/robots", "/settings", "/settings/RoleBinding/new", "/operations"),
)
READER_PAGES = ("/repositories", "/repositories?q=v", "/activity")


@dataclass(frozen=True, slots=True)
class CatalogWorkload(EventWorkload):
    """Ten pushes for each repository, of which half go to the large one."""

    def commands(self, store: StoreId) -> Iterator[tuple[int, Command]]:
        for push in range(self.pushes):
            number = push // 10
            small_repository = f"team-{number % 100}/app-{number}" if number else LAST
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


def _log_in(client: httpx.Client, username: str, password: str) -> None:
    client.get("/ui/login")
    client.post("/ui/login", data={"username": username, "password": password, "csrf": client.cookies["meridian_csrf"]})
    client.headers["meridian-live"] = "1"  # A live update waits for all of the page's data.


def _page_row(client: httpx.Client, user: str, path: str) -> str:
    times = [1000 * client.get(f"/ui{path}").raise_for_status().elapsed.total_seconds() for _ in range(REPETITIONS)]
    return f"| `{path}` | {user} | **{statistics.median(times):.0f}** | {max(times):.0f} |"


def _browse(client: httpx.Client, paths: Iterator[str], done: threading.Event) -> None:
    while not done.wait(1 / PAGES_PER_SECOND):
        client.get(f"/ui{next(paths)}").raise_for_status()


def _pull_rows(client: httpx.Client) -> list[list[str]]:
    """Pull a manifest as fast as possible, in rounds that alternate between an idle and a busy console."""
    url = str(client.base_url.join(oci.manifest_path(LAST, "v0")))
    headers = [f"Authorization: Bearer {client.cookies['meridian_access']}"]
    browse = partial(_browse, client, itertools.cycle(ADMIN_PAGES))

    idle = []
    busy = []
    for _ in range(ROUNDS):
        idle.append(load.get_during(lambda _: None, url, seconds=ROUND_SECONDS, headers=headers))
        busy.append(load.get_during(browse, url, seconds=ROUND_SECONDS, headers=headers))
    return [["idle", *load.format_rate_and_p99(idle)], ["all pages in turn", *load.format_rate_and_p99(busy)]]


def measure(directory: Path, repositories: int) -> str:
    """Fill a node in `directory`, measure it, and return the results as Markdown."""
    node = NodeProcess(directory, {**RBAC, "node.gateways": 1, "telemetry.access_log": False})
    try:
        node.start_and_wait()
        node.stop()
        fill(node.data_dir, CatalogWorkload(10 * repositories, clock.wall_ms()))
        node.start_and_wait()
        with node.client() as admin, node.client() as reader:
            _log_in(admin, *create_user(node, "admin", "admin"))
            _log_in(reader, *create_user(node, "reader", "reader", [LAST]))
            pages = [_page_row(admin, "admin", path) for path in ADMIN_PAGES]
            pages += [_page_row(reader, "reader", path) for path in READER_PAGES]
            pulls = _pull_rows(admin)
    finally:
        node.kill()

    lines = [
        f"The node has {repositories:,} repositories and {10 * repositories:,} tags, of which half are in `{LARGE}`. "
        "The goal for a page is 200 ms. The maximum includes the compilation of the page's template.",
        *("", "| page | user | median (ms) | maximum (ms) |", "| --- | --- | ---: | ---: |", *pages, ""),
        f"Eight connections pull a manifest as fast as they can, while the console serves up to {PAGES_PER_SECOND} "
        f"pages per second in the same process. The figures are the medians of {ROUNDS} rounds.",
        "",
        table(["console", "pulls per second", "p99 (ms)"], pulls),
    ]
    return "\n".join(lines) + "\n"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--repositories", type=int, default=10_000, help="number of repositories, with ten tags each")


def main(run: BenchmarkRun) -> None:
    run.report(HEADING, measure(run.directory, run.options.repositories))
