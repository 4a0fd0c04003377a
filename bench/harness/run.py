"""The options, the scratch space and the results page that the runner gives to a benchmark."""

from __future__ import annotations

import argparse
import datetime
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from bench.harness.pages import replace_section

PUBLISHED_DIR = Path(__file__).parents[1] / "results"
SPARE_BYTES = 5_000_000_000


class InvalidOption(Exception):
    """A command-line option has a value with which the benchmark cannot run."""


@dataclass(frozen=True)
class BenchmarkRun:
    """One run of a benchmark.

    Attributes:
        directory: An empty directory that is deleted after the run.
        page: The Markdown page for the results.
        failures: The failed loads and missed goals, which the benchmark appends. They make the exit status 1.
    """

    command: str
    options: argparse.Namespace
    directory: Path
    page: Path
    failures: list[str] = field(default_factory=list)
    date: str = field(default_factory=lambda: datetime.datetime.now(datetime.UTC).date().isoformat())
    load_average: float = field(default_factory=lambda: os.getloadavg()[0])

    def report(self, heading: str, markdown: str) -> None:
        """Print a section of results, and write it to the page together with the conditions of the run."""
        machine = f"load average {self.load_average:.1f} before the run, {os.cpu_count()} cores"
        section = f"`{self.command}`, {self.date}, {machine}.\n\n{markdown}"
        replace_section(self.page, heading, section)
        print(f"## {heading}\n\n{section}\nwrote {self.page}", flush=True)


@contextmanager
def scratch_directory(work_dir: Path) -> Iterator[Path]:
    """Create a temporary directory inside `work_dir`, so that it is on the same disk."""
    with tempfile.TemporaryDirectory(dir=work_dir) as directory:
        yield Path(directory)


def require_space(work_dir: Path, needed_bytes: int) -> None:
    """Exit unless the disk has room for `needed_bytes` plus a safety margin."""
    needed = needed_bytes + SPARE_BYTES
    free = shutil.disk_usage(work_dir).free
    if free < needed:
        sys.exit(f"not enough disk space in {work_dir}: {free / 1e9:.0f} GB free, {needed / 1e9:.0f} GB needed")
