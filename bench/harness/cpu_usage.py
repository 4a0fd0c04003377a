"""A breakdown of CPU usage by kind of process, for a cluster that shares a machine with its clients."""

from __future__ import annotations

import os
import statistics
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from bench.harness.pages import table
from chaos.harness import procfs
from chaos.harness.node import NodeProcess
from consensus.system import clock

Cores = Mapping[str, float]
"""CPU seconds per second (the number of busy cores), by category."""

TESTED_GATEWAYS = "gateways under test"
WRK = "wrk"
METADATA_SERVERS = "metadata servers"
OTHER_GATEWAYS = "other gateways"
PUSH_CLIENT = "pushing client"
OTHER = "other processes"
IDLE = "idle"
CATEGORIES = (TESTED_GATEWAYS, WRK, METADATA_SERVERS, OTHER_GATEWAYS, PUSH_CLIENT, OTHER, IDLE)


class CpuUsageMeter:
    """Measures the CPU usage of a cluster's nodes and of the benchmark's clients.

    It assumes that child processes of this process read from the node in `region`, and that this process does the
    pushes.
    """

    def __init__(self, nodes: Mapping[str, NodeProcess], region: str) -> None:
        others = [node for name, node in nodes.items() if name != region]
        self._pids = {
            TESTED_GATEWAYS: nodes[region].pids_of("gateway"),
            METADATA_SERVERS: [pid for node in nodes.values() for pid in node.pids_of("metadata")],
            OTHER_GATEWAYS: [pid for node in others for pid in node.pids_of("gateway")],
            PUSH_CLIENT: [os.getpid()],
        }

    @contextmanager
    def measure(self, samples: list[Cores]) -> Iterator[None]:
        """Measure the CPU usage of every category during the block, and append it to `samples`.

        A child process is counted only if it has exited by the end of the block.
        """
        started = clock.monotonic()
        before = self._cpu_seconds()
        yield
        seconds = clock.monotonic() - started
        after = self._cpu_seconds()
        cores = {category: (after[category] - before[category]) / seconds for category in after}
        samples.append(cores | {OTHER: (os.cpu_count() or 1) - sum(cores.values())})

    def _cpu_seconds(self) -> dict[str, float]:
        seconds = {category: sum(map(procfs.process_cpu_seconds, pids)) for category, pids in self._pids.items()}
        return seconds | {WRK: procfs.children_cpu_seconds(os.getpid()), IDLE: procfs.idle_seconds()}


def format_table(samples_by_name: Mapping[str, Sequence[Cores]]) -> str:
    """Format a Markdown table with one row for each key, showing the mean usage of each category."""
    rows = [
        [name, *(f"{statistics.mean(sample[category] for sample in samples):.2f}" for category in CATEGORIES)]
        for name, samples in samples_by_name.items()
    ]
    return table(["cores", *CATEGORIES], rows)
