"""Counts the log entries, SQL calls and fsyncs of real nodes. Unlike times, they do not depend on the machine."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from chaos.harness.node import NodeProcess
from consensus.state.read.view import StateReader

_SOURCE_ROOT = Path(__file__).parents[3]


class Call(NamedTuple):
    """An SQL call, fsync or job of a kind of process, such as "gateway". `detail` is the statement, file or pool."""

    process: str
    kind: str
    detail: str


@dataclass
class Work:
    """The number of log entries that a node applied during a block, and the calls that it made."""

    entries: int = 0
    calls: list[Call] = field(default_factory=list)
    python_calls: Counter[str] = field(default_factory=Counter)  # By the kind of process.

    def of(self, process: str, kind: str) -> Counter[str]:
        """Count the calls of one kind of process, by their details."""
        return Counter(call.detail for call in self.calls if (call.process, call.kind) == (process, kind))


def record_work(node: NodeProcess, *, python_calls: bool = False) -> None:
    """Make a node record its work from its next start on."""
    node.environment["PYTHONPATH"] = f"{Path(__file__).parent}:{_SOURCE_ROOT}"
    node.environment["WORK_FILE"] = str(node.directory / "work")
    node.environment["COUNT_CALLS"] = "1" if python_calls else ""


@contextmanager
def counting(node: NodeProcess) -> Iterator[Work]:
    """Yield an object that has the node's work once the block has ended."""
    work = Work()
    applied_before = _applied(node)
    with (node.directory / "work").open() as records:
        records.seek(0, 2)
        calls_before = _python_calls(node)
        yield work
        work.python_calls = _python_calls(node) - calls_before
        lines = [line for line in records if line.endswith("\n")]

    work.entries = _applied(node) - applied_before
    for line in lines:
        title, kind, detail = line.rstrip("\n").split("\t")
        work.calls.append(Call(_kind_of_process(title), kind, detail))


def _kind_of_process(title: str) -> str:
    return title.removeprefix("meridian: ").partition(" ")[0].partition("-")[0]


def _python_calls(node: NodeProcess) -> Counter[str]:
    calls = Counter[str]()
    for file in node.directory.glob("work.*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            title = Path("/proc", file.suffix.lstrip("."), "cmdline").read_text()
            calls[_kind_of_process(title)] += int.from_bytes(file.read_bytes(), sys.byteorder)
    return calls


def _applied(node: NodeProcess) -> int:
    with closing(StateReader(node.data_dir / "state")) as reader:
        return reader.applied()
