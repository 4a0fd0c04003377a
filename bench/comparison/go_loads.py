"""Runs the load generators that are written in Go. Each reads a plan as JSON, and prints the durations as JSON."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Mapping
from pathlib import Path

from bench.harness.load import LoadFailed, LoadResult, percentile
from bench.harness.servers import RunningServer, program

GRACE_SECONDS = 90


def build(source: Path, server: RunningServer) -> None:
    """Build a load generator in the server's directory.

    Raises:
        ServerMissing: Go is not installed.
        SubprocessError: the build failed.
    """
    subprocess.run([program("go"), "build", "-o", server.directory / source.stem, source], check=True)


def run(
    source: Path, server: RunningServer, plan: Mapping[str, object], *, seconds: float, size_bytes: int
) -> LoadResult:
    """Apply a load for `seconds`. The result counts each of its operations, which moves `size_bytes`, as one request.

    Raises:
        LoadFailed: a response had the wrong status or size.
    """
    process = subprocess.run(
        [server.directory / source.stem],
        input=json.dumps({**plan, "seconds": seconds}),
        capture_output=True,
        text=True,
        timeout=seconds + GRACE_SECONDS,
        check=False,
    )
    if process.returncode:
        raise LoadFailed(f"a request to {server.name} failed: {process.stderr.strip()}")

    summary = json.loads(process.stdout)
    durations = summary["durations"]
    return LoadResult(
        len(durations),
        len(durations) * size_bytes,
        summary["seconds"],
        p50_ms=percentile(durations, 0.5) * 1e3,
        p99_ms=percentile(durations, 0.99) * 1e3,
    )
