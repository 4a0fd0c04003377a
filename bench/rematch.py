"""Measure how long a node takes to match all images again after an update of the advisories.

    python -m bench.rematch [--images 10000]

The scan results are written directly into the state. Each image has 200 of 20,000 package versions, and a few versions
are far more common than the others. The update adds advisories for some of the common ones.
"""

from __future__ import annotations

import argparse
import datetime
import hashlib
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

from bench.events import EventWorkload, fill
from bench.harness.report import add_page_option, replace_section
from chaos.harness.node import NodeProcess
from consensus.model.manifest import OCI_MANIFEST, parse_manifest
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.state.commands import BlobDescriptor, Command, PutManifest, RecordBlobs
from consensus.state.scans.commands import AssignJobs, FinishJob, Job, JobKind, JobPriority
from consensus.state.view import StateReader
from consensus.system import clock

HEADING = "Matching after an update"
NAMES = 4000
VERSIONS = 5
PACKAGES_PER_IMAGE = 200
COMMON_NAMES = 500
FIRST_RECORDS = 20_000
ADDED_RECORDS = 500
HIGH = [{"type": "CVSS_V3", "score": "CVSS:3.1/AV:N/AC:L/PR:N/UI:N/S:U/C:H/I:N/A:N"}]


class ScannedWorkload(EventWorkload):
    """Ten scanned images for each repository. Half of an image's packages are among the common ones."""

    def commands(self, store: StoreId) -> Iterator[tuple[int, Command]]:
        rng = Random(0)
        half = PACKAGES_PER_IMAGE // 2
        for push in range(self.pushes):
            repository = RepositoryName(f"team/app-{push // 10}")
            layer = BlobDescriptor(_digest(b"%d" % push), 1000)
            descriptor = {"mediaType": "application/octet-stream", "digest": str(layer.digest), "size": 1000}
            content = json.dumps({"schemaVersion": 2, "config": descriptor, "layers": [descriptor]}).encode()
            facts = parse_manifest(content, OCI_MANIFEST).facts
            job = Job(JobKind.SCAN, repository, _digest(content))
            names = rng.sample(range(COMMON_NAMES), half) + rng.sample(range(COMMON_NAMES, NAMES), half)
            packages = tuple(f"pkg:pypi/package-{name}@1.{rng.randrange(VERSIONS)}" for name in names)
            for command in (
                RecordBlobs(repository, store, (layer,)),
                PutManifest(repository, job.digest, len(content), content, facts, (Tag(f"v{push}"),)),
                AssignJobs(((job, ""),), JobPriority.PUSH),
                FinishJob(job, b"\x80", packages),
            ):
                yield self.time_ms(push), command


def _digest(content: bytes) -> Digest:
    return Digest("sha256", hashlib.sha256(content).hexdigest())


def _record(number: int) -> dict[str, Any]:
    """Return an advisory for some versions of one package. Consecutive numbers cycle through all names."""
    ranges = [{"type": "ECOSYSTEM", "events": [{"introduced": "0"}, {"fixed": f"1.{1 + number % 3}"}]}]
    affected = [{"package": {"ecosystem": "PyPI", "name": f"package-{number % NAMES}"}, "ranges": ranges}]
    head = {"id": f"CVE-2025-{number}", "modified": "2025-01-01T00:00:00Z", "summary": f"Flaw number {number}"}
    return head | {"severity": HIGH, "affected": affected}


def _import_seconds(node: NodeProcess, numbers: Iterable[int]) -> float:
    (path := node.directory / "advisories.json").write_text(json.dumps([*map(_record, numbers)]))
    command = [sys.executable, "-m", "node.cli", "advisories", "import", str(path)]
    started = clock.monotonic()
    subprocess.run([*command, "--server", f"unix://{node.api_socket}"], check=True, stdout=subprocess.DEVNULL)
    return clock.monotonic() - started


def _count(node: NodeProcess, rows: str) -> int:
    with closing(StateReader(node.data_dir / "state")) as reader:
        return int(reader.read(lambda txn: txn.query(f"SELECT count(*) FROM {rows}"))[0][0])


def run(directory: Path, images: int) -> str:
    """Fill a node in `directory`, measure it, and return the results as Markdown."""
    node = NodeProcess(directory, {"node.gateways": 1})
    reported = "events WHERE type = 'vulnerability.found'"
    try:
        node.start_and_wait()
        node.stop()
        fill(node.data_dir, ScannedWorkload(images, clock.wall_ms()))
        node.start_and_wait()
        first_seconds, before = _import_seconds(node, range(FIRST_RECORDS)), _count(node, reported)
        seconds = _import_seconds(node, range(FIRST_RECORDS + ADDED_RECORDS))
        packages, affected = _count(node, "packages"), _count(node, reported) - before
    finally:
        node.kill()
    return (
        f"The node has {images:,} images with {PACKAGES_PER_IMAGE} packages each, and {packages:,} distinct packages. "
        f"The first import, of {FIRST_RECORDS:,} advisories, takes {first_seconds:.1f} s. An update that adds "
        f"{ADDED_RECORDS} advisories and affects {affected:,} images takes **{seconds:.1f} s**, and the goal is 60 s. "
        "Both times cover all of `meridian advisories import`: conversion, upload, indexing, matching and events.\n"
    )


def main() -> None:
    """Measure matching on a node with many scanned images, print the results and write them to the results page."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("--images", type=int, default=10_000, help="number of scanned images")
    add_page_option(parser, "security.md")
    options = parser.parse_args()
    command = " ".join(["python -m bench.rematch", *sys.argv[1:]])
    today = datetime.datetime.now(datetime.UTC).date().isoformat()
    header = f"`{command}`, {today}, load average {os.getloadavg()[0]:.1f} before the run, {os.cpu_count()} cores."
    with tempfile.TemporaryDirectory() as temp_dir:
        markdown = f"{header}\n\n{run(Path(temp_dir), options.images)}"
    print(markdown)
    replace_section(options.page, HEADING, markdown)


if __name__ == "__main__":
    main()
