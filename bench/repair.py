"""Measure how long a node takes to repair its blob store after corruption or data loss. Needs root.

    python -m bench.repair [--images 100]

Three real nodes run in regions of the lab. Images are pushed in us, and the replication policy also places them in eu.
The blob store in us is then damaged in several ways, and must recover without operator action.
"""

from __future__ import annotations

import argparse
import asyncio
import datetime
import hashlib
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from bench.fetch import MB, RegionClientProcess, lab_cluster
from bench.harness.load import LoadFailed
from bench.harness.region_client import REPOSITORY
from bench.harness.report import add_page_option, replace_section
from chaos.harness.node import NodeProcess
from chaos.lab.cluster import Lab
from consensus.system import clock

HEADING = "Repair time"
CORRUPT_ONE_IN = 10  # One in this many blobs is corrupted.
POLL_SECONDS = 0.5
TIMEOUT_SECONDS = 600.0


@dataclass(frozen=True, slots=True)
class RepairResult:
    """The result of one repair.

    `blobs` is the number of corrupt or missing blobs. `reported` summarizes the node's own repair counters.
    """

    description: str
    blobs: int
    seconds: float
    reported: str


class StoreUnderTest:
    """The blob store of region us, and the set of blobs that it must always contain."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self.node: NodeProcess = lab.nodes["us"]
        self.blobs = self.node.data_dir / "blobs"
        self.names = {file.name for file in self.files()}

    def files(self) -> list[Path]:
        """Return the path of every stored blob."""
        return [*(self.blobs / "sha256").glob("*/*")]

    def count_damaged(self) -> int:
        """Return the number of blobs that are missing or corrupt."""
        intact = {file.name for file in self.files() if _digest_of(file) == file.name}
        return len(self.names - intact)

    def change_while_stopped(self, change: Callable[[Path], object]) -> None:
        """Kill the node, apply `change` to its blob directory, and restart it."""
        self.node.kill()
        change(self.blobs)
        asyncio.run(self._lab.start("us"))

    def measure_repair(self, description: str, damage: Callable[[], None]) -> RepairResult:
        """Damage the store, and measure the time until every blob is intact again.

        Raises:
            LoadFailed: the repair did not finish within `TIMEOUT_SECONDS`.
        """
        damage()
        started = clock.monotonic()
        blobs = self.count_damaged()
        while self.count_damaged():
            if clock.monotonic() > started + TIMEOUT_SECONDS:
                raise LoadFailed(f"{description}: {self.count_damaged()} blobs were not repaired in time")
            time.sleep(POLL_SECONDS)
        seconds = clock.monotonic() - started
        status = self.node.api("/replication").raise_for_status().json()
        quarantined = status["scrub"]["corrupt_blobs"]
        repaired = status["replication"]["repair"]["repaired"]
        reported = f"{quarantined} quarantined, {repaired} repaired"
        return RepairResult(description, blobs, seconds, reported)


def flip_bits(blobs: Path) -> None:
    """Flip one bit in some blobs without changing their size or timestamps, and make a scrub due."""
    for file in sorted((blobs / "sha256").glob("*/*"))[::CORRUPT_ONE_IN]:
        stat = file.stat()
        content = bytearray(file.read_bytes())
        content[len(content) // 2] ^= 4
        file.chmod(0o600)
        file.write_bytes(content)
        os.utime(file, ns=(stat.st_atime_ns, stat.st_mtime_ns))
    (blobs.parent / "scrub").unlink(missing_ok=True)


def delete_half(store: StoreUnderTest) -> None:
    """Delete every second blob while the node is running."""
    for file in sorted(store.files())[::2]:
        file.unlink()


def measure(lab: Lab, clients: dict[str, RegionClientProcess], images: int, backup: Path) -> list[RepairResult]:
    """Push the images and measure each kind of repair.

    The backup that the last case restores is taken after half of the images have been pushed.
    """
    lab.nodes["us"].set_policy({"rules": [{"name": "both", "repositories": [REPOSITORY], "regions": ["eu", "us"]}]})
    for number in range(images):
        if number == images // 2:
            shutil.copytree(lab.nodes["us"].data_dir / "blobs", backup)
        clients["us"].call("push", seed=f"healed-{number}", size_bytes=MB)
    store = StoreUnderTest(lab)
    copies = lab.nodes["eu"].data_dir / "blobs" / "sha256"
    while not store.names <= {file.name for file in copies.glob("*/*")}:
        time.sleep(POLL_SECONDS)

    def restore(blobs: Path) -> None:
        shutil.rmtree(blobs)
        shutil.copytree(backup, blobs)

    return [
        store.measure_repair("one bit is flipped in every tenth blob", lambda: store.change_while_stopped(flip_bits)),
        store.measure_repair("every second blob file is deleted", lambda: delete_half(store)),
        store.measure_repair("the store is wiped", lambda: store.change_while_stopped(shutil.rmtree)),
        store.measure_repair("the store is restored from an old backup", lambda: store.change_while_stopped(restore)),
    ]


def _digest_of(file: Path) -> str:
    try:
        return hashlib.sha256(file.read_bytes()).hexdigest()
    except FileNotFoundError:  # The node has just quarantined the file.
        return ""


def format_section(command: str, images: int, results: list[RepairResult]) -> str:
    """Format the results as a Markdown section."""
    today = datetime.datetime.now(datetime.UTC).date().isoformat()
    lines = [
        f"`{command}`, {today}, load average {os.getloadavg()[0]:.1f}. {images} images with one 1 MB layer each are "
        "pushed in us and replicated to eu, over a 200 Mbit/s link with an 80 ms round trip. The blob store in us is "
        "then damaged, and no operator intervenes. The repair time runs from the node's restart, or from the deletion "
        "of the files, until every blob is intact. A missing blob is fetched either because the log lists it in this "
        "store (counted as repaired), or because the replication policy places it there.",
        "",
        "| damage | blobs affected | repair time (s) | `meridian replication status` |",
        "| --- | ---: | ---: | --- |",
        *(
            f"| {result.description} | {result.blobs} | **{result.seconds:.0f}** | {result.reported} |"
            for result in results
        ),
    ]
    return "\n".join(lines) + "\n"


def main() -> None:
    """Measure blob repair, print the results and write them to the results page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--images", type=int, default=100, help="number of images to push")
    add_page_option(parser, "repair.md")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temp_dir, lab_cluster("cubic", Path(temp_dir) / "lab") as (lab, clients):
        results = measure(lab, clients, options.images, Path(temp_dir) / "backup")
    markdown = format_section(" ".join(["python -m bench.repair", *sys.argv[1:]]), options.images, results)
    print(markdown)
    replace_section(options.page, HEADING, markdown)


if __name__ == "__main__":
    main()
