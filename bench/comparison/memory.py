"""Measures a server's memory use while many clients pull and push large blobs at once."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection

from bench.comparison.dataset import REPOSITORY
from bench.harness import load
from bench.harness.load import SyntheticBlob
from bench.harness.servers import RunningServer
from chaos.harness.procfs import MemorySampler, cpu_seconds, memory_bytes
from consensus.system import clock

CLIENTS = 16
SETTLE_SECONDS = 2.0
MAX_GROWTH_BYTES = 100_000_000


@dataclass(frozen=True)
class MemoryUse:
    """The PSS of all of a server's processes.

    `idle_bytes` is measured before the first request. `peak_bytes` is the maximum while `clients` clients were pulling
    and the same number were pushing.
    """

    server: str
    clients: int
    blob_bytes: int
    idle_bytes: int
    peak_bytes: int
    samples: int
    seconds: float
    cpu_seconds: float

    @property
    def grown_bytes(self) -> int:
        """The difference between peak and idle memory."""
        return self.peak_bytes - self.idle_bytes


def make_blobs(blob_bytes: int) -> tuple[SyntheticBlob, list[SyntheticBlob]]:
    """Return the blob that every client pulls, and a distinct blob for each pushing client."""
    with ThreadPoolExecutor(4) as pool:
        pulled, *pushed = pool.map(lambda n: SyntheticBlob.create(f"memory {n}", blob_bytes), range(CLIENTS + 1))
    return pulled, pushed


def measure(server: RunningServer, pulled: SyntheticBlob, pushed: list[SyntheticBlob]) -> MemoryUse:
    """Measure memory while `CLIENTS` clients pull one blob and as many push one blob each.

    The server must be newly started.
    """
    time.sleep(SETTLE_SECONDS)
    idle = memory_bytes(server.pid)
    with closing(load.connect(server.address)) as connection:
        load.upload(connection, REPOSITORY, pulled)

    before = cpu_seconds(server.pid)
    started = clock.monotonic()

    def pull(connection: HTTPConnection, content: SyntheticBlob) -> None:
        load.download(connection, REPOSITORY, content)

    def push(connection: HTTPConnection, content: SyntheticBlob) -> None:
        load.upload(connection, REPOSITORY, content)

    with MemorySampler(server.pid) as watch, ThreadPoolExecutor(2) as pool:
        pulls = pool.submit(load.run_concurrently, server.address, [pulled] * CLIENTS, pull, clients=CLIENTS)
        load.run_concurrently(server.address, pushed, push, clients=CLIENTS)
        pulls.result()

    return MemoryUse(
        server=server.name,
        clients=CLIENTS,
        blob_bytes=pulled.size_bytes,
        idle_bytes=idle,
        peak_bytes=watch.peak_bytes,
        samples=watch.samples,
        seconds=clock.monotonic() - started,
        cpu_seconds=cpu_seconds(server.pid) - before,
    )
