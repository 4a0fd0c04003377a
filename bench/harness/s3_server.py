"""Runs SeaweedFS on loopback as a real S3 server for tests and benchmarks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.harness.servers import program, running
from chaos.harness.seaweed import configure_seaweed

STOP_SECONDS = 1.0  # A graceful shutdown takes 15 s, and the data is no longer needed.


@dataclass(frozen=True)
class SeaweedServer:
    """A running SeaweedFS server. `credentials` is the path of a credentials file in the AWS format."""

    endpoint: str
    credentials: Path
    pid: int


@contextmanager
def seaweed_server(directory: Path, *, port: int = 0) -> Iterator[SeaweedServer]:
    """Run a SeaweedFS server that stores its data in `directory` until the context exits.

    A server that is started again in the same directory has the same objects and credentials.
    """
    setup = configure_seaweed(directory, port=port)
    command = [program("weed"), *setup.arguments]
    with running(command, directory, f"{setup.endpoint}/healthz", setup.environment, stop_seconds=STOP_SECONDS) as pid:
        yield SeaweedServer(setup.endpoint, setup.credentials, pid)
